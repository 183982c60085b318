"""Verifying guests on one volume of a simulated cluster. In the end, all replicas must be equal and current."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import NamedTuple

import trio
from tests.support.simulation.client import SimulatedClient
from tests.support.simulation.cluster import Simulation
from tests.support.verifying.guest import Guest

from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

NAME = "disk"
ALIGN = 512
LANES = 4  # requests of one guest at a time


class _Block(NamedTuple):
    number: int
    object_index: int
    offset: int
    length: int


class Workload:
    """A volume of ``objects`` objects with ``blocks`` registers in them, and the guests that use it.

    Blocks of one object belong to different guests. The first guest that writes to an object creates it, as a copy of
    the snapshot's if there is one, and then writes its map entry, as block drivers do.

    :param rate: requests per virtual second of each of a guest's concurrent request streams, of which it has ``lanes``.
    :param abrupt: guests that change to another sheep do so with requests in flight.
    :param snapshots: snapshots of the volume that are made while the guests work.
    :param discards: objects that are discarded while the guests work, and then written again.
    :param shared: the fraction of a guest's writes that may go to any guest's blocks.
    :param gather_s: requests that a guest makes within this time are sent together.
    :param sectors: the lengths that blocks may have.
    """

    def __init__(
        self,
        simulation: Simulation,
        *,
        guests: int = 3,
        objects: int = 4,
        blocks: int = 24,
        shift: int = 20,
        rate: float = 8.0,
        abrupt: bool = True,
        snapshots: int = 1,
        discards: int = 2,
        shared: float = 0.0,
        gather_s: float = 0.0,
        lanes: int = LANES,
        sectors: Sequence[int] = (1, 1, 8, 8, 16, 200),
    ) -> None:
        self.simulation = simulation
        self.random = simulation.fork_random()
        self.objects = objects
        self.shift = shift
        self.rate = rate
        self.abrupt = abrupt
        self.shared = shared
        self.lanes = lanes
        self.vid = 0
        self.copies = 0
        self.done = False
        self.requests = 0
        self._clients: list[SimulatedClient] = [simulation.client(f"vm{number}") for number in range(guests)]
        for client in self._clients:
            client.gather_s = gather_s
        self._admin = simulation.client("dog")
        self._reader = simulation.client("reader")
        self._snapshots_left = snapshots
        self._discards_left = discards
        # Each block is a short one for the guest. Its own numbers give a seed the same bytes in every run.
        self._verifier = Guest(block_bytes=1 << shift, atomic_bytes=ALIGN, numbers=itertools.count(1))
        self._now = self._verifier.history.now
        self._blocks = self._place(blocks, sectors)
        self.owners: dict[int, int] = {}  # object index -> the vid in whose name it exists; as the volume's map says
        self._locks = [trio.Lock() for _ in range(objects)]
        self._writing = [0] * objects
        self._snapshots: list[tuple[dict[int, int], int, int]] = []  # the owners, and from when to when

    def _place(self, count: int, lengths: Sequence[int]) -> list[_Block]:
        """Blocks that do not overlap, of a sector to some pages, anywhere in the objects."""
        taken: dict[int, set[int]] = {index: set() for index in range(self.objects)}
        sectors = (1 << self.shift) // ALIGN
        blocks: list[_Block] = []
        while len(blocks) < count:
            index = self.random.randrange(self.objects)
            length = self.random.choice(lengths)
            first = self.random.choice((0, sectors - length, self.random.randrange(sectors - length)))
            wanted = set(range(first, first + length))
            if not wanted & taken[index]:
                taken[index] |= wanted
                blocks.append(_Block(len(blocks), index, first * ALIGN, length * ALIGN))
        return blocks

    async def prepare(self, copies: int) -> None:
        """Creates the volume."""
        self.copies = copies
        self.vid = await self._admin.create_volume(NAME, self.objects << self.shift)

    async def run(self, nursery: trio.Nursery) -> None:
        """Starts the guests in ``nursery``. They work until ``finish``."""
        guests = len(self._clients)
        for number, client in enumerate(self._clients):
            own = self._blocks[number::guests]
            for lane in range(self.lanes):
                if own[lane :: self.lanes]:
                    nursery.start_soon(self._guest, client, own[lane :: self.lanes])
        nursery.start_soon(self._other_reader)
        nursery.start_soon(self._administrator)

    def finish(self) -> None:
        """Each guest ends after its current request."""
        self.done = True

    # ---- the actors

    async def _guest(self, client: SimulatedClient, own: list[_Block]) -> None:
        rng = self.simulation.fork_random()
        while not self.done:
            self.requests += 1
            await trio.sleep(rng.expovariate(self.rate))
            if rng.random() < 0.6:
                others = self.shared and rng.random() < self.shared
                await self._write(client, rng.choice(self._blocks if others else own))
            else:
                await self._read(client, rng.choice(self._blocks))
            if rng.random() < 0.01:
                client.move(abruptly=self.abrupt)

    async def _other_reader(self) -> None:
        """Reads through one sheep after the other."""
        rng = self.simulation.fork_random()
        while not self.done:
            await trio.sleep(rng.expovariate(self.rate))
            self._reader.move()
            block = rng.choice(self._blocks)
            for _ in range(3):
                await self._read(self._reader, block)

    async def _administrator(self) -> None:
        rng = self.simulation.fork_random()
        while not self.done and self._snapshots_left + self._discards_left:
            await trio.sleep(rng.uniform(0.3, 1.5))
            if rng.randrange(self._snapshots_left + self._discards_left) < self._snapshots_left:
                self._snapshots_left -= 1
                await self._snapshot()
            else:
                self._discards_left -= 1
                await self._discard(rng.randrange(self.objects))

    # ---- their operations

    async def _write(self, client: SimulatedClient, block: _Block) -> None:
        change = self._verifier.write(block.number, block.length)
        index = block.object_index
        while True:
            async with self._locks[index]:
                if self.owners.get(index) != self.vid:
                    await self._create(client, index, change.data, block.offset)
                    break
                oid = data_oid(self.vid, index)
                self._writing[index] += 1
            try:
                response = await client.request(Request(Op.WRITE_OBJ, oid=oid, offset=block.offset, body=change.data))
            finally:
                self._writing[index] -= 1
            if response.result == Result.SUCCESS:
                break
            # A snapshot is being made. When it is there, a copy of the object can be written to.
            assert response.result == Result.READONLY, Result(response.result).name
            await trio.sleep(0.05)
        change.end(acknowledged=True)

    async def _create(self, client: SimulatedClient, index: int, content: bytes, offset: int) -> None:
        source = self.owners.get(index)
        cow_oid = data_oid(source, index) if source is not None else 0
        await client.create(data_oid(self.vid, index), content, offset, cow_oid=cow_oid)
        await self._write_map(client, index, self.vid)
        self.owners[index] = self.vid

    async def _write_map(self, client: SimulatedClient, index: int, owner: int) -> None:
        await client.write(inode_oid(self.vid), MAP_OFFSET + 4 * index, owner.to_bytes(4, "little"))

    async def _discard(self, index: int) -> None:
        """Discards the object, so that its blocks read as zeros."""
        async with self._locks[index]:
            while self._writing[index]:
                await trio.sleep(0.01)
            if index not in self.owners:
                return
            self.simulation.trace(f"discard {index}")
            inside = [block for block in self._blocks if block.object_index == index]
            changes = [self._verifier.write(block.number, block.length, zeros=True) for block in inside]
            await self._write_map(self._admin, index, 0)
            for change in changes:
                change.end(acknowledged=True)
            del self.owners[index]

    async def _snapshot(self) -> None:
        """Takes a snapshot. Writes to existing objects continue meanwhile, but none is created or discarded."""
        async with AsyncExitStack() as stack:
            for lock in self._locks:
                await stack.enter_async_context(lock)
            self.simulation.trace("snapshot")
            began = self._now()
            self.vid = await self._admin.snapshot(NAME, self.vid, self.objects << self.shift)
            self._snapshots.append((dict(self.owners), began, self._now()))

    async def _read(self, client: SimulatedClient, block: _Block) -> None:
        index = block.object_index
        owner = self.owners.get(index)
        if owner is None:
            return
        began = self._now()
        request = Request(Op.READ_OBJ, oid=data_oid(owner, index), offset=block.offset, data_length=block.length)
        response = await client.request(request)
        if self.owners.get(index) != owner:
            return  # the object was copied or discarded meanwhile, so a guest would not have read it
        assert response.result in (Result.SUCCESS, Result.NO_OBJ), f"{request!r}: {Result(response.result).name}"
        content = bytes(block.length if response.result == Result.NO_OBJ else response.body)  # just discarded: zeros
        self._check(block, content, began, self._now(), client.host)

    # ---- checks

    def _check(self, block: _Block, content: bytes, began: int, ended: int, reader: str) -> None:
        try:
            assert len(content) == block.length, f"the read returned {len(content)} bytes"
            self._verifier.check(block.number, content, began, ended)
        except AssertionError as error:
            raise AssertionError(f"{block}, read by {reader} at {trio.current_time():.6f}: {error}") from None

    def check_disks(self) -> None:
        """Checks that all replicas are equal and hold the last acknowledged writes. Call it after ``settled``.

        :raises AssertionError: they do not.
        """
        self.simulation.check_copies(inode_oid(self.vid), self.copies)
        for owners, began, ended in (*self._snapshots, (self.owners, self._now(), self._now())):
            for index, owner in sorted(owners.items()):
                content = self._stored(oid := data_oid(owner, index))
                for block in self._blocks:
                    if block.object_index == index:
                        part = content[block.offset : block.offset + block.length]
                        self._check(block, part, began, ended, f"the check of oid={oid:016x} on the disks")

    def _stored(self, oid: int) -> bytes:
        return self.simulation.check_copies(oid, self.copies)

    async def check_reads(self) -> None:
        """Checks that every block reads as it was last acknowledged, through the sheep of each guest."""
        for client in self._clients:
            for block in self._blocks:
                await self._read(client, block)
