"""Guests of open volumes get no error and no stale data from a fault of the cluster."""

import logging
from contextlib import nullcontext

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import seeds, slow_except
from .guests import BLOCK, ZEROS, Guest, MiB, SharedDisk, make_disk
from .managing import api
from .test_faults import broken_connections

OBJECTS = 3
CLUSTERS = {"3 copies": (3, 0), "2:1": (3, 0x11), "5 hosts": (5, 0)}


async def restarted(simulation, rng):
    """The last host has no guest."""
    node = simulation.nodes[-1]
    await node.kill(power=not simulation.nosync)
    await trio.sleep(rng.uniform(0, 8))
    await simulation.restart(node.number)


async def isolated(simulation, rng):
    simulation.isolate(rng.choice(simulation.nodes).number)
    await trio.sleep(rng.choice((0.5, 3, 8)))
    simulation.heal()


async def data_path_cut(simulation, rng):
    one, *others = rng.sample(simulation.nodes, rng.choice((2, len(simulation.nodes))))
    simulation.trace(f"cut {one.number} from {[other.number for other in others]}")
    simulation.network.isolate(one.host, [other.host for other in others])
    await trio.sleep(rng.choice((1, 4, 9)))
    simulation.heal()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_shared_volume_under_faults(cluster, seed):
    """Writes, zeroes, trims and snapshots through several sheep: every request succeeds, and every read is current."""
    hosts, policy = CLUSTERS[cluster]

    async def scenario(simulation):
        dog, vid = await make_disk(simulation, hosts, OBJECTS, policy=policy)
        rng = simulation.fork_random()
        disk = SharedDisk([await Guest.open(node) for node in simulation.nodes[:-1][:3]], OBJECTS, rng)

        async def snapshots(vid):
            while disk.going:
                await trio.sleep(rng.uniform(1, 6))
                vid = await dog.snapshot("disk", vid, OBJECTS * MiB)

        async with trio.open_nursery() as nursery:
            disk.run(nursery)
            nursery.start_soon(snapshots, vid)
            for fault in rng.sample((restarted, isolated, data_path_cut, broken_connections), 4):
                await trio.sleep(rng.uniform(0.2, 2))
                await fault(simulation, rng)
                await simulation.settled()
            disk.going = False
        await simulation.idle()
        assert disk.reads > 50

    simulate(seed, scenario, redundancies=[sheepdog_redundancy()])


def test_object_that_outlives_its_entry():
    """A fault can keep a freed object from being removed. A gateway that knew it as the volume's own reads zeros."""

    async def scenario(simulation):
        _, vid = await make_disk(simulation, 3, 1)
        clearer, reader = [await Guest.open(node) for node in simulation.nodes[:2]]
        await clearer.write(0, b"x" * BLOCK)
        assert await reader.read(0) == b"x" * BLOCK

        await clearer.zero(0, MiB)
        await clearer.sheep.objects.create(data_oid(vid, 0), 0, b"x" * BLOCK)

        assert await reader.read(0) == ZEROS

    simulate(1, scenario)


@pytest.mark.slow
def test_read_that_waited_for_its_sheep_to_return():
    """While its sheep was cut off, a snapshot was taken and the block overwritten. The read sees the new data."""

    async def scenario(simulation):
        dog, vid = await make_disk(simulation, 3, 1)
        away = await Guest.open(simulation.nodes[2])
        await away.write(0, b"o" * BLOCK)
        simulation.isolate(2)
        await simulation.until(lambda: len(simulation.nodes[0].sheep.state.members) == 2, "the others to go on")
        await dog.snapshot("disk", vid, MiB)
        await (await Guest.open(simulation.nodes[0])).write(0, b"n" * BLOCK)

        async def heal():
            await trio.sleep(1)
            simulation.heal()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(heal)
            assert await away.read(0) == b"n" * BLOCK

    simulate(1, scenario)


