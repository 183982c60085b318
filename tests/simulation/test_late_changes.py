"""A guest gives up on a change and continues through another node. Wherever the change has waited, it stays dropped."""

import itertools

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.control.cluster.barrier import PATIENCE_S
from sheepdog.daemon.control.cluster.epoch_log import EpochLog
from sheepdog.daemon.data.objects.changes import Changes
from sheepdog.daemon.data.objects.discards import _Discard
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.references import References
from sheepdog.daemon.data.objects.replica import Replica
from sheepdog.daemon.data.requests.fencing import Fences
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.volume_io.block_device import DATA_PARTS_MAX
from sheepdog.daemon.data.volume_io.map_writes import MapWrites
from sheepdog.daemon.data.volume_io.object_requests import Write
from sheepdog.daemon.data.volume_io.open_volumes import GatewayVolumes
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import MAP_ENTRY_BYTES, map_offset
from sheepdog.wire.header import Response
from sheepdog.wire.results import Result

from .cases import slow_except
from .guests import BLOCK, ZEROS, Guest, MiB, make_disk
from .managing import api

OLD, NEW = b"o" * BLOCK, b"n" * BLOCK
DELAY_S = 4
LAST = 8


@pytest.fixture
def delay():
    """Makes the calls of a method take effect later, as behind a slow network. The test must make such a call."""
    unreached = set()

    def delay(monkeypatch, simulation, owner, name, seconds=DELAY_S):
        method, batcher = getattr(owner, name), simulation.nodes[2].sheep.batcher

        def delayed(*arguments, **options):
            async def later():
                await trio.sleep(seconds)
                with batcher:
                    method(*arguments, **options)

            unreached.discard(name)
            trio.lowlevel.spawn_system_task(later)

        unreached.add(name)
        monkeypatch.setattr(owner, name, delayed)

    yield delay
    assert not unreached


async def guests(simulation, objects=1):
    """The guest's next connection, which has the map lease, and its former one on node 2. All objects exist."""
    await make_disk(simulation, 3, objects)
    second = await Guest.open(simulation.nodes[0])
    for index in range(objects):
        await second.write(index * MiB + BLOCK, NEW)
    return await Guest.open(simulation.nodes[2]), second


def give_up(guest, offset, data):
    """Returns the list that gets the outcome of the write."""
    outcome = []
    with guest.sheep.batcher:
        guest.volume.write(offset, data, lambda error, _: outcome.append(error))
    guest.volume.stop_waiting()
    return outcome


async def dropped(outcome):
    await trio.sleep(5 * DELAY_S)
    return isinstance(outcome[0], SheepdogError)


@pytest.mark.parametrize("seconds", [0.5, DELAY_S])
def test_attempt_that_finds_its_object_freed(monkeypatch, delay, seconds):
    """The write is not repeated, because the guest itself may have freed the object."""

    async def scenario(simulation):
        first, second = await guests(simulation)
        delay(monkeypatch, simulation, Write, "_verify", seconds)
        outcome = give_up(first, 0, OLD)
        await trio.sleep(0.1)
        await second.zero(0, MiB)

        assert await dropped(outcome) and await second.read(0) == ZEROS

    simulate(1, scenario)


def test_last_part_of_a_large_write(monkeypatch, delay):
    """It would begin only after the first parts have ended."""

    async def scenario(simulation):
        first, second = await guests(simulation, DATA_PARTS_MAX + 1)
        delay(monkeypatch, simulation, Write, "_verify")
        outcome = give_up(first, MiB - BLOCK, bytes((DATA_PARTS_MAX - 1) * MiB + BLOCK) + OLD)
        await trio.sleep(1)
        await second.write(DATA_PARTS_MAX * MiB, NEW)

        assert await dropped(outcome) and await second.read(DATA_PARTS_MAX * MiB) == NEW

    simulate(1, scenario)


