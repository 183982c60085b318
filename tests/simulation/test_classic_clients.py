"""Clients that keep the inode themselves create an object with one request and name it in the map with the next.

What others do to the object in between counts, however long the client takes: no map may name what is not there.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import trio
from tests.support.simulation.cluster import Simulation, simulate

from sheepdog.contracts.services import completed
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.volume_io.device_lease import DeviceLease
from sheepdog.daemon.edges.classic_clients.map_writes import ClassicMaps
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import SHORT_INODE_BYTES, map_offset
from sheepdog.model.vdi_state import LockType
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.payloads import VdiRequest, pack_names
from sheepdog.wire.results import Result

from .guests import Guest, make_disk

MiB = 1 << 20
BLOCK = 4096


@pytest.mark.parametrize("pause_s", [0.3, 5.0], ids=["soon", "late"])
@pytest.mark.parametrize("there", [True, False], ids=["object is there", "object is new"])
def test_freed_before_it_is_named(there: bool, pause_s: float) -> None:
    """A guest on another sheep frees the object; the volume is whole, and what is written there afterwards stays."""

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        classic = simulation.client("classic")
        classic.gateway = 0
        vid = await classic.create_volume("disk", 4 * MiB)
        sheep = simulation.nodes[1].sheep
        assert sheep is not None
        guest = await sheep.volumes.open("disk")

        async def ask(what: str, *arguments: object) -> bytes:
            def start(done: object) -> None:
                with sheep.batcher:
                    getattr(guest, what)(*arguments, done)

            with trio.fail_after(30):
                return bytes(await completed(start) or b"")

        if there:
            await ask("write", 0, b"g" * BLOCK)
        await classic.create(data_oid(vid, 0), b"c" * BLOCK, BLOCK)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, "discard", 0, MiB)
            await trio.sleep(pause_s)
            await classic.write(inode_oid(vid), map_offset(0), vid.to_bytes(4, "little"))

        assert await ask("read", 0, BLOCK) == bytes(BLOCK)
        assert await ask("read", BLOCK, BLOCK) in (bytes(BLOCK), b"c" * BLOCK)
        await ask("write", 2 * BLOCK, b"n" * BLOCK)
        assert await ask("read", 2 * BLOCK, BLOCK) == b"n" * BLOCK
        await simulation.idle()

    simulate(1, scenario)


@pytest.mark.slow
def test_named_while_a_snapshot_is_made() -> None:
    """A map entry that comes too late for the new working volume's map is refused; an acknowledged one is in it."""
    answers = set()

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        classic, other = simulation.client("classic"), simulation.client("other")
        classic.gateway, other.gateway = 0, 1
        for step in range(40):
            name = f"disk{step}"
            vid = await classic.create_volume(name, 4 * MiB)
            await classic.create(data_oid(vid, 0), b"c" * BLOCK)
            moved: list[int] = []

            async def snapshot(name: str = name, vid: int = vid, moved: list[int] = moved) -> None:
                moved.append(await other.snapshot(name, vid, 4 * MiB))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(snapshot)
                await trio.sleep(step * 0.002)
                entry = vid.to_bytes(4, "little")
                told = await classic.request(
                    Request(Op.WRITE_OBJ, oid=inode_oid(vid), offset=map_offset(0), body=entry)
                )
            answers.add(told.result)
            if told.result == Result.SUCCESS:
                assert await other.read(inode_oid(moved[0]), map_offset(0), 4) == entry, step

    simulate(1, scenario)
    assert answers == {Result.SUCCESS, Result.READONLY}


def test_created_after_it_is_named() -> None:
    """The original's ``dog cluster snapshot load`` creates an inode and its objects in parallel, in any order."""

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        classic = simulation.client("classic")
        vid = await classic.create_volume("disk", 4 * MiB)
        named = Request(Op.WRITE_OBJ, oid=inode_oid(vid), offset=map_offset(0), body=vid.to_bytes(4, "little"))
        assert (await classic.request(named)).result == Result.SUCCESS

        await classic.create(data_oid(vid, 0), b"c" * BLOCK)

        assert await classic.read(data_oid(vid, 0), 0, BLOCK) == b"c" * BLOCK

    simulate(1, scenario)


