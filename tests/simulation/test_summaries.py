"""A node that returns keeps what has not changed, and nodes exchange summaries and batches instead of single objects.

A wrong summary would leave an outdated replica live without any error, so the tests also plant bugs in the rules.
"""

from collections import Counter
from contextlib import nullcontext
from dataclasses import replace

import pytest
import trio
from tests.support.simulation.cluster import SimulatedSheep, SimulationFailed, simulate
from tests.support.simulation.workload import Workload

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.repair.census.service import Censuses
from sheepdog.daemon.repair.recovery.records import change_record, change_sources
from sheepdog.daemon.repair.recovery.records.change_record import ChangeRecord
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.run.passes import Passes
from sheepdog.daemon.repair.recovery.run.stale_marker import StaleMarker
from sheepdog.daemon.repair.recovery.transfer import batches
from sheepdog.daemon.repair.recovery.transfer.serve import VersionServer
from sheepdog.errors import InvalidParameters
from sheepdog.model.ids import data_oid, inode_oid, is_data
from sheepdog.model.inode import map_offset
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import seeds
from .managing import api
from .test_faults import isolated, judge, killed

OBJECTS = 12
FORGOTTEN_S = 65  # two periods of the notes of recent writes


@pytest.fixture
def retired(monkeypatch):
    """The data objects that any node marks stale."""
    found, retire = set(), StaleIndex.retire

    def noting(index, key, epoch):
        found.update(filter(is_data, [key.oid]))
        retire(index, key, epoch)

    monkeypatch.setattr(StaleIndex, "retire", noting)
    return found


class Disk:
    """A volume whose objects each begin with one known byte."""

    async def make(self, simulation, zones=(0, 1, 2), copies=3, objects=OBJECTS, policy=0):
        self.simulation, self.copies, self.client = simulation, copies, simulation.client("client")
        await simulation.start(len(zones))
        for node, zone in zip(simulation.nodes, zones, strict=True):
            node.node = replace(node.node, zone=zone)
        await simulation.format(copies=copies, shift=20, policy=policy)
        self.client.gateway = 0
        vid = await self.client.create_volume("disk", objects << 20)
        self.oids = [data_oid(vid, index) for index in range(objects)]
        self.content = dict.fromkeys(self.oids, b"x")
        for oid in self.oids:
            await self.client.create(oid, b"x")
        await self.client.write(inode_oid(vid), map_offset(0), vid.to_bytes(4, "little") * objects)
        await simulation.settled()
        await trio.sleep(FORGOTTEN_S)
        return self

    async def write(self, oids, byte):
        for oid in oids:
            await self.client.write(oid, 0, byte)
            self.content[oid] = byte

    def led_by(self, number):
        return next(oid for oid in self.oids if next(iter(self.simulation.copies_of(oid, self.copies))) == number)

    async def check(self):
        await self.simulation.settled()
        for oid, byte in self.content.items():
            assert self.simulation.check_copies(oid, self.copies)[:1] in byte, f"oid={oid:016x} is outdated"


async def away(simulation, *numbers, power=False):
    for number in numbers:
        await simulation.kill(number, power=power)
        await simulation.settled()


async def back(simulation, *numbers):
    for number in numbers:
        await simulation.restart(number)
        await simulation.settled()