def test_new_snapshot_is_not_in_use():
    """The guest's volume may not have read its new inode yet, and must not count as a user of the old one."""

    async def scenario(simulation):
        await make_disk(simulation, 3, 1)
        guest = await Guest.open(simulation.nodes[0])
        async with guest.volume.shared.device.reloads._lock:
            await api(simulation, 1).delete_snapshot(await api(simulation, 1).take_snapshot("disk", "short"))
        await guest.write(0, b"n" * BLOCK)

    simulate(1, scenario)


async def drop_snapshots(one, count, kept=0):
    snapshots = [await one.take_snapshot("disk", f"s{number}") for number in range(count)]
    for snapshot in snapshots[: count - kept]:
        await one.wait(await one.delete_snapshot(snapshot))


async def roll_back(one):
    await drop_snapshots(one, 1)
    await one.roll_back(*await one.list_snapshots("disk"))


async def replace_by_clone(one):
    snapshot = await one.take_snapshot("disk", "last")
    await one.clone_snapshot(snapshot, "twin")
    await one.delete_volume("disk")
    await one.delete_snapshot(snapshot)


MISSED = {
    "a snapshot that is deleted": (lambda one: drop_snapshots(one, 1), True),
    "three that are deleted": (lambda one: drop_snapshots(one, 3), True),
    "three of which the last stays": (lambda one: drop_snapshots(one, 3, kept=1), True),
    "a rollback": (roll_back, False),
    "a deletion that leaves a clone": (replace_by_clone, False),
}


@pytest.mark.parametrize("setup", slow_except(["init", "classic"], "init"))
@pytest.mark.parametrize("what", MISSED)
def test_what_a_node_has_missed(what, setup):
    """The guest keeps its volume after any snapshots, such as a backup takes and deletes. It never gets another."""
    change, continues = MISSED[what]

    async def scenario(simulation):
        await make_disk(simulation, 3, 1)
        one = api(simulation, 1)
        await one.take_snapshot("disk", "first")
        guest = await Guest.open(simulation.nodes[0])
        await guest.write(0, b"o" * BLOCK)
        simulation.isolate(0)
        await trio.sleep(30)
        await change(one)
        simulation.heal()
        await trio.sleep(30)

        with nullcontext() if continues else pytest.raises(SheepdogError, match="was deleted"):
            await guest.write(BLOCK, b"n" * BLOCK)
            assert [await guest.read(0), await guest.read(BLOCK)] == [b"o" * BLOCK, b"n" * BLOCK]

    simulate(1, scenario, setup=setup)


def test_missed_snapshot_is_deleted_during_the_reload(monkeypatch):
    """The node is a member again, and its guest's volume still has the vid of that snapshot. The guest keeps it."""

    async def scenario(simulation):
        await make_disk(simulation, 3, 1)
        guest, one, deleted = await Guest.open(simulation.nodes[0]), api(simulation, 1), trio.Event()
        control = guest.volume.shared.device.control
        present = control.present

        async def present_later(vid):
            await deleted.wait()
            return await present(vid)

        await guest.write(0, b"o" * BLOCK)
        simulation.isolate(0)
        await trio.sleep(30)
        snapshot = await one.take_snapshot("disk", "brief")
        monkeypatch.setattr(control, "present", present_later)
        simulation.heal()
        await trio.sleep(30)
        await one.wait(await one.delete_snapshot(snapshot, force=True))
        deleted.set()

        await guest.write(BLOCK, b"n" * BLOCK)
        assert [await guest.read(0), await guest.read(BLOCK)] == [b"o" * BLOCK, b"n" * BLOCK]

    simulate(1, scenario)


@pytest.mark.slow
def test_change_of_a_client_that_gave_up():
    """It waited for the block map while its sheep was cut off, and its client moved to another. It is not applied."""

    async def scenario(simulation):
        await make_disk(simulation, 3, 1)
        second, first = [await Guest.open(simulation.nodes[number]) for number in (0, 2)]
        simulation.isolate(2)
        await simulation.until(lambda: len(second.sheep.state.members) == 2, "the others to go on")
        outcome = []
        first.volume.write(0, b"o" * BLOCK, lambda error, _: outcome.append(error))
        first.volume.stop_waiting()
        await second.write(0, b"n" * BLOCK)
        await trio.sleep(3)
        simulation.heal()
        await simulation.settled()

        assert isinstance(outcome[0], SheepdogError)
        assert await second.read(0) == b"n" * BLOCK

    simulate(1, scenario)


