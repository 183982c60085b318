"""The crash-safe allocator of the blocks of a container's data volume.

Every block in use belongs to exactly one onode of the container, which may be hidden. Allocating and freeing blocks
changes the free table, the volume's block map and that onode. Each operation is recorded first (``Intent``), and the
next sheep to hold the volume resolves it if it was interrupted. A sheep that has briefly left the cluster has lost its
hold, and its blocks may belong to another object by then. So each step first checks the hold (``check_held``).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import chain, islice

import anyio

from sheepdog.api import HeldMap, Hypervolume, StoreFull
from sheepdog_frontend_http.demand import OnDemand
from sheepdog_frontend_http.layout import INTENT_AT, NO_INTENT, PAGE_BYTES, Extent, FreeTable, Intent, unpack_intent
from sheepdog_frontend_http.tasks import check_held

HOLD_S = 60.0
REMOVALS_MAX = 256  # blocks that are removed while uploads wait for the allocator

OwnerOf = Callable[[int, int], Awaitable[Sequence[Extent]]]
"""``await owner_of(slot, change)``: what that hidden onode owns; nothing if it is gone."""

Remove = Callable[[int, int], Awaitable[None]]
"""``await remove(slot, change)`` removes that hidden onode."""


class Space:
    """The allocator of one container."""

    def __init__(self, volume: OnDemand, owner_of: OwnerOf, remove: Remove) -> None:
        self.volume = volume
        self._owner_of = owner_of
        self._remove = remove
        self._lock = anyio.Lock()
        self._turn = 0  # the hold in which the table was read; 0 if it must be read again
        self._table = FreeTable()

    @staticmethod
    async def format(volume: Hypervolume) -> None:
        """Initialises the volume with all blocks free."""
        await volume.create(0, FreeTable().pack())
        async with volume.hold() as map_:
            await map_.add([0])

    async def take(
        self, count: int, after: int, slot: int, change: int, claim: Callable[[int, int, HeldMap], Awaitable[None]]
    ) -> tuple[int, int]:
        """Allocates at most ``count`` consecutive blocks for an onode. Returns the first block and their number.

        :param after: the block that would continue the object's last extent.
        :param slot: of the onode, ``change`` its number.
        :param claim: records the blocks in the onode, unless the hold is lost by then.
        :raises StoreFull: none is free.
        """
        async with self.holding() as map_:
            try:
                first, taken = self._table.allocate(count, after=after)
            except ValueError as error:
                raise StoreFull(str(error)) from None
            intent = Intent(frees=False, slot=slot, change=change, start=first, count=taken)
            await self._intend(map_, intent)
            await self._save(map_, intent)
            await map_.add(range(first, first + taken))
            await claim(first, taken, map_)
            await self._intend(map_, None)
        return first, taken

    async def free(self, slot: int, change: int) -> None:
        """Frees the blocks of a condemned hidden onode, and removes the onode.

        Several sheep may call this for one onode. Blocks are removed only while the allocator is held and the onode is
        known to own them, because they may belong to another object as soon as the first caller has finished.
        """
        removed = 0
        while True:
            async with self.holding() as map_:
                extents = await self._owner_of(slot, change)
                if not extents:
                    return
                batch = list(islice(_blocks(extents), removed, removed + REMOVALS_MAX))
                check_held(map_)
                await self.volume.remove(batch)
                removed += len(batch)
                if removed == sum(one.count for one in extents):
                    intent = Intent(frees=True, slot=slot, change=change)
                    await self._intend(map_, intent)
                    await self._give_back(map_, extents, intent)
                    await self._remove(slot, change)
                    await self._intend(map_, None)
                    return

    async def _give_back(self, map_: HeldMap, extents: Sequence[Extent], intent: Intent) -> None:
        for one in extents:
            self._table.free(one.start, one.count)
        await self._save(map_, intent)
        await map_.drop(list(_blocks(extents)))

    @asynccontextmanager
    async def holding(self) -> AsyncIterator[HeldMap]:
        """Gives this task exclusive use of the allocator, after resolving any interrupted operation.

        The block is not cancelled with its caller, so none of its writes can land after it.
        """
        async with self._lock, self.volume.hold() as map_:
            with anyio.fail_after(HOLD_S, shield=True):
                turn, self._turn = self._turn, 0  # a failure forces a reload
                if map_.turn != turn:
                    await self._take_over(map_)
                yield map_
                self._turn = map_.turn

    async def _take_over(self, map_: HeldMap) -> None:
        """Loads the stored table, and completes or rolls back an interrupted operation."""
        head = await self.volume.read(0, 0, PAGE_BYTES)
        if head is None:
            raise StoreFull(f"volume {self.volume.name} has no table of free space")
        length = FreeTable.stored_bytes(head)
        if length > PAGE_BYTES:
            head = await self.volume.read(0, 0, length) or b""
        self._table = FreeTable.unpack(head)
        intent = unpack_intent(await self.volume.read(0, INTENT_AT, len(NO_INTENT)) or NO_INTENT)
        if intent is None:
            return
        owned = await self._owner_of(intent.slot, intent.change)
        if intent.frees and owned:
            await self._give_back(map_, owned, intent)
            await self._remove(intent.slot, intent.change)
        elif not intent.frees and not any(one.start <= intent.start < one.start + one.count for one in owned):
            await self._give_back(map_, [Extent(intent.start, intent.count, 0)], intent)
        await self._intend(map_, None)

    async def _intend(self, map_: HeldMap, intent: Intent | None) -> None:
        check_held(map_)
        await self.volume.write(0, INTENT_AT, NO_INTENT if intent is None else intent.pack())

    async def _save(self, map_: HeldMap, intent: Intent) -> None:
        """Stores the table atomically."""
        check_held(map_)
        packed = self._table.pack()
        if len(packed) <= PAGE_BYTES:
            await self.volume.write(0, 0, packed)
        else:
            await self.volume.create(0, packed.ljust(INTENT_AT, b"\0") + intent.pack())


def _blocks(extents: Sequence[Extent]) -> Iterator[int]:
    return chain.from_iterable(range(one.start, one.start + one.count) for one in extents)
