"""Keeps each token within its share of volumes, snapshots, jobs, volume ids and settings (docs/tenants.md#the-share).

The use is counted from what is stored, which costs as much as the tenant has. Between two counts, everything that the
whole cluster has written since is an upper bound of the tenant's growth. So the node counts again only when that bound
reaches a limit, or when the count is old.

Volume ids are never returned, so each scope has a row with the number that it has taken. The row also keeps higher
limits for a tenant that was large before the cluster had shares.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.catalog.retained import RetainedVolumes
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.management.listing import Listing
from sheepdog.daemon.control.management.module_rules import ModuleRules
from sheepdog.daemon.control.management.terms import Terms
from sheepdog.daemon.control.metadata import reserve
from sheepdog.errors import RequestError
from sheepdog.management.errors import QuotaExceeded
from sheepdog.model import settings, shares
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.limits import VID_MAX
from sheepdog.model.scopes import Scope, encode_text
from sheepdog.model.settings import TENANT_SHARE, Change
from sheepdog.model.shares import BYTES, IDS, JOBS, ROWS, SNAPSHOTS, VOLUMES, WORDS
from sheepdog.model.tokens import Token
from sheepdog.toolkit.settings_view import Written
from sheepdog.wire import commands
from sheepdog.wire.results import Result

AT_ONCE = 256  # volumes or rows that are processed before other tasks may run
FRESH_S = 60.0  # a count misses what an operator moves into the scope for so long
TENANTS_IDS_MAX = VID_MAX // 8 * 7  # the rest is the operator's
_TOKEN: ContextVar[Token | None] = ContextVar("charged token", default=None)


class Count(NamedTuple):
    """The use of a scope, with the cluster's counters and the time from before it was counted."""

    held: Mapping[str, int]
    written: Written
    time_s: float

    def bound(self, written: Written) -> dict[str, int]:
        """The most that the scope can use by now. Each volume, snapshot and job of a tenant writes a row."""
        rows, size_bytes = written.rows - self.written.rows, written.size_bytes - self.written.size_bytes
        return {key: self.held.get(key, 0) + (size_bytes if key == BYTES else rows) for key in WORDS if key != IDS}


@dataclass(eq=False, repr=False)
class CountCache:
    """The last count of each scope."""

    _count: Callable[[Scope], Awaitable[Count]]
    _written: Callable[[], Written]
    _clock: Clock

    def __post_init__(self) -> None:
        self._last: dict[str, Count] = {}  # by the key of the scope

    async def held(self, scope: Scope, suffices: Callable[[Mapping[str, int]], bool]) -> Mapping[str, int]:
        """An upper bound of the use if that suffices, and otherwise the use."""
        last = self._last.get(scope.key)
        fresh = last is not None and self._clock.monotonic() < last.time_s + FRESH_S
        if last is not None and fresh and suffices(bound := last.bound(self._written())):
            return bound
        self._last[scope.key] = count = await self._count(scope)
        return count.held

    def keep(self, scopes: Iterable[Scope]) -> None:
        """Forgets the other scopes."""
        self._last = {scope.key: self._last[scope.key] for scope in scopes if scope.key in self._last}