@pytest.mark.parametrize("absence", ["killed", "without power", "cut off", "twice"])
def test_only_what_changed_is_marked_stale(retired, absence):
    """Two objects change while a node is absent, and it keeps all the others."""

    async def scenario(simulation):
        disk = await Disk().make(simulation)
        await disk.write(disk.oids[:1], b"w")  # flushes the notes, so that older writes are forgotten on disk too
        if absence == "cut off":
            simulation.isolate(2)
        else:
            await away(simulation, 2, power=absence == "without power")
        await disk.write(disk.oids[:1], b"y")
        if absence == "twice":
            await back(simulation, 2)
            await away(simulation, 2)
        await disk.write(disk.oids[1:2], b"z")
        if absence == "cut off":
            simulation.heal()
        else:
            await back(simulation, 2)
        await disk.check()
        assert retired == set(disk.oids[:2])

    simulate(1, scenario, setup="init")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_host_with_two_nodes(retired, seed):
    """The nodes of one zone leave and return one after the other, and keep most of their objects."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, zones=(0, 1, 2, 2))
        own = [oid for oid in disk.oids if 2 in simulation.copies_of(oid, 3)]
        for number, oid in zip((2, 3), own, strict=False):
            await simulation.kill(number)
            await disk.write([oid], b"y")
        await simulation.restart(2)
        # Otherwise the other node may join first, fetch these objects, and mark them stale when it hands them back.
        await simulation.until(lambda: len(simulation.nodes[0].sheep.state.members) == 3, "the first to return")
        await simulation.restart(3)
        await disk.check()
        assert len(own) > 2
        assert retired >= set(own[:2])
        assert retired.isdisjoint(own[2:])

    simulate(seed, scenario, setup="init", recovery_delay_s=600)


async def overlapping_absences(simulation):
    """The only nodes that record a change are absent, or have restarted, when the node that has missed it returns."""
    disk = await Disk().make(simulation, zones=range(5), copies=2)
    oid = next(oid for oid in disk.oids if 0 not in simulation.copies_of(oid, 2))
    first = next(iter(simulation.copies_of(oid, 2)))
    await away(simulation, first)
    await disk.write([oid], b"y")
    for witness in simulation.copies_of(oid, 2):
        await away(simulation, witness)
        await back(simulation, witness)
    await back(simulation, first)
    await disk.check()


@pytest.mark.slow
def test_record_that_was_lost():
    """A node compares everything if another one has restarted meanwhile."""
    simulate(1, overlapping_absences, setup="init")


@pytest.mark.slow
def test_planted_trust_in_a_new_record(monkeypatch):
    """The test notices a node that answers for epochs that it has not recorded."""
    answer, collect, nodes = ChangeRecord.answer, ChangeRecord._collect, set()

    def noting(record):
        nodes.update((node.id.text, node.zone) for node in record._state.ring.storage)
        collect(record)

    def trusting(record, question):
        return answer(record, question) | {"changed": {}, "nodes": sorted(nodes), "redundant": True}

    monkeypatch.setattr(ChangeRecord, "_collect", noting)
    monkeypatch.setattr(ChangeRecord, "answer", trusting)
    monkeypatch.setattr(change_sources, "covers", lambda *_, **__: True)
    with pytest.raises(SimulationFailed, match=r"differs|outdated"):
        simulate(1, overlapping_absences, setup="init")


@pytest.mark.parametrize("cause", ["overflow", "refusal", "no flushes", "classic", "one replica"])
def test_everything_is_compared(retired, monkeypatch, cause):
    """Where the records prove nothing, the returning node marks all its replicas stale."""
    ask = Censuses.ask

    async def old(censuses, node, question):
        if (
            node.host.endswith(".2")
            and node != censuses._state.me.id
            and question["do"] not in ("changes", "maps", "objects")
        ):
            raise InvalidParameters("unknown question of a census")
        return await ask(censuses, node, question)

    async def scenario(simulation):
        shared = cause == "one replica"
        disk = await Disk().make(simulation, zones=(0, 1, 2, 2) if shared else (0, 1, 2), copies=1 if shared else 3)
        own = {oid for oid in disk.oids if 2 in simulation.copies_of(oid, disk.copies)}
        await away(simulation, 2)
        await disk.write(disk.oids[: 0 if shared else 1], b"y")
        await back(simulation, 2)
        await disk.check()
        assert retired >= own != set()

    if cause == "overflow":
        monkeypatch.setattr(change_record, "GROUPS_MAX", 0)
    if cause == "refusal":
        monkeypatch.setattr(Censuses, "ask", old)
    simulate(1, scenario, setup="init", nosync=cause == "no flushes", thin=cause != "classic")


def interrupted_write(gateway):
    """A write reaches only the node that dies, or only the others, and its client does not repeat it."""

    async def scenario(simulation):
        disk = await Disk().make(simulation)
        oid, doomed = disk.led_by(gateway), simulation.client("doomed")
        doomed.gateway = gateway
        await doomed.write(oid, 0, b"x")
        await trio.sleep(FORGOTTEN_S)
        for other in simulation.nodes[:2]:
            simulation.network.cut(other.host, simulation.nodes[2].host)
        with trio.move_on_after(0.2):
            await doomed.write(oid, 0, b"y")
        assert {content[:1] for content in simulation.copies_of(oid, 3).values()} == {b"x", b"y"}
        simulation.network.break_connections("doomed", None)
        await away(simulation, 2)
        simulation.heal()
        await back(simulation, 2)
        disk.content[oid] = b"xy"
        await disk.check()

    return scenario


@pytest.mark.parametrize("gateway", [0, 2], ids=["on the others", "on the node that dies"])
def test_interrupted_write(gateway):
    """The replicas are equal afterwards, although no node has changed the object during the absence."""
    simulate(1, interrupted_write(gateway), setup="init")


@pytest.mark.parametrize("gateway", [0, 2], ids=["on the others", "on the node that dies"])
def test_planted_neglect_of_unfinished_writes(monkeypatch, gateway):
    """The test notices nodes that count only the changes of the absence itself."""
    monkeypatch.setattr(DivergentObjects, "recent", lambda _: set())
    monkeypatch.setattr(Notes, "recall", lambda _: [])
    with pytest.raises(SimulationFailed, match="differs"):
        simulate(1, interrupted_write(gateway), setup="init")


def test_deletion_during_the_absence():
    """The objects that batches have removed do not stay on the node that returns, nor come back to the others."""

    async def scenario(simulation):
        disk = await Disk().make(simulation)
        await away(simulation, 2)
        await api(simulation, 0).delete_volume("disk")
        await simulation.until(lambda: not simulation.nodes[0].sheep.state.vdis.going, "the deletion")
        await simulation.restart(2)
        await simulation.until(lambda: simulation.nodes[2].sheep.state.serving, "the return")
        assert not any(any(simulation.copies_of(oid, 3).values()) for oid in disk.oids)

    simulate(1, scenario, setup="init")


async def powerless(simulation, rng):
    """One node loses its power, and returns while the others wait for it."""
    node = rng.choice(simulation.nodes)
    await node.kill(power=True)
    await trio.sleep(rng.uniform(0, 12))
    await back(simulation, node.number)


async def sparse_writes(simulation, nodes):
    """Guests write seldom, so that most objects stay as they are during an absence."""
    await simulation.start(nodes)
    await simulation.format(copies=3, shift=20)
    workload = Workload(simulation, objects=16, blocks=32, rate=0.4, sectors=(1, 8))
    await workload.prepare(3)
    rng = simulation.fork_random()
    async with trio.open_nursery() as nursery:
        await workload.run(nursery)
        await trio.sleep(10)
        for _ in range(3):
            await rng.choice((killed, powerless, isolated))(simulation, rng)
            await trio.sleep(rng.uniform(0, 1))
        workload.finish()
    await judge(simulation, workload)


@pytest.fixture
def short_memory(monkeypatch):
    """Recent writes are forgotten soon, so that they do not hide a gap in the record."""
    monkeypatch.setattr("sheepdog.daemon.data.objects.resync_scheduler.LONG_PERIOD_S", 0.3)


@pytest.mark.slow
@pytest.mark.usefixtures("short_memory")
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("seed", seeds("1-3"))
def test_absences_under_guests(seed, nodes):
    """No read returns an outdated block, and all replicas are equal in the end."""
    simulate(seed, lambda simulation: sparse_writes(simulation, nodes), setup="init")


@pytest.mark.slow
@pytest.mark.usefixtures("short_memory")
@pytest.mark.parametrize("bug", ["changes are not recorded", "the record is asked only before the join"])
def test_planted_bugs_under_guests(monkeypatch, bug):
    """The guests and the comparison of the disks notice each of them."""
    if bug == "changes are not recorded":
        monkeypatch.setattr(ChangeRecord, "_collect", lambda record: record._shards.changed.clear())
    else:
        answer = ChangeRecord.answer
        monkeypatch.setattr(
            ChangeRecord, "answer", lambda record, question: record.__dict__.setdefault(
                str(question.since), answer(record, question)
            ) | {"epoch": record._state.epoch},
        )  # fmt: skip
    with pytest.raises(SimulationFailed, match=r"differs|allowed|explains|returned"):
        for seed in range(1, 20):
            simulate(seed, lambda simulation: sparse_writes(simulation, 3), setup="init")


@pytest.mark.slow
@pytest.mark.parametrize("planted", [False, True], ids=["as it is", "planted: all is kept"])
def test_replicas_that_were_handed_back(monkeypatch, planted):
    """A node has stood in for an absent one, and does so again after the objects have changed."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, zones=range(4))
        await away(simulation, 3)
        await disk.check()
        await back(simulation, 3)
        await disk.write(disk.oids, b"y")
        await trio.sleep(FORGOTTEN_S)
        await away(simulation, 3)
        await disk.check()

    if planted:
        monkeypatch.setattr(StaleMarker, "_keeps_all", lambda aside, rings: aside._checked is not None)
    with pytest.raises(SimulationFailed, match=r"differs|outdated") if planted else nullcontext():
        simulate(1, scenario, setup="init")


