"""The hash table that maps names to the blocks of a hypervolume, with linear probing.

The search for a name begins at the block given by its hash, and ends at the first block that does not exist. A removed
record leaves an empty block if the searches for other names may have to pass it.
"""

from __future__ import annotations

import anyio

from sheepdog.api import Buffer, HeldMap, Hypervolume
from sheepdog_frontend_http.layout import PAGE_BYTES, PRIVATE, SLOTS, slot_of

EMPTY = bytes(PAGE_BYTES)
CHANGED_MAX = 4096  # many more blocks than can change during one search for a free block


class Search:
    """The result of one search: the blocks that it has probed, and the record if it was found."""

    def __init__(self, began: int) -> None:
        self.began = began  # the number of the last change before the search
        self.found: tuple[int, Buffer] | None = None  # (block, its beginning) of the record
        self.passed: list[int] = []
        self.empty: list[int] = []  # blocks without a record among them
        self.end = 0  # the block that does not exist, if nothing was found


class Directory:
    """Records by name. Reading needs no lock, and a writer must hold the volume."""

    def __init__(self, volume: Hypervolume, read_bytes: int) -> None:
        """:param read_bytes: how much of each block a search reads."""
        self.volume = volume
        self._read_bytes = read_bytes
        self._reserved: set[int] = set()  # for records that are being made
        self._pinned: set[int] = set()  # no new record is placed in these blocks, or after them
        self._changes = 0  # counts the changes of blocks
        self._changed: dict[int, int] = {}  # block -> number of its last change, oldest first
        self._before: dict[int, set[int]] = {}  # blocks that a new record has to wait for before it can be found
        self._news: anyio.Event | None = None  # while a task waits

    async def find(self, name: bytes) -> tuple[int, Buffer] | None:
        """(block, its beginning) of the record; ``None``: there is none of that name."""
        return (await self.search(name)).found

    async def search(self, name: bytes, read_bytes: int = 0, map_: HeldMap | None = None) -> Search:
        """Searches for a name.

        :param read_bytes: of each block, if fewer than usual are needed.
        :param map_: saves asking every node for a block that does not exist. A block is in the map before it exists.
        """
        search = Search(self._changes)
        slot = slot_of(name)
        while True:
            absent = map_ is not None and not map_.has(slot)
            data = None if absent else await self.volume.read(slot, 0, read_bytes or self._read_bytes)
            search.passed.append(slot)
            if data is None:
                search.end = slot
                return search
            if named(data, name):
                search.found = slot, data
                return search
            if not data[0] and data[: len(PRIVATE)] != PRIVATE:
                search.empty.append(slot)
            slot = (slot + 1) % SLOTS

    async def place(self, name: bytes, search: Search | None = None) -> int:
        """Reserves a block for a new record of that name. Other tasks of this sheep cannot get it until ``placed``.

        :param search: an earlier search that found no such record.
        """
        while True:
            search = search or await self.search(name)
            empty = next((slot for slot in search.empty if slot not in self._reserved), None)
            end = search.end
            if empty is None:
                while end in self._reserved or (end != search.end and await self.volume.read(end, 0, 1) is not None):
                    end = (end + 1) % SLOTS
                    search.passed.append(end)
            chosen = end if empty is None else empty
            if self._pinned.intersection(search.passed):
                await self._next_change()
            elif chosen not in self._reserved and all(self._changed.get(at, 0) <= search.began for at in search.passed):
                # No await since the check, so the probe sequence up to the block is unchanged.
                start = slot_of(name)
                between = {slot for slot in self._reserved if (slot - start) % SLOTS < (chosen - start) % SLOTS}
                self._before[chosen] = between
                self._reserved.add(chosen)
                return chosen
            search = None

    def placed(self, slot: int) -> None:
        """Ends the reservation and the pin of the block, so that the records after it can be found."""
        self._reserved.discard(slot)
        self._pinned.discard(slot)
        self._note(slot)

    def pin(self, slot: int) -> None:
        """Makes new records that would be placed in or after this block wait until ``placed``."""
        self._pinned.add(slot)

    def _note(self, slot: int) -> None:
        """Records a change of the block, so that searches that have passed it are repeated."""
        self._changes += 1
        self._changed.pop(slot, None)
        self._changed[slot] = self._changes
        if len(self._changed) > CHANGED_MAX:
            del self._changed[next(iter(self._changed))]
        self._tell()

    def _tell(self) -> None:
        if self._news is not None:
            self._news.set()
            self._news = None

    async def _next_change(self) -> None:
        self._news = self._news or anyio.Event()
        await self._news.wait()

    async def reachable(self, slot: int) -> None:
        """Waits until a search can reach the new record, which needs the reserved blocks that it skipped to exist."""
        before = self._before.pop(slot, set())
        while not before.isdisjoint(self._reserved):
            await self._next_change()

    def reset(self) -> None:
        """Drops all reservations and pins, after another sheep has changed the directory."""
        self._reserved.clear()
        self._pinned.clear()
        self._before.clear()
        self._tell()

    async def bridge(self, slot: int, map_: HeldMap) -> None:
        """Repairs a block whose record may not have been written, so that searches pass it and the map matches it.

        It stays pinned until ``placed``.
        """
        self.pin(slot)
        if await self.volume.read(slot, 0, 1) is None:
            if self._followed(slot, map_):
                await map_.add([slot])
                await self.volume.create(slot, EMPTY)
            else:
                await map_.drop([slot])

    async def connect(self, name: bytes, slot: int, map_: HeldMap) -> None:
        """Fills the gaps in the probe sequence up to this record, in case records that it skipped were not written."""
        while slot != slot_of(name):
            slot = (slot - 1) % SLOTS
            await self._bridge_if_idle(slot, map_)

    async def drop_unwritten(self, search: Search, map_: HeldMap) -> None:
        """Ends the removal of a name without a record: its block may be in the map, although it does not exist."""
        if map_.has(search.end):
            await self._bridge_if_idle(search.end, map_)

    async def _bridge_if_idle(self, slot: int, map_: HeldMap) -> None:
        if slot not in self._reserved and slot not in self._pinned:
            try:
                await self.bridge(slot, map_)
            finally:
                self.placed(slot)

    async def remove(self, slot: int, map_: HeldMap) -> None:
        """Removes the record in the block. The block stays pinned until ``placed``."""
        self.pin(slot)
        if self._followed(slot, map_):
            await self.volume.create(slot, EMPTY)
        else:
            await self.volume.remove([slot])
            await map_.drop([slot])

    def _followed(self, slot: int, map_: HeldMap) -> bool:
        following = (slot + 1) % SLOTS
        return map_.has(following) or following in self._reserved


def named(data: Buffer, name: bytes) -> bool:
    """Whether the record that begins with this data has that name."""
    return bytes(data[: len(name)]) == name and not data[len(name)]