def test_map_write_that_waits_for_the_lease_during_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is refused, and leaves the snapshot as it was."""

    async def scenario(simulation: Simulation) -> None:
        dog, vid = await make_disk(simulation, 3, 1)
        guest = await Guest.open(simulation.nodes[1])
        await guest.write(0, b"g" * BLOCK)
        monkeypatch.setattr(DeviceLease, "wanted", lambda _: None)  # as if it had map changes to finish

        async def discard() -> None:
            request = Request(Op.WRITE_OBJ, oid=inode_oid(vid), offset=map_offset(0), body=bytes(4))
            assert (await simulation.client("classic").request(request)).result == Result.READONLY

        async with trio.open_nursery() as nursery:
            nursery.start_soon(discard)
            await trio.sleep(1)
            await dog.snapshot("disk", vid, MiB)

        assert await dog.read(inode_oid(vid), map_offset(0), 4) == vid.to_bytes(4, "little")

    simulate(1, scenario)


class Target:
    """An iSCSI target with a shared lock of ``disk``."""

    def __init__(self, simulation: Simulation, node: int, vid: int) -> None:
        self._client, self._vid = simulation.client(f"target{node}"), vid
        self._client.gateway = node
        self.named: set[int] = set()  # the objects of its cached map

    async def _ask(self, opcode: int, **fields: Any) -> Response:
        return await self._client.request(Request(opcode, flags=Flag.TGT, **fields))

    async def lock(self) -> None:
        variant = VdiRequest(lock_type=LockType.SHARED).pack()
        await self._client.succeed(Request(Op.LOCK_VDI, variant=variant, body=pack_names(b"disk")))

    async def refresh(self) -> None:
        inode = (await self._ask(Op.READ_OBJ, oid=inode_oid(self._vid), data_length=SHORT_INODE_BYTES)).body
        self.named = {index for index in range(2) if any(inode[map_offset(index) : map_offset(index + 1)])}

    async def name(self, index: int) -> None:
        entry = self._vid.to_bytes(4, "little")
        assert not (
            await self._ask(Op.WRITE_OBJ, oid=inode_oid(self._vid), offset=map_offset(index), body=entry)
        ).result
        self.named.add(index)

    async def sees(self) -> set[int]:
        if (await self._ask(Op.READ_OBJ, oid=inode_oid(self._vid), data_length=1)).result == Result.INODE_INVALIDATED:
            await self.refresh()
        return self.named


@pytest.mark.parametrize("race", ["write during a refresh", "refresh during a write", "two writes"])
def test_shared_lock_leaves_no_stale_map(race: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Once a map write is acknowledged, every other target has it or is told to read the inode again."""

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(3)
        await simulation.format(copies=3, shift=20, flags=ClusterFlag.AUTO_VNODES | ClusterFlag.USE_LOCK)
        vid = await simulation.client("dog").create_volume("disk", 2 * MiB)
        one, two = targets = [Target(simulation, node, vid) for node in range(2)]
        for target in targets:
            await target.lock()
        held: list[Callable[[], None]] = []
        read = Gateway.submit_read

        def hold_answer(gateway: Gateway, oid: int, offset: int, length: int, done: Any, **options: Any) -> None:
            read(gateway, oid, offset, length, lambda *answer: held.append(partial(done, *answer)), **options)

        async def overtake(owner: type, name: str, hold: object, slow: Any, fast: Any) -> None:
            async with trio.open_nursery() as nursery:
                with monkeypatch.context() as patch:
                    patch.setattr(owner, name, hold)
                    nursery.start_soon(slow)
                    await simulation.until(lambda: bool(held), "the slow request")
                await fast()
                with simulation.nodes[0].sheep.batcher, simulation.nodes[1].sheep.batcher:
                    held[0]()

        if race == "write during a refresh":
            await overtake(Gateway, "submit_read", hold_answer, two.refresh, partial(one.name, 0))
        elif race == "refresh during a write":
            change = ClassicMaps.change
            hold = lambda *arguments: held.append(partial(change, *arguments))  # noqa: E731
            await overtake(ClassicMaps, "change", hold, partial(one.name, 0), two.refresh)
        else:
            await two.refresh()
            async with trio.open_nursery() as nursery:
                for index, target in enumerate(targets):
                    nursery.start_soon(target.name, index)

        written = {0, 1} if race == "two writes" else {0}
        assert [await target.sees() for target in targets] == [written, written]

    simulate(1, scenario)