@pytest.mark.slow
def test_long_outage():
    """Time without a cluster does not count against a request, whether it waits for an object or for the block map."""

    async def scenario(simulation):
        await make_disk(simulation, 3, 2)
        first, guest = [await Guest.open(simulation.nodes[number]) for number in (0, 2)]
        await first.write(0, b"x" * BLOCK)
        await guest.read(0)
        simulation.isolate(2)
        outcomes = []
        for offset in (0, MiB):
            guest.volume.write(offset, b"y" * BLOCK, lambda error, _: outcomes.append(error))
        await trio.sleep(400)
        simulation.heal()
        await simulation.until(lambda: len(outcomes) == 2, "the writes")

        assert outcomes == [None, None]

    simulate(1, scenario)


def test_errors_are_logged_with_their_cause(caplog):
    """For a guest of an open volume and for a classic client. Repeats do not flood the log."""
    caplog.set_level(logging.INFO, "sheepdog.daemon.data.requests.failures")

    async def scenario(simulation):
        dog, vid = await make_disk(simulation, 3, 1)
        guest = await Guest.open(simulation.nodes[0])
        await guest.write(0, b"x" * BLOCK)
        await guest.sheep.objects.remove(data_oid(vid, 0))
        for _ in range(2):
            with pytest.raises(SheepdogError):
                await guest.read(BLOCK)
        with pytest.raises(AssertionError):
            await dog.read(data_oid(vid, 0), 0, BLOCK)
        return vid

    vid = simulate(1, scenario)

    assert caplog.text.count("volume disk: read at byte 4096 failed: No object found") == 1
    assert f"oid={data_oid(vid, 0):016x} failed: No object found" in caplog.text


@pytest.mark.parametrize("call", ["read", "write", "create", "remove", "add"])
def test_a_shielded_call_ends_with_its_sheep(call):
    """The HTTP front end shields its commits from cancellation, and the sheep cannot exit before they end."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3)
        hypervolumes = simulation.nodes[0].sheep.hypervolumes
        await hypervolumes.create("table")
        table = await hypervolumes.open("table")
        await table.create(0, b"old")

        async def commit(held):
            with trio.fail_after(60, shield=True):
                for _ in range(2):  # the call that waits, and one after the stop
                    with pytest.raises(SheepdogError, match="stopping") as raised:
                        await {
                            "read": lambda: table.read(0, 0, 3),
                            "write": lambda: table.write(0, 0, b"new"),
                            "create": lambda: table.create(1, b"new"),
                            "remove": lambda: table.remove([0]),
                            "add": lambda: held.add([1]),
                        }[call]()
                    assert not raised.value.retryable
                    if call == "add":
                        break  # the map is no longer held

        async with table.hold() as held, trio.open_nursery() as nursery:
            simulation.isolate(0)
            if call == "read":
                await simulation.until(lambda: not simulation.nodes[0].sheep.state.serving, "the session to end")
            nursery.start_soon(commit, held)
            await trio.sleep(1)
            await simulation.kill(0)

    simulate(1, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("length", [BLOCK, MiB], ids=["block", "object"])
def test_zeros_through_a_sheep_that_is_cut_off(length):
    """Its map still shows a hole where the guest has written through another sheep. It writes the zeros anyway."""

    async def scenario(simulation):
        await make_disk(simulation, 3, 1)
        away = await Guest.open(simulation.nodes[2])
        simulation.isolate(2)
        await simulation.until(lambda: len(simulation.nodes[0].sheep.state.members) == 2, "the others to go on")
        other = await Guest.open(simulation.nodes[0])
        await other.write(0, b"o" * BLOCK)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(away.zero, 0, length)
            await trio.sleep(1)
            simulation.heal()

        assert await other.read(0) == ZEROS

    simulate(1, scenario)
