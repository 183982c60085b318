"""Hypervolumes in memory for tests of front ends.

``MemoryHypervolumes`` is the fake of a cluster's hypervolumes. ``gateway`` returns them as another sheep sees them, so
that several front ends can serve the same volumes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager

import anyio
import anyio.lowlevel

from sheepdog.contracts.hypervolumes import BLOCK_BYTES, BLOCKS_MAX
from sheepdog.contracts.services import Buffer
from sheepdog.errors import InvalidParameters, ObjectNotFound, SessionLost, VdiExists, VdiNotFound


class _Table:
    """What one hypervolume holds."""

    def __init__(self, name: str, vid: int) -> None:
        self.name = name
        self.vid = vid
        self.blocks: dict[int, bytes] = {}
        self.named: set[int] = set()  # the blocks in the block map
        self.holder: object | None = None  # the gateway that holds it
        self.holds = 0
        self.last: object | None = None  # the gateway that held it last
        self.turn = 0
        self.free = anyio.Event()
        self.opens: list[object] = []  # the gateway of each open
        self.deleted = False


class _Cluster:
    """The state that all gateways share."""

    def __init__(self) -> None:
        self.tables: dict[str, _Table] = {}
        self.next_vid = 0xB00001
        self.fail: list[tuple[str, Exception]] = []
        self.calls: list[str] = []
        self.before: Callable[[str, int], Awaitable[None]] | None = None


class MemoryHypervolumes:
    """Hypervolumes that live in this object, through one gateway."""

    def __init__(self, cluster: _Cluster | None = None) -> None:
        self._cluster = cluster or _Cluster()
        self.dead = False

    # ---- what a test arranges

    def gateway(self) -> MemoryHypervolumes:
        """The same hypervolumes, through another gateway."""
        return MemoryHypervolumes(self._cluster)

    def kill(self) -> None:
        """Kills this gateway at any point of its work. Every later call raises ``SessionLost``."""
        self.dead = True
        for table in self._cluster.tables.values():
            table.opens = [gateway for gateway in table.opens if gateway is not self]
            if table.holder is self:
                _let_go(table)

    def fail_next(self, method: str, error: Exception) -> None:
        """The next call of ``read``, ``create``, ``write``, ``remove``, ``add`` or ``drop`` ends with ``error``."""
        self._cluster.fail.append((method, error))

    def before(self, action: Callable[[str, int], Awaitable[None]] | None) -> None:
        """``await action(method, block)`` runs before each call takes effect."""
        self._cluster.before = action

    @property
    def calls(self) -> list[str]:
        """Names of the methods that were called, of all gateways."""
        return self._cluster.calls

    @property
    def open_count(self) -> int:
        """Opens that were not closed, of all gateways."""
        return sum(len(table.opens) for table in self._cluster.tables.values())

    def blocks(self, name: str) -> dict[int, bytes]:
        """The blocks of a hypervolume, by number."""
        return self._cluster.tables[name].blocks

    def named(self, name: str) -> set[int]:
        """The blocks that its map names."""
        return self._cluster.tables[name].named

    def names(self) -> list[str]:
        """The names of all hypervolumes, sorted."""
        return sorted(self._cluster.tables)

    # ---- what a front end uses

    async def create(self, name: str) -> None:
        await anyio.lowlevel.checkpoint()
        self.check()
        if not name or len(name.encode()) > 255:
            raise InvalidParameters(f"no VDI can have the name {name!r}")
        if name in self._cluster.tables:
            raise VdiExists(f"a vdi of that name exists: {name}")
        self._cluster.next_vid += 1
        self._cluster.tables[name] = _Table(name, self._cluster.next_vid)

    async def open(self, name: str, *, user: str = "") -> MemoryHypervolume:
        await anyio.lowlevel.checkpoint()
        self.check()
        table = self._cluster.tables.get(name)
        if table is None:
            raise VdiNotFound(f"no VDI {name!r}")
        table.opens.append(self)
        return MemoryHypervolume(self, table)

    async def elsewhere(self, vid: int) -> bool:
        await self.begin("elsewhere", 0)
        tables = [table for table in self._cluster.tables.values() if table.vid == vid]
        return any(gateway is not self for table in tables for gateway in table.opens)

    async def delete(self, name: str) -> None:
        await anyio.lowlevel.checkpoint()
        self.check()
        table = self._cluster.tables.pop(name, None)
        if table is None:
            raise VdiNotFound(f"no VDI {name!r}")
        table.deleted = True
        table.blocks.clear()
        _let_go(table)

    def check(self) -> None:
        """:raises SessionLost: this gateway was killed."""
        if self.dead:
            raise SessionLost("this sheep was killed")

    async def begin(self, method: str, block: int) -> None:
        """Records a call of a volume, and raises the error that the test has injected for it."""
        await anyio.lowlevel.checkpoint()
        self.check()
        self._cluster.calls.append(method)
        if self._cluster.before is not None:
            await self._cluster.before(method, block)
            self.check()
        for entry in self._cluster.fail:
            if entry[0] == method:
                self._cluster.fail.remove(entry)
                raise entry[1]


def _let_go(table: _Table) -> None:
    table.holder, table.holds = None, 0
    freed, table.free = table.free, anyio.Event()
    freed.set()


class MemoryHypervolume:
    """One open of a hypervolume in memory."""

    def __init__(self, gateway: MemoryHypervolumes, table: _Table) -> None:
        self.name = table.name
        self.vid = table.vid
        self._gateway = gateway
        self._table = table
        self._closed = False

    @property
    def deleted(self) -> bool:
        return self._table.deleted

    async def read(self, block: int, offset: int, length: int, *, still: bool = False) -> Buffer | None:
        await self._begin("read", block)
        data = self._table.blocks.get(block)
        return None if data is None else data[offset : offset + length].ljust(length, b"\0")

    async def create(self, block: int, data: Buffer) -> None:
        await self._begin("create", block)
        assert len(data) <= BLOCK_BYTES
        self._table.blocks[block] = bytes(data)

    async def write(self, block: int, offset: int, data: Buffer) -> None:
        await self._begin("write", block)
        old = self._table.blocks.get(block)
        if old is None:
            raise ObjectNotFound(f"no block {block}")
        assert offset + len(data) <= BLOCK_BYTES
        self._table.blocks[block] = old[:offset].ljust(offset, b"\0") + bytes(data) + old[offset + len(data) :]

    async def remove(self, blocks: Collection[int]) -> None:
        await self._begin("remove", 0)
        for block in blocks:
            self._table.blocks.pop(block, None)

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[MemoryHeldMap]:
        table = self._table
        await anyio.lowlevel.checkpoint()
        self._check()
        while table.holder not in (None, self._gateway):
            await table.free.wait()
            self._check()
        table.holder = self._gateway
        table.holds += 1
        if table.last is not self._gateway:
            table.last = self._gateway
            table.turn += 1
        try:
            yield MemoryHeldMap(self, table)
        finally:
            if table.holder is self._gateway:
                table.holds -= 1
                if not table.holds:
                    _let_go(table)

    async def aclose(self) -> None:
        if not self._closed and self._gateway in self._table.opens:
            self._table.opens.remove(self._gateway)
        self._closed = True

    async def _begin(self, method: str, block: int) -> None:
        self._check()
        if not 0 <= block < BLOCKS_MAX:
            raise InvalidParameters(f"block {block} of a hypervolume")
        await self._gateway.begin(method, block)
        self._check()

    def _check(self) -> None:
        self._gateway.check()
        if self._table.deleted:
            raise VdiNotFound(f"volume {self.name} was deleted")

    async def held(self, method: str) -> None:
        """Begins a change of the block map, which fails unless this gateway still holds the map."""
        await self._begin(method, 0)
        if self._table.holder is not self._gateway:
            raise SessionLost("this sheep does not hold the volume any more")


class MemoryHeldMap:
    """The map while it is held."""

    def __init__(self, volume: MemoryHypervolume, table: _Table) -> None:
        self._volume = volume
        self._table = table
        self.turn = table.turn

    def blocks(self, first: int = 0, last: int = BLOCKS_MAX) -> Sequence[int]:
        return sorted(block for block in self._table.named if first <= block < last)

    def has(self, block: int) -> bool:
        return block in self._table.named

    async def add(self, blocks: Collection[int]) -> None:
        await self._volume.held("add")
        self._table.named.update(blocks)

    async def drop(self, blocks: Collection[int]) -> None:
        await self._volume.held("drop")
        self._table.named.difference_update(blocks)
