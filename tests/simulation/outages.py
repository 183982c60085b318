"""A small cluster with one volume, for the tests of old directories and of total outages."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import trio
from tests.support.fakes.store import MemoryMedium
from tests.support.simulation.cluster import Simulation
from tests.support.simulation.host_parts import SimulatedNotes, SimulatedStoreDirectory

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.identity import Identity
from sheepdog.daemon.sheep import Sheep
from sheepdog.errors import JoinRefused
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import map_offset
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Op

OBJECTS = 8
SIZE = 8192  # reaches both data shards of 2:1
POLICY_2_1 = 0x11


def survive_ends(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """A sheep that ends by itself stays down and does not fail the simulation. Returns the reasons for refusals."""
    refusals: list[str] = []
    run = Sheep.run

    async def run_and_stay(sheep: Sheep, **options: Any) -> None:
        try:
            await run(sheep, **options)
        except* JoinRefused:
            refusals.append(sheep.control.membership._refusal or "")
        await trio.sleep_forever()

    monkeypatch.setattr(Sheep, "run", run_and_stay)
    return refusals


class Scene:
    """Every write replaces the start of all objects of the volume."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.nodes = simulation.nodes
        self.vid = 0

    async def build(self, hosts: int, copies: int, policy: int = 0, volume_copies: int = 0) -> Scene:
        await self.simulation.start(hosts)
        await self.simulation.format(copies=copies, shift=20, policy=policy)
        client = self.simulation.client("writer")
        self.vid = await client.create_volume("disk", OBJECTS << 20, volume_copies)
        for index in range(OBJECTS):
            await client.create(data_oid(self.vid, index), b"1" * SIZE)
            await client.write(inode_oid(self.vid), map_offset(index), self.vid.to_bytes(4, "little"))
        await trio.sleep(3)
        return self

    async def write(self, byte: bytes, gateway: int | None = None) -> None:
        client = self.simulation.client("writer")
        client.gateway = gateway
        for index in range(OBJECTS):
            await client.write(data_oid(self.vid, index), 0, byte * SIZE)

    async def read(self) -> set[bytes]:
        """The different bytes that a guest reads."""
        client = self.simulation.client("reader")
        found = b"".join([await client.read(data_oid(self.vid, index), 0, SIZE) for index in range(OBJECTS)])
        return {bytes([byte]) for byte in found}

    def stored(self, number: int) -> set[bytes]:
        """The first bytes of the live replicas or shards on one host."""
        store, first = self.nodes[number].open_store(), bytearray(1)
        found = set()
        for index in range(OBJECTS):
            for shard in (REPLICA, 0, 1):
                if store.exists(key := ShardKey(data_oid(self.vid, index), shard)):
                    store.read_into(key, memoryview(first), offset_bytes=0)
                    found.add(bytes(first))
        return found

    def copy_directory(self, number: int) -> Any:
        node = self.nodes[number]
        lock = node.medium.lock
        return copy.deepcopy((node.medium, node.storedir, node.notes, node.identity), {id(lock): lock})

    def put_back(self, number: int, directory: Any) -> None:
        node = self.nodes[number]
        node.medium, node.storedir, node.notes, node.identity = directory
        node.notes.ended(power=False)

    def empty_directory(self) -> Any:
        return MemoryMedium(), SimulatedStoreDirectory(self.simulation.mode), SimulatedNotes(), Identity()

    async def crash(self) -> None:
        """All hosts lose power before any of them notices that another one has."""
        async with trio.open_nursery() as nursery:
            for node in self.simulation.running():
                nursery.start_soon(lambda node=node: node.kill(power=not self.simulation.nosync))

    async def shut_down(self) -> None:
        request = Request(Op.SHUTDOWN, proto=SHEEP_PROTO_VER)
        await self.simulation.client("admin").attempt(request)  # the sheep may end before its answer arrives
        await trio.sleep(1)
        await self.crash()

    async def start(self, *numbers: int) -> None:
        for number in numbers:
            await self.simulation.restart(number)
            await trio.sleep(self.simulation.cluster.join_s_max + 3)

    def sheep(self, number: int) -> Sheep:
        sheep = self.nodes[number].sheep
        assert sheep is not None
        return sheep

    def waits(self, number: int) -> bool:
        return self.sheep(number).state.status is ClusterStatus.WAIT
