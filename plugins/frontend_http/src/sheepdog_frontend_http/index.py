"""The names of a container in order, with what listings show of each object.

Containers store their objects by hash, so a separate index keeps the names sorted (``stored_index``). The sheep that
moves the container's log past a multiple of ``CHECKPOINT_EVERY`` brings the stored index up to date. A listing reads
the root, the onodes that the log names since, and the leaves of its range, however many objects there are.

All onodes are read only when the log does not reach back to the stored index: after the original has written many
objects.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Collection
from typing import NamedTuple

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.api import ClusterUnavailable, HeldMap, SheepdogError, plural
from sheepdog_frontend_http.container import Container, Gone
from sheepdog_frontend_http.layout import HIDDEN, LOG_MAX, Damaged, Onode, Page
from sheepdog_frontend_http.records import Records
from sheepdog_frontend_http.stored_index import NAME, Change, Entry, Root, StoredIndex
from sheepdog_frontend_http.tasks import for_each

logger = logging.getLogger(__name__)

CHECKPOINT_EVERY = 128  # entries of the log, which holds several times as many: a checkpoint may fail
CHECKPOINT_S = 30.0
READS_MAX = 32  # concurrent reads
SCAN_BATCH = 128  # onodes that a rebuild reads between two reads of the log
PASSES_MAX = 5


class Index:
    """The names of one container."""

    def __init__(self, container: Container, records: Records) -> None:
        self._container = container
        self._stored = StoredIndex(records, container.new_number)
        self._root: Root | None = None  # as it was last read, stored or rebuilt
        self._view = Root(-1)  # that, with the changes up to the last refresh
        self._known: dict[int, Change] = {}  # by slot: recent changes, so that each is read once at most
        self._refreshing = anyio.Lock()
        self._storing = anyio.Lock()
        container.follower = self

    # ---- listing

    async def refresh(self) -> Page:
        """Updates the index with every change that any sheep has acknowledged so far. Returns the page that it used.

        :raises Gone: the container does not exist any more.
        """
        async with self._refreshing:
            for _ in range(PASSES_MAX):
                page = await self._container.page()
                if not page.ours:
                    await self._container.adopt()
                    continue
                root = await self._root_for(page)
                if root is None:
                    page = await self._container.flush()  # waits for a sheep that is about to store a checkpoint
                    async with self._storing:
                        root = await self._root_for(page)
                if root is not None:
                    self._view = await self._caught_up(root, page)
                    return page
                await self._rebuild()
        raise ClusterUnavailable(f"container {self._container.name} changes faster than its index can be built")

    async def entries(self, start: bytes) -> list[Entry]:
        """The next entries from the name ``start`` on, in order, as of the last ``refresh``; empty at the end."""
        for _ in range(PASSES_MAX):
            view = self._view
            try:
                for at in range(view.leaf_at(start), max(len(view.leaves), 1)):
                    entries = view.apply(at, await self._stored.leaf(view, at))
                    if entries and entries[-1].name >= start:
                        return entries[bisect_left(entries, start, key=NAME) :]
                return []
            except Damaged:
                await self._recover(view)
        raise ClusterUnavailable(f"the index of container {self._container.name} cannot be read")

    async def hidden(self, prefix: bytes) -> list[Entry]:
        """The hidden onodes whose names have this prefix, in order."""
        found: list[Entry] = []
        while entries := await self.entries(found[-1].name + b"\0" if found else prefix):
            found += [entry for entry in entries if entry.name.startswith(prefix)]
            if not entries[-1].name.startswith(prefix):
                break
        return found

    async def _root_for(self, page: Page) -> Root | None:
        """A root from which the log leads to the page, or a newer one; ``None`` if there is none."""
        root = self._root
        if root is None or not 0 <= page.generation - root.generation < CHECKPOINT_EVERY:
            stored = await self._stored.root()
            ahead = stored is not None and stored.generation > page.generation
            # A root that is ahead of the page even now is from before the original wrote the page.
            if stored is not None and ahead and (await self._container.page()).generation >= stored.generation:
                root = stored
            else:
                root = _newest(page, stored, root)
            self._root = root
        return root

    async def _caught_up(self, root: Root, page: Page) -> Root:
        """The root with the changes that the log has after it, and with the pending ones."""
        generation = max(page.generation, root.generation)
        changed = page.changed_since(root.generation) or {}
        changes = {slot: known for slot, at in changed.items() if (known := self._known.get(slot)) and known[0] >= at}
        pending = {record.slot for record in page.pending.values()}
        read = await self._read((changed.keys() - changes.keys()) | pending, generation)
        for slot in read.keys() - pending:
            self._remember(slot, read[slot])
        return root.after(generation, changes | read)

    async def _read(self, slots: Collection[int], generation: int) -> dict[int, Change]:
        changes: dict[int, Change] = {}

        async def read(slot: int) -> None:
            changes[slot] = (generation, Entry.of(slot, await self._container.at(slot)))

        await for_each(sorted(slots), read, READS_MAX)
        return changes

    def _remember(self, slot: int, change: Change) -> None:
        self._known.pop(slot, None)
        self._known[slot] = change
        if len(self._known) > LOG_MAX:
            del self._known[next(iter(self._known))]

    # ---- rebuilding

    async def _recover(self, view: Root) -> None:
        """Handles a missing leaf of the view: later checkpoints have replaced it, or the index is damaged."""
        async with self._refreshing:
            if self._view is view:
                stored = await self._stored.root()
                self._root = None
                if stored is not None and stored.leaves == view.leaves:
                    await self._rebuild()
        await self.refresh()

    async def _rebuild(self) -> None:
        """Rebuilds the index from all onodes while following the log. Gives up if the log overflows meanwhile."""
        container = self._container
        page = await container.flush()
        async with container.holding() as map_:
            slots = set(map_.blocks())
        logger.info("container %s: building the index of %s", container.name, plural(len(slots), "entry"))
        changes: dict[int, Change] = {}
        while slots:
            batch = [slots.pop() for _ in range(min(SCAN_BATCH, len(slots)))]
            changes |= await self._read(batch, page.generation)
            if slots:
                later = await container.page()
                changed = later.changed_since(page.generation)
                if changed is None:
                    return
                changes |= await self._read(changed, later.generation)
                page = later
        self._root = root = Root(page.generation, (), changes)
        try:
            with anyio.fail_after(CHECKPOINT_S + len(changes) / 1000, shield=True):
                async with container.holding() as map_, self._storing:
                    page = await container.saved_page(map_)
                    if page.changed_since(root.generation) is not None:
                        await self._store(map_, await self._stored.root(), root, page)
        except (SheepdogError, TimeoutError) as error:  # a full cluster must still list what can be deleted
            logger.warning("container %s: the index is kept in memory only: %s", container.name, error)

    # ---- following the changes of this sheep

    def stored(self, generation: int, slot: int, onode: Onode | None) -> None:
        """See ``container.Follower``."""
        self._remember(slot, (generation, Entry.of(slot, onode)))

    async def changed(self, map_: HeldMap, before: int) -> None:
        """Stores a checkpoint if one is due. A failure costs a later listing time, and nothing else."""
        if before // CHECKPOINT_EVERY == self._container.generation // CHECKPOINT_EVERY:
            return
        with anyio.move_on_after(CHECKPOINT_S, shield=True):
            async with self._storing:
                try:
                    page = await self._container.saved_page(map_)
                    stored = await self._stored.root()
                    if (root := _newest(page, stored)) is not None:
                        await self._store(map_, stored, root, page)
                except (SheepdogError, Damaged, Gone) as error:
                    logger.warning("container %s: no checkpoint of the index: %s", self._container.name, error)

    async def _store(self, map_: HeldMap, stored: Root | None, root: Root, page: Page) -> None:
        self._root = await self._stored.checkpoint(map_, stored, await self._caught_up(root, page))


def _newest(page: Page, *roots: Root | None) -> Root | None:
    """The newest root that the log reaches back to. A container starts with an empty one."""
    known = [root for root in (*roots, Root(page.created * 10**9)) if root is not None]
    usable = [root for root in known if 0 <= page.generation - root.generation <= len(page.log)]
    return max(usable, key=lambda root: root.generation, default=None)


class Row(NamedTuple):
    """A line of a listing: an object, or a common prefix of several."""

    name: bytes
    entry: Entry | None


async def listing(index: Index, *, prefix: bytes, delimiter: bytes, start: bytes, limit: int) -> tuple[list[Row], bool]:
    """The rows after ``start``, and whether more follow. ``start`` is the last row's name or common prefix.

    :param delimiter: names are grouped up to its first occurrence after the prefix; empty for no grouping.
    """

    def common(name: bytes) -> bytes | None:
        cut = name.find(delimiter, len(prefix)) if delimiter and name.startswith(prefix) else -1
        return None if cut < 0 else name[: cut + len(delimiter)]

    rows: list[Row] = []
    begin = max(prefix, _behind(start) if common(start) == start else start + b"\0" if start else b"")
    while entries := await index.entries(begin):
        await checkpoint()  # the leaf may have come from memory
        at = 0
        while at < len(entries):
            entry = entries[at]
            if not entry.name.startswith(prefix) or entry.name.startswith(HIDDEN):
                return rows, False
            if len(rows) >= limit:
                return rows, True
            shared = common(entry.name)
            rows.append(Row(entry.name, entry) if shared is None else Row(shared, None))
            begin = entry.name + b"\0" if shared is None else _behind(shared)
            at = at + 1 if shared is None else bisect_left(entries, begin, at, key=NAME)
    return rows, False


def _behind(prefix: bytes) -> bytes:
    """The first name that sorts after all names with this prefix."""
    trimmed = prefix.rstrip(b"\xff")
    return trimmed[:-1] + bytes([trimmed[-1] + 1]) if trimmed else HIDDEN