async def coded_absence(simulation, asked, revived):
    """Some objects of a 2:1 volume change while a node is absent. Returns those that its return reads, and them."""
    disk = await Disk().make(simulation, policy=0x11, objects=24)
    changed = [oid for oid in disk.oids if next(iter(simulation.copies_of(oid, 3))) == 0][::2]
    await simulation.kill(0)
    disk.client.gateway = 1
    await disk.write(changed, b"y")
    asked.clear()
    await back(simulation, 0)
    read = set(filter(is_data, asked))
    assert revived and revived.isdisjoint(changed), "an outdated shard is live again"
    for number in (1, 2):  # so that each shard is needed once
        disk.client.gateway = 0
        await simulation.kill(number)
        for oid, byte in disk.content.items():
            assert await disk.client.read(oid, 0, 1) == byte, f"oid={oid:016x} is outdated"
        await back(simulation, number)
    return read, set(changed)


@pytest.mark.slow
@pytest.mark.parametrize("planted", [False, True], ids=["as it is", "planted: changes are ignored"])
def test_shards_that_come_back(monkeypatch, planted):
    """The other nodes revive the erasure-coded shards that they had handed over, and read only the changed ones."""
    asked, serve = set(), VersionServer.serve
    monkeypatch.setattr(VersionServer, "serve", lambda self, key, *rest: asked.add(key.oid) or serve(self, key, *rest))
    revived, revive = set(), batches.Batches.revive

    async def noting(*words):
        keys = await revive(*words)
        revived.update(key.oid for key in keys)
        return keys

    monkeypatch.setattr(batches.Batches, "revive", noting)
    options = {"setup": "init", "recovery_delay_s": 600, "redundancies": [sheepdog_redundancy()]}
    if planted:

        async def nothing(*_):
            return {}

        monkeypatch.setattr(batches, "changed_since", nothing)
    with pytest.raises(SimulationFailed, match="outdated") if planted else nullcontext():
        read, changed = simulate(1, lambda simulation: coded_absence(simulation, asked, revived), **options)
        assert read <= changed