@pytest.mark.parametrize("kind", ["discard", "write"])
def test_change_that_is_read_after_a_stall(monkeypatch, kind):
    """It looks fresh, but lay in the socket while the node dropped out. The node rejoins sooner than it gets late."""

    async def scenario(simulation):
        first, second = await guests(simulation)
        simulation.isolate(2)
        await simulation.until(lambda: len(second.sheep.state.members) == 2, "the node drops out")
        await second.write(0, NEW)
        rejoined, sent = GatewayVolumes.rejoined, []

        def after_the_request(volumes):
            sent.append(give_up_discard(first, 0, MiB) if kind == "discard" else give_up(first, 0, OLD))
            rejoined(volumes)

        monkeypatch.setattr(GatewayVolumes, "rejoined", after_the_request)
        simulation.heal()
        await simulation.until(lambda: sent, "the node rejoins")

        assert await all_read(simulation, 0) == {NEW}

    simulate(1, scenario)


def test_write_behind_a_limit():
    """A change that waited for an I/O limit is late by the time since its arrival."""

    async def scenario(simulation):
        first, second = await guests(simulation)
        await api(simulation, 0).set_limits("disk", bandwidth=16 * BLOCK)
        await first.write(MiB // 2, bytes(MiB // 2))
        outcome = give_up(first, 0, OLD)
        await second.write(0, NEW)

        assert await dropped(outcome) and await second.read(0) == NEW

    simulate(1, scenario)


def test_write_behind_a_fence(monkeypatch, delay):
    """A change that waited for a fence is late by the time since its arrival."""

    async def scenario(simulation):
        first, second = await guests(simulation)
        delay(monkeypatch, simulation, Fences, "_made")
        outcome = give_up(first, 0, OLD)
        await second.write(0, NEW)

        assert await dropped(outcome) and await second.read(0) == NEW

    simulate(1, scenario)


async def owner_and_next(simulation):
    """The guest with the map lease, the node of the map's primary, and a third node. All objects but the last exist."""
    _, vid = await make_disk(simulation, 3, LAST + 1)
    nodes = sorted(simulation.nodes, key=lambda node: node.sheep.gateway.placer.placement(inode_oid(vid)).index)
    guest = await Guest.open(nodes[1])
    for index in range(LAST):
        await guest.write(index * MiB, OLD)
    return guest, nodes[0], nodes[2]


def object_of(node, guest):
    """The offset of an object that has this node as its primary."""
    placer, vid = node.sheep.gateway.placer, guest.volume.info.vid
    return next(index * MiB for index in range(LAST) if placer.placement(data_oid(vid, index)).here)


def give_up_discard(guest, offset, length):
    with guest.sheep.batcher:
        guest.volume.discard(offset, length, lambda *_: None)
    guest.volume.stop_waiting()


async def create_as_classic_client(simulation, node, vid, offset):
    client = simulation.client("classic")
    client.gateway = simulation.nodes.index(node)
    await client.create(data_oid(vid, offset // MiB), NEW)
    await client.write(inode_oid(vid), map_offset(offset // MiB), vid.to_bytes(MAP_ENTRY_BYTES, "little"))


async def all_read(simulation, offset):
    """What each node reads there after everything has ended."""
    await trio.sleep(5 * DELAY_S)
    return {await (await Guest.open(node)).read(offset) for node in simulation.nodes}


@pytest.mark.parametrize(
    "successor", slow_except(["without the lease", "with the lease", "on the same node"], "with the lease")
)
@pytest.mark.parametrize(
    ("length", "owner", "name"),
    [(MiB, References, "_write_map"), (BLOCK, _Discard, "_check_blank")],
    ids=["a whole object", "the rest of an object"],
)
def test_discard_that_frees_its_object_late(monkeypatch, delay, length, owner, name, successor):
    """The guest writes to the object that its discard has yet to free. The write stays."""

    async def scenario(simulation):
        first, _, third = await owner_and_next(simulation)
        at = object_of(third, first)
        stays = await Guest.open(first) if successor == "on the same node" else None
        if length < MiB:  # as after a map write that succeeds at its second attempt
            monkeypatch.setattr(References, "_drop_then", lambda _, drops, after: after())
        with monkeypatch.context() as patch:
            delay(patch, simulation, owner, name)
            give_up_discard(first, at, length)
            await trio.sleep(0.5)
        if successor != "without the lease":
            for node in simulation.nodes:
                first.sheep.gateway.peers.link(node.sheep.state.me.id).abort()
            await first.volume.aclose()
            await trio.sleep(0.5)
        await (stays or await Guest.open(third)).write(at, NEW)

        assert await all_read(simulation, at) == {NEW}

    simulate(1, scenario)


@pytest.mark.parametrize("successor", ["a new connection", "an open connection", "a classic client"])
def test_discard_of_a_dead_gateway(monkeypatch, successor):
    """The map write has reached the map's primary when its gateway dies. The guest's next write waits for it."""

    async def scenario(simulation):
        first, primary, third = await owner_and_next(simulation)
        at, vid = object_of(third, first), first.volume.info.vid
        if successor == "an open connection":  # it has fenced the map, but its write ends in the next epoch
            other = await Guest.open(third)
            await other.write(at, OLD)
        with monkeypatch.context() as patch:
            held = []
            patch.setattr(PeerPool, "broadcast", lambda *arguments, **_: held.append(arguments))
            give_up_discard(first, at, MiB)
            await trio.sleep(0.5)
        assert held
        await next(node for node in simulation.nodes if node.sheep is first.sheep).kill()
        async with trio.open_nursery() as nursery:
            if successor == "an open connection":
                nursery.start_soon(other.write, at, NEW)
            await simulation.until(lambda: len(third.sheep.state.ring.nodes) == 2, "the new epoch")
            nursery.start_soon(fail_later, primary, held)
            if successor == "a new connection":
                await (await Guest.open(third)).write(at, NEW)
            elif successor == "a classic client":
                await create_as_classic_client(simulation, third, vid, at)
        await trio.sleep(5 * DELAY_S)

        assert {await (await Guest.open(node)).read(at) for node in (primary, third)} == {NEW}

    async def fail_later(primary, held):
        await trio.sleep(DELAY_S)
        with primary.sheep.batcher:
            for _, links, _, messages in held:
                for _, (_, answered) in itertools.product(links, messages):
                    answered(Response(Result.NETWORK_ERROR))

    simulate(1, scenario)


def test_classic_client_waits_for_a_resync_that_succeeds(monkeypatch):
    """Its gateway gets the map lease, and the first resync of the map runs out of retries."""

    async def scenario(simulation):
        first, _, third = await owner_and_next(simulation)
        resync, events = Gateway.submit_resync, []

        def fail_once(gateway, oid, done):
            events.append("resync")
            resync(gateway, oid, lambda result: done(result if len(events) > 1 else Result.EIO))

        monkeypatch.setattr(Gateway, "submit_resync", fail_once)
        await create_as_classic_client(simulation, third, first.volume.info.vid, LAST * MiB)

        assert events == ["resync", "resync"] and await first.read(LAST * MiB) == NEW

    simulate(1, scenario)


def test_writes_without_the_lease_share_a_fence(monkeypatch):
    """The first writes of a connection need one fence of the map, however many are in flight."""

    async def scenario(simulation):
        _, _, third = await owner_and_next(simulation)
        other, resync, fences = await Guest.open(third), Primary.resync, []
        monkeypatch.setattr(Primary, "resync", lambda *args, **options: fences.append(resync(*args, **options)))
        async with trio.open_nursery() as nursery:
            for index in range(LAST):
                nursery.start_soon(other.write, index * MiB, NEW)

        assert len(fences) == 1

    simulate(1, scenario)


def test_creation_that_outlives_its_connection(monkeypatch):
    """Another guest gets the map lease and creates the same object. The late creation does not replace it."""

    async def scenario(simulation):
        first, _, third = await owner_and_next(simulation)
        at, other = object_of(third, first), await Guest.open(third)
        await other.write(at, OLD)
        await first.trim(at, MiB)
        await other.volume.refresh()
        me = first.sheep.state.me.id
        connection = next(one for one, node in third.sheep.fences.incoming.items() if node == me)
        with monkeypatch.context() as patch:
            held = []
            patch.setattr(Changes, "apply", lambda *arguments: held.append(arguments))
            give_up(first, at + MiB // 2, bytes(MiB // 2))  # a small creation would bypass the primary
            await trio.sleep(0.5)
        simulation.network.cut(me.host, third.host)
        first.sheep.gateway.peers.link(third.sheep.state.me.id).abort()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other.write, at + BLOCK, NEW)
            await trio.sleep(1)
            assert held and connection.open
            with third.sheep.batcher:
                for arguments in held:
                    Changes.apply(*arguments)
            await trio.sleep(0.1)
            simulation.heal()

        assert await all_read(simulation, at + BLOCK) == {NEW}

    simulate(1, scenario)


def test_discard_in_the_network():
    """The map write of the discard reaches the map's primary only after the guest's next write."""

    async def scenario(simulation):
        first, primary, third = await owner_and_next(simulation)
        at = object_of(third, first)
        simulation.network.cut(first.sheep.state.me.id.host, primary.host)
        give_up_discard(first, at, MiB)
        await trio.sleep(0.1)
        simulation.network.timers.after(1.5, simulation.heal)
        await (await Guest.open(third)).write(at, NEW)

        assert await all_read(simulation, at) == {NEW}

    simulate(1, scenario)


@pytest.mark.parametrize("ahead", ["its own", "another guest's"])
def test_discard_behind_a_map_write(monkeypatch, delay, ahead):
    """It waits at its gateway until a slow map write has ended, and is late by then."""

    async def scenario(simulation):
        first, _, third = await owner_and_next(simulation)
        other = first if ahead == "its own" else await Guest.open(first)
        with monkeypatch.context() as patch:
            delay(patch, simulation, MapWrites, "_written")
            with other.sheep.batcher:
                other.volume.write(LAST * MiB, OLD, lambda *_: None)
            await trio.sleep(0.5)
            give_up_discard(first, 0, MiB)
        await (await Guest.open(third)).write(0, NEW)

        assert await all_read(simulation, 0) == {NEW}

    simulate(1, scenario)


def test_discard_that_could_share_a_map_write(monkeypatch, delay):
    """The map write fails, and is repeated for another guest of the same node, but without the discard."""

    async def scenario(simulation):
        first, _, third = await owner_and_next(simulation)
        other = await Guest.open(first)
        with monkeypatch.context() as patch:
            delay(patch, simulation, MapWrites, "_written", 0.5)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(other.write, LAST * MiB, OLD)
                await trio.sleep(0.2)
                patch.undo()
                patch.setattr(References, "_write_map", lambda *arguments: arguments[-1](Result.NETWORK_ERROR))
                give_up_discard(first, 0, MiB)
                nursery.start_soon(other.trim, MiB, MiB)
                await trio.sleep(1)
                await (await Guest.open(third)).write(0, NEW)
                patch.undo()

        assert await all_read(simulation, 0) == {NEW}

    simulate(1, scenario)


def test_map_write_that_outlives_its_connection(monkeypatch):
    """It reaches the map while a snapshot is made. The volume keeps its objects when the snapshots are deleted."""

    async def scenario(simulation):
        dog, _ = await make_disk(simulation, 3, 2)
        manager, sheep = api(simulation, 0), [node.sheep for node in simulation.nodes]
        guest = await Guest.open(simulation.nodes[0])
        await guest.write(0, OLD)
        await guest.write(MiB, NEW)
        await guest.volume.aclose()
        await manager.take_snapshot("disk", "first")
        inode = inode_oid(vid := await dog.find_volume("disk"))
        primary = next(one for one in sheep if one.gateway.placer.placement(inode).here)
        guest = await Guest.open(next(node for node in simulation.nodes if node.sheep is not primary))
        held = []

        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as patch:
                patch.setattr(References, "_write_map", lambda *arguments: held.append(arguments))
                nursery.start_soon(guest.trim, 0, MiB)
                await simulation.until(lambda: held, "the map write")
            nursery.start_soon(dog.snapshot, "disk", vid, 2 * MiB)
            await simulation.until(lambda: guest.sheep.state.vdis.half_done, "the snapshot to begin")
            guest.sheep.gateway.peers.link(primary.state.me.id).abort()
            await trio.sleep(2)
            with primary.batcher:
                References._write_map(*held[0])
        for number in (1, 2):
            await manager.wait(await manager.delete_snapshot(("disk", number)))

        assert await guest.read(MiB) == NEW

    simulate(1, scenario)


@pytest.mark.parametrize("number", [0, 2], ids=["another node", "the same node"])
def test_write_that_outlasts_a_snapshot(monkeypatch, delay, number):
    """The snapshot fails, because the write could still change it. The volume stays writable, and keeps the write."""

    async def scenario(simulation):
        first, second = await guests(simulation, 8)
        manager, vid = api(simulation, number), await simulation.client("dog").find_volume("disk")
        at = next(index * MiB for index in range(8) if first.sheep.gateway.placer.placement(data_oid(vid, index)).here)
        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as patch:
                delay(patch, simulation, Changes, "apply", PATIENCE_S + 30)
                nursery.start_soon(first.write, at, OLD)
                await trio.sleep(1)
            with pytest.raises(SheepdogError, match=f"{simulation.nodes[2].address} has not finished"):
                await manager.take_snapshot("disk", "early")
            await second.write(at + BLOCK, OLD)
        await manager.take_snapshot("disk", "early")

        assert await second.read(at) == await second.read(at + BLOCK) == OLD

    simulate(1, scenario)


def test_member_that_leaves_during_a_drain(monkeypatch):
    """It has not confirmed the end of its writes, which the nodes accept until they have begun the next epoch."""
    write = EpochLog.write

    async def slow(*arguments):
        await trio.sleep(DELAY_S)
        await write(*arguments)

    async def scenario(simulation):
        await guests(simulation)
        sheep, vid = simulation.nodes[0].sheep, await simulation.client("dog").find_volume("disk")
        epoch = sheep.state.epoch
        monkeypatch.setattr(EpochLog, "write", slow)
        await simulation.kill(2)

        await sheep.control.barrier.confirm(drain_vid=vid)

        assert sheep.state.epoch > epoch

    simulate(1, scenario)


@pytest.mark.parametrize("late", [0, 1])
def test_write_in_the_queue_of_a_slow_disk(monkeypatch, late):
    """Only one node has got it when its primary dies. That node is the next primary in one of the two cases."""
    write = Replica.write

    async def scenario(simulation):
        guest, _ = await guests(simulation, 8)
        vid, placer = await simulation.client("dog").find_volume("disk"), guest.sheep.gateway.placer
        index = next(index for index in range(8) if placer.placement(data_oid(vid, index)).here)
        oid, slow, ends = data_oid(vid, index), simulation.nodes[late].sheep, []
        await guest.write(index * MiB, OLD)
        slow.gateway.shards.occupy(ShardKey(oid), ends.append, lambda *_: None)
        with monkeypatch.context() as patch:
            patch.setattr(Replica, "write", lambda it, *a, **k: it._state is slow.state and write(it, *a, **k))
            give_up(guest, index * MiB, NEW)
            await trio.sleep(0.5)
            await simulation.kill(2)
        await simulation.until(lambda: len(slow.state.members) == 2, "the next epoch")
        await trio.sleep(2)
        ends[0](0, None)
        await trio.sleep(DELAY_S)
        await simulation.settled()

        simulation.check_copies(oid, 3)

    simulate(1, scenario)
