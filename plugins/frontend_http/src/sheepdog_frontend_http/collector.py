"""The garbage collector: frees old versions, parts of aborted uploads, and uploads whose sheep has died.

The blocks of an old version wait for its readers. Those of this sheep are known (``Container.reading``). A reader on
another sheep keeps the data volume open (``demand``) and touches the garbage (``reader``), as an upload touches its
hidden onode. What was not touched for ``SILENCE_S``, by this sheep's clock, is abandoned.
"""

from __future__ import annotations

import logging
from weakref import WeakKeyDictionary

import anyio

from sheepdog.api import Clock, SheepdogError
from sheepdog_frontend_http.accounts import Accounts, Bucket
from sheepdog_frontend_http.container import Container, Found, Gone
from sheepdog_frontend_http.hidden import MULTIPART, UPLOAD, upload_of
from sheepdog_frontend_http.layout import HIDDEN, Onode

logger = logging.getLogger(__name__)

INTERVAL_S = 2.0
SILENCE_S = 60.0
FREE_DELAY_S = 1.0  # the delay for garbage if no other sheep has the data volume open; see ``reader.CHECK_S``
LINGER_S = 3.0  # a data volume stays open for this long after its last use
UNUSED_S = 600.0  # an idle container is closed after this long, and its index is dropped from memory


class Collector:
    """Collects the garbage of the containers that are open on this sheep."""

    def __init__(self, accounts: Accounts, clock: Clock) -> None:
        self._accounts = accounts
        self._clock = clock
        # by hidden onode: (its modification time, when this sheep first saw that time)
        self._seen: WeakKeyDictionary[Container, dict[tuple[bytes, int], tuple[int, float]]] = WeakKeyDictionary()
        self._generations: WeakKeyDictionary[Container, int] = WeakKeyDictionary()  # at the last pass

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await anyio.sleep(INTERVAL_S)
            for bucket in self._accounts.open_buckets():
                try:
                    await self.collect(bucket)
                except (SheepdogError, Gone, TimeoutError) as error:
                    logger.debug("container %s: %s", bucket.container.name, error)
                except Exception:  # one damaged container must not end the service
                    logger.exception("container %s cannot be cleaned up", bucket.container.name)
            await self._accounts.close_unused(UNUSED_S)

    async def collect(self, bucket: Bucket) -> None:
        """Makes one pass over a container, and releases its abandoned hidden onodes."""
        container = bucket.container
        page = await container.page()
        stalled = page.pending and self._generations.get(container) == page.generation
        self._generations[container] = page.generation
        if stalled or container.unsaved:
            page = await container.flush()
        waiting = await self._waiting(bucket) if page.hidden or not page.ours else []
        shared = bool(waiting) and await container.data.elsewhere()
        now, before = self._clock.monotonic(), self._seen.get(container, {})
        seen = self._seen[container] = {}
        for one in waiting:
            key = (one.onode.name, one.onode.change)
            touched, since = before.get(key, (-1, now))
            seen[key] = (one.onode.modified, since if touched == one.onode.modified else now)
            patience_s = SILENCE_S if shared or _written_to(one.onode) else FREE_DELAY_S
            if touched == one.onode.modified and now - since >= patience_s and not container.is_read(one.onode.extents):
                await container.release(one, untouched=True)
        await container.data.rest(0 if waiting else LINGER_S)

    @staticmethod
    async def _waiting(bucket: Bucket) -> list[Found]:
        """The hidden onodes that expire unless they are touched: all but open multipart uploads and their parts."""
        container = bucket.container
        page = await bucket.index.refresh()
        entries = await bucket.index.hidden(HIDDEN)
        if not entries:
            await container.none_hidden(page.generation)
            return []
        uploads = {upload_of(entry.name) for entry in entries if entry.name.startswith(MULTIPART)}
        open_ = {name for name in sorted(uploads) if await container.find(name) is not None}
        found = [(entry, await container.find(entry.name)) for entry in entries if upload_of(entry.name) not in open_]
        if missing := [entry.slot for entry, one in found if one is None or one.slot != entry.slot]:
            await container.note_missing(missing)
        pending = (await container.page()).pending  # their garbage may still be the object
        return [one for _, one in found if one is not None and one.onode.change not in pending]


def _written_to(onode: Onode) -> bool:
    """Whether an upload may hold a lease on its blocks, even on a sheep that has left the cluster for a moment."""
    return onode.name.startswith(UPLOAD) or "upload" in onode.metadata