@pytest.mark.slow
def test_fewest_replicas_first(monkeypatch):
    """After the loss of two nodes, each node rebuilds the objects that have one replica before those that have two."""
    listed, run = [], Passes.run
    monkeypatch.setattr(Passes, "run", lambda self, *words: listed.append([*self._missing.todo]) or run(self, *words))

    async def scenario(simulation):
        disk = await Disk().make(simulation, zones=range(5), objects=40)
        left = {oid: len(simulation.copies_of(oid, 3).keys() - {3, 4}) for oid in disk.oids}
        await simulation.kill(3)
        await simulation.kill(4)
        listed.clear()
        await disk.check()
        orders = [[left[key.oid] for key in keys if key.oid in left] for keys in listed]
        assert any({1, 2} <= set(order) for order in orders)
        assert all(order == sorted(order) for order in orders)

    simulate(1, scenario, setup="init")


@pytest.mark.slow
def test_work_does_not_grow_with_the_objects(retired, monkeypatch):
    """With ten times the objects, an absence sends the same bytes, and a join sends few questions for each batch."""
    asked, answer, serve = Counter(), Censuses._answer, VersionServer.serve
    monkeypatch.setattr(Censuses, "_answer", lambda self, q: asked.update([q["do"]]) or answer(self, q))
    monkeypatch.setattr(VersionServer, "serve", lambda *words: asked.update(["single"]) or serve(*words))

    async def scenario(simulation, objects):
        disk = await Disk().make(simulation, objects=objects)
        before = simulation.network.sent_bytes
        retired.clear()
        await away(simulation, 2)
        await disk.write(disk.oids[:1], b"y")
        await back(simulation, 2)
        sent = simulation.network.sent_bytes - before
        assert retired == set(disk.oids[:1])
        asked.clear()
        simulation.nodes.append(SimulatedSheep(simulation, 3))
        await back(simulation, 3)
        await disk.check()
        stores = [node.open_store() for node in simulation.nodes]
        assert sum(stores[3].exists(ShardKey(oid)) for oid in disk.oids) > objects / 2
        assert not any(any(store.stale_keys()) for store in stores)
        assert asked["single"] == 0
        assert 0 < asked["replicas"] + asked["live"] < 20
        return sent

    few, many = (simulate(1, lambda s, count=count: scenario(s, count), setup="init") for count in (20, 200))

    assert many < 1.2 * few
