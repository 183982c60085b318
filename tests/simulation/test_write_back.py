"""Write-back volumes: flushed data survives power loss, replicas converge, and a flush reports what was lost."""

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.contracts.services import completed
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid
from sheepdog.model.settings import CACHE, REMOVED, WRITE_BACK, Change
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.payloads import VdiRequest, pack_names
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from .guests import BLOCK, Guest, MiB
from .outages import survive_ends
from .test_faults import broken_connections, seeds
from .test_open_volumes import isolated
from .test_stopping import terminated

OBJECTS = 6


def block(value):
    return bytes([value]) * BLOCK


class Disk:
    """A write-back volume whose objects exist. The last two sheep store nothing, so that guests outlive any replica."""

    async def build(self, simulation, hosts=3, copies=3, policy=0):
        self.simulation, self.copies = simulation, copies
        await simulation.start(hosts)
        await simulation.start(2, gateways=True)
        await simulation.format(copies=copies, shift=20, policy=policy)
        self.dog = simulation.client("dog")
        self.dog.gateway = hosts
        self.vid = await self.dog.create_volume("disk", OBJECTS * MiB)
        await self.set_mode(WRITE_BACK)
        self.guest, self.other = [await Guest.open(node) for node in simulation.nodes[-2:]]
        for _ in range(3):  # these create the objects, get a view, and record the intents
            await self.write(0)
            await trio.sleep(1)
        await self.guest.flush()
        return self

    async def set_mode(self, mode):
        await self.simulation.nodes[-1].sheep.control.settings.change([Change(CACHE, b"disk", mode)])

    async def write(self, value):
        async with trio.open_nursery() as nursery:
            for index in range(OBJECTS):
                nursery.start_soon(self.guest.write, index * MiB, block(value))

    def replicas(self, index):
        return list(self.simulation.copies_of(data_oid(self.vid, index), self.copies))

    async def cut_power(self, *numbers):
        """The hosts lose everything that was not flushed, at the same moment."""

        async def cut(node):
            node.medium.lose_power()
            await node.kill(power=True)

        async with trio.open_nursery() as nursery:
            for number in numbers:
                nursery.start_soon(cut, self.simulation.nodes[number])

    async def give_up(self, numbers):
        names = [self.simulation.nodes[number].node.id.text.encode() for number in numbers]
        await self.guest.sheep.control.settings.change([Change(REMOVED, name, "removed") for name in names])

    async def restart(self):
        for node in self.simulation.nodes:
            if not node.running:
                await self.simulation.restart(node.number)
        await self.simulation.settled()

    async def after_outage(self, *, by_chance=False):
        """The first byte of each object after all hosts have lost power. Its replicas must agree."""
        running = [node.number for node in self.simulation.running()]
        if by_chance:
            async with trio.open_nursery() as nursery:
                for number in running:
                    nursery.start_soon(lambda number=number: self.simulation.kill(number, power=True))
        else:
            await self.cut_power(*running)
        await self.restart()
        return [self.simulation.check_copies(data_oid(self.vid, index), self.copies)[0] for index in range(OBJECTS)]


def run(scenario, seed=1, **how):
    async def with_disk(simulation):
        await scenario(await Disk().build(simulation, **how))

    simulate(seed, with_disk, nosync=False, redundancies=[sheepdog_redundancy()])


