"""A cluster under faults keeps what it acknowledged, and its copies equal. Every failure names its seed.

SHEEPDOG_SEEDS chooses the seeds: "7" or "100-200"; SHEEPDOG_RATE the requests per second of each guest's request
streams. A seed that finds a bug becomes a test in ``test_rare_branches``.
"""

import os

import pytest
import trio
from tests.support.simulation import virtual_time
from tests.support.simulation.cluster import SimulationFailed, simulate
from tests.support.simulation.workload import Workload

from sheepdog.daemon.data.objects import leases, volume_leases
from sheepdog.daemon.data.objects.batch_decoder import BatchDecoder
from sheepdog.daemon.data.objects.fanout import FanOut
from sheepdog.daemon.data.requests.peers import SUCCEEDED, PeerPool
from sheepdog.daemon.repair.recovery.run import lister

from .cases import seeds, slow_except
from .reaching import reaching, until

COPIES = 3
RATE = float(os.environ.get("SHEEPDOG_RATE", "8"))


async def under_faults(simulation, faults, *, nodes=4, rounds=3, rate=RATE):
    """Guests work while ``faults`` strikes ``rounds`` times; afterwards everything is whole."""
    await simulation.start(nodes)
    await simulation.format(copies=COPIES, shift=20)
    workload = Workload(simulation, rate=rate)
    await workload.prepare(COPIES)
    rng = simulation.fork_random()
    async with trio.open_nursery() as nursery:
        await workload.run(nursery)
        for _ in range(rounds):
            await trio.sleep(rng.uniform(0.2, 3))
            await faults(simulation, rng)
        await trio.sleep(1)
        workload.finish()
    await judge(simulation, workload)
    return workload


async def judge(simulation, workload):
    """Everything is whole, and nothing is left over."""
    await simulation.settled()
    workload.check_disks()
    await workload.check_reads()
    await simulation.idle()


async def calm(simulation, rng):
    """Nothing happens."""


async def broken_connections(simulation, rng):
    """Connections between sheep and to guests break, now and then all of one node."""
    node = rng.choice(simulation.nodes)
    other = rng.choice([*simulation.nodes, None])
    simulation.trace(f"break {node.number} {other and other.number}")
    simulation.network.break_connections(node.host, other and other.host)


async def killed(simulation, rng):
    """One sheep is killed and comes back, soon or after the others have recovered."""
    node = rng.choice(simulation.nodes)
    await node.kill()
    if rng.random() < 0.5:
        await simulation.settled()
    else:
        await trio.sleep(rng.uniform(0, 2))
    await simulation.restart(node.number)
    await simulation.settled()


async def isolated(simulation, rng):
    """One sheep is cut off from all others, for a moment or until it was reported dead."""
    node = rng.choice(simulation.nodes)
    simulation.isolate(node.number)
    await trio.sleep(rng.choice((0.1, 1.0, simulation.cluster.session_s + 3)))
    simulation.heal()
    await simulation.settled()


async def parted(simulation, rng):
    """Two sheep do not reach each other for a while, though both are members."""
    one, other = rng.sample(simulation.nodes, 2)
    simulation.trace(f"part {one.number} {other.number}")
    simulation.network.cut(one.host, other.host)
    await trio.sleep(rng.choice((0.1, 1.0, 6.0)))
    simulation.heal()


async def mixed(simulation, rng):
    """Any of them."""
    await rng.choice((broken_connections, killed, isolated, parted))(simulation, rng)


FAULTS = (calm, broken_connections, killed, isolated, parted, mixed)


@pytest.mark.parametrize("seed", slow_except(seeds(), 1))
@pytest.mark.parametrize("faults", slow_except(FAULTS, mixed), ids=lambda faults: faults.__name__)
def test_acknowledged_writes_survive(faults, seed):
    """Reads return what was acknowledged, and the copies are equal when the cluster has recovered."""
    workload = simulate(seed, lambda simulation: under_faults(simulation, faults))

    assert workload.requests > 20


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
def test_few_are_asked(seed, monkeypatch):
    """As in clusters of many sheep, where each asks only those for lists of objects that can have some for it."""
    monkeypatch.setattr(lister, "ASK_ALL_MAX", 0)

    simulate(seed, lambda simulation: under_faults(simulation, mixed, nodes=6, rounds=4))


