"""Sheep hear of a snapshot one after the other: the primary of an object may refuse what a gateway still allows."""

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.contracts.services import completed
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.data.volume_io.object_requests import Part
from sheepdog.model.ids import inode_oid
from sheepdog.wire.results import Result

from .cases import slow_except
from .reaching import reaching

MiB, BLOCK = 1 << 20, 4096
OBJECTS = 12
CHANGES = {
    "write": lambda volume, at, value, done: volume.write(at, bytes([value]) * BLOCK, done),
    "zeroes": lambda volume, at, _, done: volume.write_zeroes(at, BLOCK, True, done),
}


@pytest.mark.parametrize("late_s", slow_except([0.3, 1.0], 0.3))
@pytest.mark.parametrize("change", slow_except(CHANGES, "write"))
def test_guest_of_the_sheep_that_hears_last(change, late_s):
    """Its changes wait and are made, however soon each refusal comes."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        dog = simulation.client("dog")
        dog.gateway = 0
        vid = await dog.create_volume("disk", OBJECTS * MiB)
        sheep = simulation.nodes[2].sheep
        volume = await sheep.volumes.open("disk")

        async def ask(what, *arguments):
            def start(done):
                with sheep.batcher:
                    what(*arguments, done)

            with trio.fail_after(60):
                return await completed(start)

        for index in range(OBJECTS):
            await ask(volume.write, index * MiB, b"\xff" * 2 * BLOCK)
        simulation.cluster.delay(sheep.state.me.id, late_s)
        made = trio.Event()

        async def guest(at):
            value = 0
            while not made.is_set():
                value = value % 250 + 1
                await ask(CHANGES[change], volume, at, value)
                expected = value if change == "write" else 0
                assert bytes(await ask(volume.read, at, BLOCK)) == bytes([expected]) * BLOCK
                await trio.sleep(0.05)

        async with trio.open_nursery() as nursery:
            for index in range(OBJECTS):
                nursery.start_soon(guest, index * MiB)
            for _ in range(2):
                vid = await dog.snapshot("disk", vid, OBJECTS * MiB)
                await trio.sleep(5 * late_s)
            made.set()
        await simulation.idle()

    with reaching(Part, "failed", lambda part, result: result == Result.READONLY):
        simulate(1, scenario, latency_s=(0.0001, 0.0003))


def test_recovery_that_hears_of_a_volume_last():
    """It has fetched the inode, as if the volume had the usual three replicas, and gives it up again."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        vid = await simulation.client("dog").create_volume("disk", MiB, copies=2)
        await simulation.settled()
        inode = ShardKey(inode_oid(vid))
        (late,) = (node for node in simulation.nodes if node.number not in simulation.copies_of(inode.oid, 2))
        state = late.sheep.state
        announcement = {"state": messages.pack_state(state.vdis.get(vid)), "old": 0, "used": 1}
        state.vdis.forget(vid)
        late.sheep.recovery.membership_changed(state.ring, False)
        await simulation.until(lambda: late.open_store().exists(inode), "the surplus replica")

        await late.sheep.control.vdis.steps._apply_added(announcement, state.me.id)

        await simulation.until(lambda: not late.open_store().exists(inode), "its end")

    simulate(1, scenario)