@pytest.mark.slow
@pytest.mark.parametrize(("flusher", "found"), [(None, 0), ("guest", 1), ("other", 1)])
def test_flush(flusher, found):
    """Writes are cached until a flush, through whichever sheep."""

    async def scenario(disk):
        await disk.write(1)
        if flusher:
            await getattr(disk, flusher).flush()

        assert await disk.after_outage() == [found] * OBJECTS

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
def test_replicas_converge(seed):
    """Each replica keeps or loses unflushed writes by chance, long after the ordinary marks of the objects expired."""

    async def scenario(disk):
        await trio.sleep(20)
        for node in disk.simulation.nodes:
            node.notes.flush()
        await disk.write(1)

        assert set(await disk.after_outage(by_chance=True)) <= {0, 1}

    run(scenario, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
def test_replicas_converge_when_the_cluster_went_on(seed):
    """Both replicas of an object lose power, and return to a running cluster with different data."""

    async def scenario(disk):
        await disk.write(1)
        first, second = disk.replicas(0)
        disk.simulation.nodes[first].open_store().sync([ShardKey(data_oid(disk.vid, 0), REPLICA)])
        await disk.cut_power(first, second)
        await trio.sleep(5)
        await disk.restart()

        for index in range(OBJECTS):
            assert disk.simulation.check_copies(data_oid(disk.vid, index), 2)[0] in (0, 1)

    run(scenario, seed, hosts=3, copies=2)


@pytest.mark.slow
@pytest.mark.parametrize("away_s", [0, 10])
@pytest.mark.parametrize("lost", [(0,), (1, 2)])
def test_replica_loses_power_before_the_flush(lost, away_s):
    """The other replicas have the writes, so the flush succeeds, and covers the returned replica too."""

    async def scenario(disk):
        await disk.write(1)
        await disk.cut_power(*lost)
        await trio.sleep(away_s)
        await disk.restart()
        await disk.guest.flush()

        assert await disk.after_outage() == [1] * OBJECTS

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("back", [False, True])
def test_all_replicas_lose_power(back):
    """The next flush fails, once, when the replicas have returned or are given up."""

    async def scenario(disk):
        await disk.write(1)
        await disk.cut_power(*(lost := disk.replicas(0)))
        await trio.sleep(5)
        await (disk.restart() if back else disk.give_up(lost))

        with pytest.raises(SheepdogError) as failure:
            await disk.guest.flush()
        assert failure.value.result == Result.EIO
        await disk.guest.flush()

    run(scenario, copies=2)


@pytest.mark.slow
@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("crash", [False, True])
def test_a_flush_waits_for_all_replicas(monkeypatch, copies, crash):
    """Only their return shows whether they have stopped cleanly. Health names them, and other clients do not wait."""
    survive_ends(monkeypatch)

    async def scenario(disk):
        sheep, outcomes = disk.guest.sheep, []
        volume = await sheep._guest_volumes(lambda: True).open("disk")
        sheep.gateway.flushes.tick = lambda now: None  # it would confirm the writes before the stop
        await disk.write(1)
        away = [disk.simulation.nodes[number] for number in disk.replicas(0)]
        if crash:
            await disk.cut_power(*disk.replicas(0))
        for node in () if crash else away:
            terminated(node.sheep, monkeypatch)
        await trio.sleep(5)
        for node in () if crash else away:
            await node.kill(power=True)
        volume.flush(lambda error, _: outcomes.append(error and error.result))
        await trio.sleep(400)
        with pytest.raises(SheepdogError) as failure:
            await disk.guest.flush()
        assert not outcomes and failure.value.result == Result.HALT
        assert {one.node for one in sheep.waits.by_volume()["disk"]} == {node.node.id.text for node in away}

        await disk.restart()
        await trio.sleep(5)

        assert outcomes == [Result.EIO if crash else None]
        assert crash or await disk.after_outage() == [1] * OBJECTS

    run(scenario, copies=copies)


@pytest.mark.slow
@pytest.mark.parametrize("leave", ["abandon", "stop_waiting"])
def test_a_loss_outlasts_a_flush_whose_client_has_gone(leave):
    """The client reconnects and repeats the flush, which fails too."""

    async def scenario(disk):
        volume, again = disk.guest.volume, await Guest.open(disk.simulation.nodes[-2])
        await disk.write(1)
        await disk.cut_power(*(lost := disk.replicas(0)))
        await disk.give_up(lost)

        with pytest.raises(SheepdogError):
            await completed(lambda done: (volume.flush(done), getattr(volume, leave)()))
        with pytest.raises(SheepdogError):
            await again.flush()
        await again.flush()

    run(scenario, copies=2)


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
def test_cluster_stops(crash):
    """After a stop, a replica that lost power may win the resync, so the flush fails. A stop alone does no harm."""

    async def scenario(disk):
        simulation = disk.simulation
        await disk.write(1)
        for node in simulation.nodes:
            simulation.cluster.partition(node.node.id)
        if crash:
            await disk.cut_power(0)
        await trio.sleep(60)
        simulation.heal()
        await disk.restart()

        if crash:
            with pytest.raises(SheepdogError):
                await disk.guest.flush()
        await disk.guest.flush()
        assert crash or await disk.after_outage() == [1] * OBJECTS

    run(scenario)


@pytest.mark.slow
def test_objects_move_before_the_flush():
    """Writes survive an epoch change that gives their objects to new nodes."""

    async def scenario(disk):
        await disk.write(1)
        await disk.simulation.start(3)
        await disk.other.flush()

        assert await disk.after_outage() == [1] * OBJECTS

    run(scenario, hosts=2, copies=1)


@pytest.mark.slow
def test_only_a_stale_copy_has_the_write():
    """One replica loses power and the other loses the object. The flush has the object recovered before it succeeds."""

    async def scenario(disk):
        simulation = disk.simulation
        await disk.dog.succeed(Request(Op.DISABLE_RECOVER))
        disk.guest.sheep.gateway.flushes.tick = lambda now: None  # it would confirm the writes before they move
        await disk.write(1)
        await disk.cut_power(0)
        await simulation.start(4)
        moved = [index for index in range(OBJECTS) if 1 not in disk.replicas(index)]
        await disk.guest.flush()

        assert moved
        for index in moved:
            assert simulation.check_copies(data_oid(disk.vid, index), 2)[0] == 1

    run(scenario, hosts=2, copies=2)


@pytest.mark.slow
def test_snapshot_flushes():
    """A snapshot does not change when the power goes."""

    async def scenario(disk):
        await disk.write(1)
        began = trio.current_time()
        await disk.dog.snapshot("disk", disk.vid, OBJECTS * MiB)
        assert trio.current_time() - began < 0.5, "the nodes must not have flushed by themselves yet"

        assert await disk.after_outage() == [1] * OBJECTS

    run(scenario)


@pytest.mark.slow
def test_snapshot_whose_flush_fails():
    """No snapshot is made while a replica node cannot flush. The volume stays writable, and a later snapshot works."""

    async def scenario(disk):
        await disk.write(1)
        cache = disk.simulation.nodes[0].sheep.gateway.primary.cache
        cache.flush = lambda done: done(Result.NO_SPACE, None)
        variant = VdiRequest(OBJECTS * MiB, disk.vid, snapid=1).pack()
        response = await disk.dog.attempt(Request(Op.NEW_VDI, variant=variant, body=pack_names(b"disk")))
        assert (response.result, await disk.dog.find_volume("disk")) == (Result.NO_SPACE, disk.vid)
        del cache.flush
        await disk.write(2)
        await disk.dog.snapshot("disk", disk.vid, OBJECTS * MiB)

        assert await disk.after_outage() == [2] * OBJECTS

    run(scenario)


def test_switch_to_write_through():
    """A flush still covers the writes from before the switch, and later writes need none."""

    async def scenario(disk):
        await disk.write(1)
        await disk.set_mode(None)
        await disk.other.flush()
        await disk.guest.write(0, block(2))

        assert await disk.after_outage() == [2] + [1] * (OBJECTS - 1)

    run(scenario)


@pytest.mark.slow
def test_erasure_coded_writes_stay_durable():
    """The setting has no effect on an erasure-coded volume."""

    async def scenario(disk):
        await disk.write(1)
        await disk.cut_power(*range(5))
        await disk.restart()

        assert await disk.dog.read(data_oid(disk.vid, 0), 0, BLOCK) == block(1)

    run(scenario, policy=0x11)


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "flush", "found"), [(Flag.CACHE, False, 0), (Flag.CACHE, True, 1), (0, False, 1)])
def test_classic_protocol(flags, flush, found):
    """Only writes with the flag CACHE are cached, and FLUSH_VDI makes them durable."""

    async def scenario(disk):
        oid = data_oid(disk.vid, 0)
        await disk.dog.succeed(Request(Op.WRITE_OBJ, oid=oid, body=block(1), flags=flags))
        if flush:
            await disk.dog.succeed(Request(Op.FLUSH_VDI, oid=oid))

        assert (await disk.after_outage())[0] == found

    run(scenario)


