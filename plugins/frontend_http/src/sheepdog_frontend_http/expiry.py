"""Applies the lifecycle rules of all buckets, whether or not a client uses them.

Objects expire at midnight UTC, so one pass a day is enough, and one when the rules change. Every sheep that serves S3
checks all buckets about once an hour. The first to finish a pass stores a record, so that the others skip theirs.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Final

import anyio

from sheepdog.api import Services, SheepdogError
from sheepdog_frontend_http.accounts import Accounts, BadName, Bucket, NoAccount, NoContainer
from sheepdog_frontend_http.container import Found
from sheepdog_frontend_http.index import listing
from sheepdog_frontend_http.layout import PRIVATE
from sheepdog_frontend_http.s3_lifecycle import DAY_S, RECORD, Rule, rules_of
from sheepdog_frontend_http.s3_multipart import uploads_of
from sheepdog_frontend_http.stored_index import Entry
from sheepdog_frontend_http.users import Users

logger = logging.getLogger(__name__)

DONE: Final = PRIVATE + b"expired"  # says for which day and rules the last pass was
ROUND_S: Final = 3600.0
BATCH: Final = 100  # objects of one listing


class _Stays(Exception):
    """The object, as it is now, has not expired."""


class _Outdated(Exception):
    """The rules have changed during the pass. The sheep that has changed them applies the new ones."""


class Expiry:
    """The background task of one sheep."""

    def __init__(self, accounts: Accounts, users: Users, services: Services) -> None:
        self._accounts = accounts
        self._users = users
        self._services = services
        self._due: dict[tuple[str, str], None] = {}  # (account, bucket), in order
        self._woken = anyio.Event()

    def soon(self, account: str, name: str) -> None:
        """Schedules a pass over this bucket, without waiting for the next round."""
        self._due[account, name] = None
        self._woken.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        round_at = anyio.current_time() + self._services.random.uniform(0.25, 1) * ROUND_S
        while True:
            with anyio.CancelScope(deadline=round_at):
                await self._woken.wait()
            self._woken = anyio.Event()
            if anyio.current_time() >= round_at:
                round_at = anyio.current_time() + ROUND_S
                await self._find_buckets()
            while self._due:
                account, name = next(iter(self._due))
                del self._due[account, name]
                try:
                    async with self._accounts.bucket(account, name, visit=True) as bucket:
                        await self._apply(bucket)
                except NoAccount, NoContainer, _Outdated:
                    continue
                except (SheepdogError, TimeoutError) as error:
                    logger.warning(
                        "bucket %s/%s: lifecycle rules are deferred to the next pass: %s", account, name, error
                    )
                except Exception:  # one damaged bucket must not end the service
                    logger.exception("bucket %s/%s: lifecycle rules cannot be applied", account, name)

    async def _find_buckets(self) -> None:
        try:
            for account in await self._users.accounts():
                with suppress(NoAccount, BadName):
                    for page in await self._accounts.containers(account):
                        self._due[account, page.name.decode("utf-8", "replace")] = None
        except (SheepdogError, TimeoutError) as error:
            logger.warning("lifecycle rules are deferred to the next pass: %s", error)

    async def _apply(self, bucket: Bucket) -> None:
        stored = await bucket.records.read(RECORD)
        if stored is None:
            return
        now = self._services.clock.time()
        stamp = b"%d " % (now // DAY_S) + sha256(stored).digest()
        if await bucket.records.read(DONE) == stamp:
            return
        rules = rules_of(stored)
        aborted = expired = 0
        for upload in await uploads_of(bucket):
            if any(rule.aborts(upload.key.encode(), upload.head.onode.created, now) for rule in rules):
                await _check_rules(bucket, stored)
                aborted += await bucket.container.release(upload.head)  # the collector frees its parts
        for prefix in _prefixes(rules):
            start, more = b"", True
            while more:
                await _check_rules(bucket, stored)
                await bucket.index.refresh()
                rows, more = await listing(bucket.index, prefix=prefix, delimiter=b"", start=start, limit=BATCH)
                for row in rows:
                    start = row.name
                    expired += row.entry is not None and await _expire(bucket, row.entry, stored, rules, now)
        await bucket.records.set(DONE, stamp)
        if aborted or expired:
            logger.info("bucket %s: objects expired: %d, uploads aborted: %d", bucket.container.name, expired, aborted)


def _prefixes(rules: Sequence[Rule]) -> list[bytes]:
    """Disjoint prefixes that cover all objects which can expire."""
    found: list[bytes] = []
    for prefix in sorted(rule.prefix for rule in rules if rule.enabled and (rule.days or rule.date is not None)):
        if not found or not prefix.startswith(found[-1]):
            found.append(prefix)
    return found


async def _check_rules(bucket: Bucket, stored: bytes) -> None:
    """:raises _Outdated: the bucket's rules were changed or removed."""
    if await bucket.records.read(RECORD) != stored:
        raise _Outdated


async def _expire(bucket: Bucket, entry: Entry, stored: bytes, rules: Sequence[Rule], now: float) -> bool:
    """Deletes the object if it has expired, and returns whether it did."""
    likely = [rule for rule in rules if rule.expires(entry.name, entry.size, entry.modified / 10**9, now)]
    if not likely:
        return False
    decide = partial(_check_expired, entry, likely, now)
    try:
        if all(rule.tags for rule in likely):  # most objects may lack the tags, so check without a hold
            decide(await bucket.container.find(entry.name))
        await _check_rules(bucket, stored)
        await bucket.container.change(entry.name, decide)
    except _Stays:
        return False
    return True


def _check_expired(entry: Entry, rules: Sequence[Rule], now: float, found: Found | None) -> None:
    """:raises _Stays: no rule matches, or the object is newer than the listing, so the rules may be gone."""
    if found is None or not found.onode.complete or found.onode.modified != entry.modified:
        raise _Stays
    onode, tags = found.onode, found.onode.metadata.get("tags", {})
    tagged = [rule for rule in rules if rule.tags.items() <= tags.items()]
    if not any(rule.expires(onode.name, onode.size, onode.modified / 10**9, now) for rule in tagged):
        raise _Stays