@dataclass(eq=False, repr=False)
class Shares:
    """Admits what a tenant's command adds, and serves ``share``."""

    _vdis: Vdis
    _listing: Listing
    _terms: Terms
    _retained: RetainedVolumes
    _rules: ModuleRules
    _clock: Clock

    def __post_init__(self) -> None:
        self._settings = self._vdis.settings
        self._counts = self.new_cache()  # only for callers that hold the cluster-wide lock

    def new_cache(self) -> CountCache:
        """For a caller without the lock. Its counts may miss a change under way, so admission must not use them."""
        return CountCache(self.count, lambda: self._settings.written, self._clock)

    # ---- limits

    def token_of(self, scope: Scope) -> Token | None:
        """The newest valid token with that scope, whose share applies to schedules and to callers without a token."""
        same = (one for one in self._terms.tokens() if (one.prefix, one.labels) == (scope.prefix, scope.labels))
        found = (one for one in same if one.scope.restricted and scope.names is None)
        return max(found, key=lambda one: (one.created, one.name), default=None)

    def _record(self, scope: Scope) -> tuple[int, dict[str, int]]:
        """The ids that the scope has taken, and the limits that it has kept."""
        fields = json.loads(self._settings.text(TENANT_SHARE, scope_key(scope)) or "{}")
        return fields.get("ids", 0), fields.get("kept", {})

    def limits(self, token: Token) -> dict[str, int]:
        """What the token may use."""
        return shares.DEFAULTS | self._record(token.scope)[1] | token.share

    def ids(self, scope: Scope) -> int:
        """How many volume ids the scope has taken."""
        return self._record(scope)[0]

    async def share(self, command: commands.Share) -> Fields:
        await self._settings.complete()
        if (token := _TOKEN.get()) is None:
            return {"share": {}}
        held = {**(await self.count(token.scope)).held, IDS: self.ids(token.scope)}
        return {"share": {key: [held.get(key, 0), limit] for key, limit in self.limits(token).items()}}

    # ---- admission

    @asynccontextmanager
    async def charging(self, token: Token | None) -> AsyncIterator[None]:
        """What the block adds counts against the token's share. Without a token there is no share."""
        if token is None:
            with reserve.admitting(reserve.ordinary):
                yield
            return
        await self._register(token.scope)
        outer = _TOKEN.set(token)
        try:
            with reserve.admitting(lambda rows, size_bytes: self._admit_settings(token, rows, size_bytes)):
                yield
        finally:
            _TOKEN.reset(outer)

    async def _register(self, scope: Scope) -> None:
        """Gives the scope its row. One that has more than half of a default already may grow to twice its size."""
        if scope_key(scope) in self._settings.of(TENANT_SHARE):
            return
        held = (await self.count(scope)).held
        kept = {key: 2 * count for key, count in held.items() if 2 * count > shares.DEFAULTS[key]}
        try:
            await self._settings.change_even_if_full([_row(scope, 0, kept)._replace(version=0)])
        except RequestError as error:
            if error.result != Result.AGAIN:  # else another command of the tenant has done it
                raise

    async def admit(self, *, volumes: int = 0, snapshots: int = 0, jobs: int = 0, ids: int = 0) -> list[Change]:
        """Admits what the current command adds. The caller holds the cluster-wide lock, and stores the result.

        :raises QuotaExceeded: its tenant has no room for that.
        """
        if (token := _TOKEN.get()) is None:
            return []
        await self._check(token, {VOLUMES: volumes, SNAPSHOTS: snapshots, JOBS: jobs})
        if not ids:
            return []
        if self._vdis.state.vdis.ids_used + ids > TENANTS_IDS_MAX:
            raise QuotaExceeded("the remaining volume ids of the cluster are reserved for the operator")
        if self._vdis.state.flags & ClusterFlag.RECYCLE_VID:
            return []
        taken, kept = self._record(token.scope)
        if taken + ids > (limit := self.limits(token)[IDS]):
            raise QuotaExceeded(f"the caller has taken {taken} of its {limit} {WORDS[IDS]}; ask for a larger share")
        return [_row(token.scope, taken + ids, kept)]

    async def _admit_settings(self, token: Token, rows: int, size_bytes: int) -> int:
        """See ``reserve.Admission``. The last eighth of the room is closed to all tenants but the small ones."""
        await self._check(token, {ROWS: rows, BYTES: size_bytes})
        room = self._settings.bytes_max
        if self._settings.size_bytes + size_bytes > room // 8 * 7:
            held = await self._counts.held(token.scope, lambda bound: bound[BYTES] + size_bytes <= room // 128)
            if held[BYTES] + size_bytes > room // 128:
                raise QuotaExceeded("the settings of the cluster are nearly full; delete volumes or labels")
        return reserve.HALF

    async def _check(self, token: Token, more: Mapping[str, int]) -> None:
        limits = self.limits(token)

        def exceeded(held: Mapping[str, int]) -> list[str]:
            return [key for key, count in more.items() if count > 0 and held[key] + count > limits[key]]

        held = await self._counts.held(token.scope, lambda bound: not exceeded(bound))
        for key in exceeded(held):
            raise QuotaExceeded(
                f"the caller uses {held[key]} of its {limits[key]} {WORDS[key]}, which leaves no room for {more[key]} "
                "more; remove some, or ask for a larger share"
            )

    # ---- counting

    async def count(self, scope: Scope) -> Count:
        """The use of the scope, without volume ids. The settings of its volumes count, also the operator's."""
        tables, held = self._settings, Counter[str]()
        count = Count(held, tables.written, self._clock.monotonic())

        def add_row(key: bytes, text: str | None) -> None:
            if text is not None:
                held[ROWS] += 1
                held[BYTES] += len(key) + len(text)

        def add(subject: str, key: bytes) -> None:
            add_row(key, tables.text(subject, key))

        def add_records(identity: bytes) -> None:
            held[VOLUMES] += identity in tables.of(settings.TENANT_BYTES)
            for subject in settings.OF_TENANTS_VOLUMES:
                add(subject, identity)

        taken = {int(key[:6], 16): key for key in tables.of(settings.TENANT_SNAPSHOT)}
        names = set[bytes]()
        for number, known in enumerate(await self._listing.members(scope), 1):
            if not known.snapshot:
                names.add(known.name)
                for subject in (*settings.OF_VOLUMES, settings.RENAMED):
                    add(subject, known.name)
                add_records((tables.text(settings.IDENTITY, known.name) or "").encode())
            elif known.vid in taken:
                held[SNAPSHOTS] += 1
                add(settings.TENANT_SNAPSHOT, taken[known.vid])
            if not number % AT_ONCE:
                await checkpoint()
        async for stored_name, volume in self._retained.of_scope(scope):
            key = volume.id.encode()
            add_row(key, volume.row)
            add(settings.RENAMED, stored_name)
            add_records(key)
            for subject in settings.OF_VOLUMES:
                add_row(key, volume.setting(subject) or None)
        async for key, text in self._rows(settings.FORMER):
            if encode_text(text) in names:
                add(settings.FORMER, key)
        for usage_of in self._rules.usages:
            usage = await usage_of(scope, names)
            held[JOBS] += usage.jobs
            for key, text in usage.rows:
                add_row(key, text)
        return count

    async def _rows(self, subject: str) -> AsyncIterator[tuple[bytes, str]]:
        for number, (key, setting) in enumerate(list(self._settings.of(subject).items()), 1):
            yield key, setting.text or ""
            if not number % AT_ONCE:
                await checkpoint()


def scope_key(scope: Scope) -> bytes:
    """The name of the scope's rows."""
    return hashlib.sha256(scope.key.encode()).hexdigest()[:32].encode()


def _row(scope: Scope, ids: int, kept: Mapping[str, int]) -> Change:
    return Change(TENANT_SHARE, scope_key(scope), json.dumps({"ids": ids, "kept": kept}, separators=(",", ":")))