async def power_cycled(simulation, rng):
    node = rng.choice(simulation.nodes[:-2])
    await node.kill(power=True)
    await trio.sleep(rng.uniform(0, 8))
    await simulation.restart(node.number)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize(("hosts", "copies"), [(3, 3), (4, 2)])
def test_faults(seed, hosts, copies):
    """Single faults cause no error and no stale read. At the end all hosts lose power, and flushed writes are there."""

    async def scenario(disk):
        simulation = disk.simulation
        rng = simulation.fork_random()
        sent, flushed = [0] * OBJECTS, [0] * OBJECTS
        going = True

        async def work(index):
            while going and sent[index] < 255:
                sent[index] += 1
                writer, reader, flusher = (rng.choice((disk.guest, disk.other)) for _ in range(3))
                await writer.write(index * MiB, block(sent[index]))
                await trio.sleep(rng.uniform(0, 0.6))
                assert await reader.read(index * MiB) == block(sent[index])
                if rng.random() < 0.2:
                    await flusher.flush()
                    flushed[index] = sent[index]

        async with trio.open_nursery() as nursery:
            for index in range(OBJECTS):
                nursery.start_soon(work, index)
            for fault in rng.sample((power_cycled, power_cycled, isolated, broken_connections), 4):
                await trio.sleep(rng.uniform(0.2, 2))
                await fault(simulation, rng)
                await simulation.settled()
            going = False

        found = await disk.after_outage(by_chance=True)
        assert all(low <= value <= high for low, value, high in zip(flushed, found, sent, strict=True))

    run(scenario, seed, hosts=hosts, copies=copies)