@pytest.fixture
def eager(monkeypatch):
    """Each write makes its gateway ask for the order of the object, also where others write."""
    monkeypatch.setattr(leases, "FORWARDED_MAX", 1)
    monkeypatch.setattr(leases, "LARGE_BYTES", 8192)
    monkeypatch.setattr(leases, "SHARED", 0)


async def crowded(simulation, faults, *, gateways=0, **load):
    """Guests on several sheep write the same blocks of one object without a pause."""
    await simulation.start(4)
    await simulation.start(gateways, gateways=True)
    await simulation.format(copies=COPIES, shift=20)
    usual = {"rate": 3000, "shared": 1.0, "objects": 1, "blocks": 12, "snapshots": 0, "discards": 1}
    workload = Workload(simulation, **usual | load)
    await workload.prepare(COPIES)
    rng = simulation.fork_random()
    async with trio.open_nursery() as nursery:
        await workload.run(nursery)
        for _ in range(2):
            await trio.sleep(rng.uniform(0.1, 0.3))
            await faults(simulation, rng)
        await trio.sleep(0.2)
        workload.finish()
    await judge(simulation, workload)


@pytest.mark.slow
@pytest.mark.usefixtures("eager")
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("faults", FAULTS, ids=lambda faults: faults.__name__)
def test_order_that_is_lent(faults, seed):
    """The order of an object goes to gateways and back all the time, and nothing is lost by it.

    Odd seeds run without flushes, because the time that a flush takes hides some races.
    """
    with reaching(leases.Leases, "release"):
        simulate(seed, lambda simulation: crowded(simulation, faults), nosync=bool(seed % 2))


@pytest.mark.slow
@pytest.mark.usefixtures("eager")
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("faults", [killed, mixed], ids=lambda faults: faults.__name__)
def test_order_that_is_lent_to_gateways(faults, seed):
    """Also sheep that store nothing have it."""
    with reaching(leases.Leases, "release", lambda lessee, *_: not lessee.state.me.vnodes) as reached:
        for tried in until(reached, seed):
            simulate(tried, lambda simulation: crowded(simulation, faults, gateways=3), nosync=bool(seed % 2))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("faults", [killed, mixed], ids=lambda faults: faults.__name__)
def test_volume_leases(faults, seed, monkeypatch):
    """The leases of a volume go to gateways, and come back one by one or as a whole."""
    for name, value in {"FORWARDED_MAX": 1, "PENALTY": 0, "SHARED": -2, "REVOKED_MAX": 1}.items():
        monkeypatch.setattr(volume_leases, name, value)
    load = {"gateways": seed % 2, "objects": 16, "blocks": 32}
    with reaching(leases.Leases, "_revoke_part"), reaching(volume_leases.HeldVolumes, "release"):
        simulate(seed, lambda simulation: crowded(simulation, faults, **load), nosync=bool(seed % 2))


BATCHES = {"guests": 2, "objects": 2, "blocks": 48, "snapshots": 1, "gather_s": 0.002, "lanes": 12, "sectors": (1, 8)}


@pytest.mark.slow
@pytest.mark.usefixtures("eager")
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("faults", [broken_connections, mixed], ids=lambda faults: faults.__name__)
def test_write_batches(faults, seed):
    """Writes that guests send together travel together, with and without flushes, and nothing is lost by it."""
    with reaching(PeerPool, "broadcast", lambda pool, links, epoch, batch: len(batch) > 1) as reached:
        for tried in until(reached, seed):
            simulate(
                tried, lambda simulation: crowded(simulation, faults, gateways=1, **BATCHES), nosync=bool(seed % 2)
            )


@pytest.mark.slow
@pytest.mark.usefixtures("eager")
def test_batch_that_ends_too_early(monkeypatch):
    """The judge notices a batch that is acknowledged while its writes are still on their way to the replicas."""
    send = PeerPool.broadcast

    def hasty(pool, links, epoch, batch, **options):
        send(pool, links, epoch, [(message, lambda response: None) for message, _ in batch], **options)
        for _, done in list(batch) * len(links):
            pool.batcher.defer(lambda done=done: done(SUCCEEDED))

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=COPIES, shift=20)
        workload = Workload(simulation, rate=3000, **BATCHES | {"snapshots": 0, "discards": 0})
        await workload.prepare(COPIES)
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            await trio.sleep(0.2)
            simulation.network.partition(*([node.host] for node in simulation.nodes))
            await trio.sleep(0.05)
            workload.finish()
            for node in simulation.nodes:  # what the network holds is lost
                simulation.network.break_connections(node.host)
            simulation.heal()
        await judge(simulation, workload)

    monkeypatch.setattr(PeerPool, "broadcast", hasty)
    with pytest.raises(SimulationFailed, match=r"differs|allowed"):
        for seed in range(1, 10):
            simulate(seed, scenario, setup="classic")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds()[:2])
def test_power_failure_of_all(seed):
    """With durable writes, what was acknowledged survives a power failure of every node at once."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=COPIES, shift=20)
        workload = Workload(simulation)
        await workload.prepare(COPIES)
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            await trio.sleep(3)
            for node in simulation.nodes:
                await node.kill(power=True)
            await trio.sleep(1)
            for node in simulation.nodes:
                await simulation.restart(node.number)
            await trio.sleep(5)
            workload.finish()
        await judge(simulation, workload)

    simulate(seed, scenario, nosync=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds()[:2])
def test_flush_that_fails(seed):
    """A disk that could not write something once is taken out, and what it lost comes from the others."""

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=COPIES, shift=20)
        workload = Workload(simulation)
        await workload.prepare(COPIES)
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            for node in simulation.nodes[:2]:
                await trio.sleep(1)
                node.medium.fail_flush("/a")
                store = node.sheep.backend.store
                await simulation.until(lambda store=store: "/a" not in store.weights(), "the disk to be taken out")
                node.paths.remove("/a")
                await simulation.settled()
            workload.finish()
        await judge(simulation, workload)

    simulate(seed, scenario, disks=("/a", "/b"), nosync=False)


@pytest.mark.slow
def test_the_batch_decoder_is_used(monkeypatch):
    """Most requests that these simulations make are served as they are in a real cluster."""
    served = {"_peer_writes": 0, "_reads": 0}

    def count(kind, serve):
        def counted(decoder, connection, view, start, end):
            stop = serve(decoder, connection, view, start, end)
            served[kind] += stop > start
            return stop

        monkeypatch.setattr(BatchDecoder, kind, counted)

    for kind in served:
        count(kind, getattr(BatchDecoder, kind))
    workload = simulate(1, lambda simulation: under_faults(simulation, mixed))

    assert served["_peer_writes"] > workload.requests / 2
    assert served["_reads"] > workload.requests / 10


@pytest.mark.slow
def test_broken_invariant_fails_the_run(monkeypatch):
    """The daemon only logs a callback that fires twice, and continues. The simulation fails."""
    stored = FanOut.stored

    def twice(fan, result, _=None):
        stored(fan, result)
        stored(fan, result)

    monkeypatch.setattr(FanOut, "stored", twice)
    with pytest.raises(SimulationFailed, match="more results than nodes"):
        simulate(1, lambda simulation: under_faults(simulation, calm, rounds=1, rate=1))


@pytest.mark.slow
def test_one_seed_one_history():
    """The same seed gives the same history, to the last microsecond; another seed gives another."""

    def history(seed):
        async def scenario(simulation):
            workload = await under_faults(simulation, mixed, rounds=2)
            return simulation.history, workload.requests, trio.current_time()

        return simulate(seed, scenario)

    assert history(11) == history(11)
    assert history(11) != history(13)


@pytest.mark.slow
def test_shortcuts_keep_the_history(monkeypatch, plain_run):
    """The cheaper calls of trio and anyio leave the order of all tasks as it is."""

    async def scenario(simulation):
        await under_faults(simulation, killed, nodes=3, rounds=1, rate=0.5)
        return simulation.history, trio.current_time(), trio._core._run._r.random()

    history = simulate(1, scenario, setup="classic")
    monkeypatch.setattr(virtual_time, "run", plain_run)

    assert simulate(1, scenario, setup="classic") == history


def test_the_judge_notices():
    """A copy that rots is found by the comparison of the disks, and the failure names the seed."""

    async def scenario(simulation):
        from sheepdog.contracts.store import REPLICA, ShardKey
        from sheepdog.model.ids import data_oid

        workload = await under_faults(simulation, calm, rounds=1, rate=2)
        index = min(workload.owners)
        oid = data_oid(workload.owners[index], index)
        holder = next(iter(simulation.copies_of(oid, COPIES)))
        simulation.nodes[holder].medium.rot(ShardKey(oid, REPLICA), 5)
        workload.check_disks()

    with pytest.raises(SimulationFailed, match=r"seed 9.*differs"):
        simulate(9, scenario)
