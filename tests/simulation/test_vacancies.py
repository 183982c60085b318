"""With degraded writes, a host that is away keeps its place, and catches up by block while no guest waits for it."""

import itertools
import random
from collections import Counter
from functools import partial

import pytest
import trio

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects import resync_scheduler
from sheepdog.daemon.data.objects.resync_scheduler import PERIOD_S, ResyncScheduler
from sheepdog.daemon.data.requests.peers import PeerLink, PeerPool
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.repair.recovery.records import block_record
from sheepdog.daemon.repair.recovery.run.catch_up import CatchUp
from sheepdog.daemon.repair.recovery.transfer.block_copier import BlockCopier
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.daemon.repair.recovery.transfer.resyncer import Resyncer
from sheepdog.model.ids import data_oid, index_of, is_data
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.settings import ASIDE, DEGRADED_WRITES, ON, SICK_HOSTS, Change
from sheepdog.testing.kits.store_tools import get
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Op
from sheepdog.wire.payloads import VdiStateRequest
from sheepdog.wire.peer_messages import ReplicaWrite, ShardChange
from sheepdog_store_packs import commits

from .cases import seeds
from .guests import BLOCK, Guest, MiB
from .managing import api
from .operations import run
from .outages import Scene
from .test_local_store import machines  # noqa: F401  a fixture

OBJECTS, BLOCKS = 12, 32
FIRST = MiB - BLOCKS * BLOCK  # the last blocks of an object have the largest bitmaps
GRACE_S = 60


class Disk:
    """A volume with a guest on host 0, and what it should contain."""

    def __init__(self, simulation, stores):
        self.simulation, self.stores, self.random = simulation, stores, random.Random(simulation.random.random())
        self.content, self.writing, self.writes = {}, False, 0

    async def make(self, hosts, copies):
        await self.simulation.start(hosts)
        kind = CopyPolicy.parse(str(copies))
        await self.simulation.format(copies=(copies := kind.copies), policy=kind.policy, shift=20)
        await self.set(DEGRADED_WRITES, b"", ON)
        self.copies, self.vid = copies, (await api(self.simulation, 0).create_volume("disk", OBJECTS * MiB)).vid
        self.guest = await Guest.open(self.simulation.nodes[0])
        for index in range(OBJECTS):
            await self.write(index, 0, BLOCKS)
        await trio.sleep(3 * PERIOD_S)
        notes = [node.sheep.parts.notes for node in self.simulation.nodes]  # an idle node may begin a period late
        await self.simulation.until(lambda: not any(one.recall() for one in notes), "no write to count as recent")
        return self

    @property
    def state(self):
        return self.simulation.running()[0].sheep.state

    async def set(self, subject, name, text):
        await self.simulation.running()[0].sheep.control.settings.change([Change(subject, name, text)])

    async def write(self, index, first, count=1):
        data = self.random.randbytes(count * BLOCK)
        await self.guest.write(index * MiB + FIRST + first * BLOCK, data)
        self.content |= {(index, first + at): data[at * BLOCK :][:BLOCK] for at in range(count)}
        self.writes += 1

    async def write_all(self):
        for index in range(OBJECTS):
            await self.write(index, self.random.randrange(BLOCKS))

    async def keep_writing(self, pause_s=0.01):
        self.writing = True
        while self.writing:
            await self.write(self.random.randrange(OBJECTS), self.random.randrange(BLOCKS))
            await trio.sleep(pause_s)

    async def has_kept_ring(self, wanted=True):
        await self.simulation.until(
            lambda: bool(self.state.ring.vacancies.kept) == wanted, "the kept ring", 2 * GRACE_S
        )

    async def check(self):
        """The cluster becomes healthy, and every replica or shard has all writes."""
        self.writing = False
        await self.has_kept_ring(False)
        await self.simulation.settled()
        await trio.sleep(3)
        census = (await api(self.simulation, self.simulation.running()[0].number).census()).objects
        assert not census.unreadable and not census.misplaced
        assert not census.degraded or self.state.ring.zones < self.copies
        for index in range(OBJECTS):
            wanted = b"".join(self.content[index, block] for block in range(BLOCKS))
            oid = data_oid(self.vid, index)
            scheme = self.simulation.running()[0].sheep.placer.placement(oid).scheme
            right = {
                ShardKey(oid, REPLICA if scheme.identical else one.index): bytes(one.data)
                for one in scheme.split(bytes(FIRST) + wanted, offset_bytes=0)
            }
            stores = [self.stores[node.number] for node in self.simulation.running()]
            found = [
                get(one, key, len(data)) == data for key, data in right.items() for one in stores if one.exists(key)
            ]
            assert found == [True] * min(self.copies, self.state.ring.zones), index

    async def read(self, node):
        guest = await Guest.open(node)
        for (index, block), data in self.content.items():
            assert await guest.read(index * MiB + FIRST + block * BLOCK) == data, (index, block)
        await guest.volume.aclose()


@pytest.fixture
def on_disk(machines, monkeypatch):  # noqa: F811
    monkeypatch.setattr(resync_scheduler, "LONG_PERIOD_S", PERIOD_S)

    def start(scenario, hosts=4, copies=3, seed=1):
        async def made(simulation):
            await scenario(simulation, await Disk(simulation, machines.stores).make(hosts, copies))

        run(made, seed, setup="init", recovery_delay_s=GRACE_S)

    return start


@pytest.fixture
def moved(monkeypatch):
    """Counts the copied ``blocks``, the ``fetched`` data objects, and those that a request has ``awaited``.

    ``resynced`` counts the erasure-coded objects whose queue was held for a transfer while there was a kept ring.
    """
    counts, copy, fetch, urgent = Counter(), BlockCopier.copy, Missing._fetch, Missing.fetch

    async def count_blocks(copier, blocks, **options):
        counts["blocks"] += sum(bits.bit_count() for bits in blocks.values())
        return await copy(copier, blocks, **options)

    async def count_fetch(missing, key):
        counts["fetched"] += is_data(key.oid)
        return await fetch(missing, key)

    def count_urgent(missing, oid, index, done):
        counts["awaited"] += is_data(oid)
        urgent(missing, oid, index, done)

    async def count_resync(resyncer, oid, *arguments, **options):
        counts["resynced"] += bool(resyncer._state.ring.kept_zones)
        return await restore(resyncer, oid, *arguments, **options)

    restore = Resyncer._restore_shards
    monkeypatch.setattr(Resyncer, "_restore_shards", count_resync)
    monkeypatch.setattr(BlockCopier, "copy", count_blocks)
    monkeypatch.setattr(Missing, "_fetch", count_fetch)
    monkeypatch.setattr(Missing, "fetch", count_urgent)
    return counts


@pytest.fixture
def held(monkeypatch):
    """No node is ready for the end of a kept ring while this list has an entry."""
    holding, is_ready = [True], CatchUp.is_ready
    monkeypatch.setattr(CatchUp, "is_ready", property(lambda self: not holding and is_ready.fget(self)))
    return holding


@pytest.mark.parametrize(("hosts", "copies"), [(3, 3), (4, 3), (4, "2:2"), (5, "2:2")])
def test_a_reboot_moves_only_the_written_blocks(on_disk, moved, hosts, copies, monkeypatch):
    """No object is fetched, and health reports the absence meanwhile."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 0)  # a crash makes a node compare the objects of its last writes too

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await simulation.until(lambda: len(disk.state.members) < hosts, "the next epoch")
        await trio.sleep(1)
        moved.clear()
        await disk.write_all()
        problems = {one.about for one in (await api(simulation, 0).health()).problems if one.severity}
        assert problems == {"absent"} if hosts > disk.copies else "copies" in problems
        assert (await api(simulation, 0).census()).objects.degraded >= OBJECTS // 2

        await simulation.restart(2)
        await disk.has_kept_ring()
        await disk.check()

        assert 0 < moved["blocks"] <= OBJECTS and not moved["fetched"] and not moved["resynced"]

    on_disk(scenario, hosts, copies)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["reboot", "rebuild", "join", "aside"])
@pytest.mark.parametrize("copies", [3, 2, "2:2", "2:1"])
def test_a_guest_writes_throughout(on_disk, moved, event, copies):
    """With three replicas or two parity shards, no write waits for the transfer of an object."""

    async def scenario(simulation, disk):
        simulation.nursery.start_soon(disk.keep_writing, 0.05)
        await trio.sleep(1)
        name = simulation.nodes[2].node.id.text.encode()
        if event == "join":
            await simulation.start(1)
        elif event == "aside":
            await disk.set(SICK_HOSTS, name, ASIDE)
            await disk.has_kept_ring()
            await trio.sleep(3)
            await disk.set(SICK_HOSTS, name, None)
        else:
            await simulation.kill(2)
            await disk.has_kept_ring()
            await trio.sleep(3)
            await (simulation.restart(2) if event == "reboot" else api(simulation, 0).end_maintenance(name.decode()))
        await disk.has_kept_ring(False)
        await trio.sleep(1)

        await disk.check()
        assert copies in (2, "2:1") or (not moved["awaited"] and moved["resynced"] <= 1)  # one was being written

    on_disk(scenario, 5 if copies == "2:2" else 4, copies)


def second_failures():
    stages = ("away", "catching up", "rebuilding", "joining", "aside")
    failures = ("another host", "the same host", "all hosts")
    return [
        (stage, failure) for stage in stages for failure in failures if (stage, failure) != ("away", "the same host")
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-1"))
@pytest.mark.parametrize(("stage", "failure"), second_failures())
@pytest.mark.parametrize("copies", [3, "2:2"])
def test_a_second_failure(on_disk, held, copies, stage, failure, seed):
    """It ends the kept ring at once. No node serves a standby shard that lacks a write."""

    async def scenario(simulation, disk):
        standby, name = 2, simulation.nodes[2].node.id.text.encode()
        if stage == "joining":
            await simulation.start(1)
            standby = 4
        elif stage == "aside":
            await disk.set(SICK_HOSTS, name, ASIDE)
        else:
            await simulation.kill(2)
        await disk.has_kept_ring()
        await disk.write_all()
        if stage == "catching up":
            await simulation.restart(2)
        elif stage == "rebuilding":
            await api(simulation, 0).end_maintenance(name.decode())
            standby = 3
        await trio.sleep(5)
        await disk.write_all()  # the nodes have no time to copy these

        if failure == "all hosts":
            running = [node.number for node in simulation.running()]
            await Scene(simulation).crash()
            await Scene(simulation).start(*running)
            disk.guest = await Guest.open(simulation.nodes[0])
        else:
            await simulation.kill(victim := 1 if failure == "another host" else standby)
            if (stage, victim) == ("joining", 1):
                await simulation.until(lambda: disk.state.ring.vacancies.vacant, "the first failure")
            elif victim == 1:
                with trio.fail_after(15):
                    await disk.has_kept_ring(False)
            else:
                await trio.sleep(10)
                await simulation.restart(victim)
                await trio.sleep(5)
        for node in simulation.running():
            await disk.read(node)
        await disk.write_all()

        held.clear()
        await disk.set(SICK_HOSTS, name, None)
        await disk.check()

    on_disk(scenario, copies=copies, seed=seed)


def test_standby_replicas_outlast_one_source(on_disk, held):
    """A host fails at the end of a rebuild. The records of the others suffice, so nothing is compared again."""

    async def scenario(simulation, disk):
        served = set(disk.stores[3].keys())
        await simulation.kill(2)
        await disk.has_kept_ring()
        await api(simulation, 0).end_maintenance(simulation.nodes[2].node.id.text)
        await trio.sleep(5)
        filled = {key for key in set(disk.stores[3].keys()) - served if is_data(key.oid)}
        await disk.write(index_of(min(filled).oid), 0)

        await simulation.kill(1)
        await disk.has_kept_ring(False)
        await trio.sleep(0.2)

        assert len(filled) > 1 and all(map(disk.stores[3].exists, filled))
        assert len(filled.intersection(key for key, _ in disk.stores[3].stale_keys())) <= 1  # written just before
        await disk.check()

    on_disk(scenario)


def test_a_standby_replica_is_no_source(on_disk, held):
    """Only the standby host is left of an object's hosts. Its replica lacks a write, so the read fails."""

    async def scenario(simulation, disk):
        await disk.set(SICK_HOSTS, simulation.nodes[0].node.id.text.encode(), ASIDE)
        await disk.has_kept_ring()
        await disk.write_all()

        await Scene(simulation).crash()
        await Scene(simulation).start(0)
        await simulation.until(lambda: simulation.nodes[0].sheep.control.membership.admitted, "the old sessions to end")
        await simulation.client("admin").succeed(Request(Op.FORCE_RECOVER, proto=SHEEP_PROTO_VER, data_length=MiB))
        await trio.sleep(5)

        assert not [key for key in list(disk.stores[0].keys()) if is_data(key.oid)]
        await Scene(simulation).start(1, 2)
        held.clear()
        await disk.set(SICK_HOSTS, simulation.nodes[0].node.id.text.encode(), None)
        await disk.check()

    on_disk(scenario, hosts=3)


def test_a_full_record_falls_back_to_comparing(on_disk, moved, monkeypatch):
    """The host gets the writes that the record has dropped."""
    monkeypatch.setattr(block_record, "OBJECTS_MAX", 4)

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await disk.has_kept_ring()
        await disk.write_all()

        await simulation.restart(2)
        await disk.check()

        assert moved["fetched"]

    on_disk(scenario)


@pytest.mark.parametrize("copies", [3, "2:2"])
def test_snapshots_and_discards_during_the_absence(on_disk, copies):
    """The host gets the new objects, and loses the removed ones."""

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await disk.has_kept_ring()
        await disk.guest.zero(0, MiB)
        await disk.guest.zero(MiB + FIRST + BLOCK, 4 * BLOCK)
        await api(simulation, 0).take_snapshot("disk", "first")
        for index in range(OBJECTS):
            await disk.write(index, 0)
        disk.content |= dict.fromkeys(
            [*((0, at) for at in range(1, BLOCKS)), *((1, at) for at in range(1, 5))], bytes(BLOCK)
        )
        disk.vid = (await api(simulation, 0).get_volume("disk")).vid

        await simulation.restart(2)
        await disk.check()

        await simulation.kill(0)
        await disk.read(simulation.nodes[2])

    on_disk(scenario, copies=copies)


def stored_bytes(disk, oid):
    """Of each shard of the object: its bytes that are no holes, and whether it is reserved."""
    shards = [(store, key) for store in disk.stores.values() for key in list(store.keys()) if key.oid == oid]
    return [(sum(length for _, length in store.extents(key)), store.reserved(key)) for store, key in shards]


@pytest.mark.parametrize(("hosts", "copies"), [(3, 3), (4, "2:2")])
def test_trimmed_space_stays_free(on_disk, moved, hosts, copies, monkeypatch):
    """The holes and the data of one run of changed blocks reach the returning host as what they are."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 0)

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await simulation.until(lambda: len(disk.state.members) < hosts, "the next epoch")
        await trio.sleep(1)
        await disk.guest.trim(0, FIRST)
        await disk.write(0, 0, BLOCKS)

        await simulation.restart(2)
        await disk.has_kept_ring()
        await disk.check()

        assert moved["blocks"] > BLOCKS
        assert max(stored_bytes(disk, data_oid(disk.vid, 0)))[0] <= BLOCKS * BLOCK

    on_disk(scenario, hosts, copies)


@pytest.mark.parametrize("trims", [False, True])
@pytest.mark.parametrize(("hosts", "copies"), [(3, 3), (4, "2:2")])
def test_only_a_trim_ends_a_reservation(on_disk, moved, hosts, copies, trims, monkeypatch):
    """The returning host has as much space as the others, whether the guest has written zeros or trimmed."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 0)

    async def scenario(simulation, disk):
        await simulation.nodes[0].sheep.objects.create(oid := data_oid(disk.vid, 0), 0, b"")
        for first in range(0, BLOCKS, 8):  # after a crash, a node would compare the object of a larger write
            await disk.write(0, first, 8)
        await trio.sleep(3 * PERIOD_S)
        await simulation.kill(2)
        await simulation.until(lambda: len(disk.state.members) < hosts, "the next epoch")
        await trio.sleep(1)
        await (disk.guest.trim(0, MiB // 2) if trims else disk.guest.write(0, bytes(MiB // 2)))

        await simulation.restart(2)
        await disk.has_kept_ring()
        await disk.check()

        shard_bytes = MiB if copies == 3 else MiB // 2
        assert moved["blocks"]
        assert stored_bytes(disk, oid) == [(shard_bytes // 2, False) if trims else (shard_bytes, True)] * hosts

    on_disk(scenario, hosts, copies)


def test_a_resync_keeps_holes(on_disk):
    """One replica has missed a discard."""

    async def scenario(simulation, disk):
        await disk.guest.write(0, b"x" * FIRST)
        sheep, key = simulation.nodes[0].sheep, ShardKey(data_oid(disk.vid, 0))
        primary = next(node for node in simulation.nodes if node.sheep.placer.placement(key.oid).here)
        disk.stores[primary.number].discard(key, offset_bytes=0, length_bytes=FIRST, durable=True)

        assert await result_of(sheep.batcher, partial(sheep.recovery.request_resync, key.oid)) == 0

        assert stored_bytes(disk, key.oid) == [(BLOCKS * BLOCK, False)] * 3

    on_disk(scenario, 3)


def test_switching_it_off_ends_the_layout(on_disk):
    """Written objects get their full redundancy again."""

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await disk.has_kept_ring()

        await disk.set(DEGRADED_WRITES, b"", None)

        with trio.fail_after(2):
            await disk.has_kept_ring(False)
        await disk.write_all()
        assert (await api(simulation, 0).census()).objects.degraded <= 1  # the inode was not written

    on_disk(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("copies", [2, 4])
def test_another_replica_count_during_a_catch_up(on_disk, held, copies):
    """Every replica of the new count has all writes."""

    async def scenario(simulation, disk):
        await simulation.start(1)
        await trio.sleep(5)
        await disk.write_all()

        variant = VdiStateRequest(new_vid=disk.vid, copies=copies).pack()
        await simulation.client("admin").succeed(Request(Op.ALTER_VDI_COPY, proto=SHEEP_PROTO_VER, variant=variant))
        disk.copies = copies
        await disk.write_all()
        await disk.read(simulation.nodes[4])

        held.clear()
        await disk.check()

    on_disk(scenario)


@pytest.fixture
def lone_write(monkeypatch):
    """``await lone_write(disk, node, index, block, receivers)`` begins a write that reaches only those other nodes."""
    request, lost = PeerLink.request, []

    def send(link, message, *arguments, **options):
        if not (isinstance(message, ReplicaWrite | ShardChange) and (message.oid, link.node) in lost):
            request(link, message, *arguments, **options)

    def send_each(pool, links, epoch, batch, **_):
        for link, (message, done) in itertools.product(links, batch):
            link.request(message, epoch, done)

    async def begin(disk, node, index, block, receivers):
        oid, guest = data_oid(disk.vid, index), await Guest.open(node)
        lost[:] = [(oid, one.node.id) for one in disk.simulation.nodes if one.node.id not in receivers]
        with node.sheep.batcher:
            guest.volume.write(index * MiB + FIRST + block * BLOCK, b"l" * BLOCK, lambda *_: None)
        await trio.sleep(1)
        await disk.simulation.kill(node.number)
        lost.clear()

    monkeypatch.setattr(PeerLink, "request", send)
    monkeypatch.setattr(PeerPool, "broadcast", send_each)
    return begin


def object_of(disk, primary, is_wanted=lambda placement: True):
    """The index and the placement of an object of which that node is the primary."""
    placements = ((at, primary.sheep.placer.placement(data_oid(disk.vid, at))) for at in range(OBJECTS))
    return next((at, one) for at, one in placements if one.here and is_wanted(one))


def test_the_next_primary_resolves_the_last_write(on_disk, lone_write, monkeypatch):
    """Only a parity node has the write of the dead primary. The vacant shard is not decoded from that mixture."""

    async def scenario(simulation, disk):
        index, placement = object_of(disk, simulation.nodes[2])
        monkeypatch.setattr(ResyncScheduler, "_ask", lambda *_: None)  # the guest is faster than the parity node

        await lone_write(disk, simulation.nodes[2], index, 1, {placement.positions[2]})
        await disk.has_kept_ring()
        await disk.write(index, 1)

        await disk.read(simulation.nodes[0])

    on_disk(scenario, copies="2:2")


@pytest.mark.parametrize("copies", [3, "2:2"])
def test_a_source_dies_with_a_write_that_no_other_has(on_disk, held, lone_write, copies):
    """The standby node has copied that write, and drops it again."""

    async def scenario(simulation, disk):
        aside = simulation.nodes[3].node.id
        await disk.set(SICK_HOSTS, aside.text.encode(), ASIDE)
        await disk.has_kept_ring()
        await disk.set(SICK_HOSTS, aside.text.encode(), None)
        await trio.sleep(3)
        index, _ = object_of(disk, simulation.nodes[1], lambda one: aside in one.replica_nodes_in(one.ring.plain)[1:])

        await lone_write(disk, simulation.nodes[1], index, 0, set())
        held.clear()

        await disk.check()

    on_disk(scenario, copies=copies)


def test_a_vacant_shard_is_not_decoded_during_a_write(on_disk):
    """The guest reads one unit of each stripe while it writes the other."""

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await disk.has_kept_ring()

        async def read(index):
            for _ in range(3):
                assert await disk.guest.read(index * MiB + FIRST) == disk.content[index, 0]
                await trio.sleep(0.0003)

        for index in [*range(OBJECTS)] * 2:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(disk.write, index, 1)
                nursery.start_soon(read, index)

    on_disk(scenario, copies="2:2")


def test_nothing_moves_for_a_sick_host_without_a_spare(on_disk, moved):
    """After the grace period too, the other nodes make no shards for positions that they will never serve."""

    async def scenario(simulation, disk):
        moved.clear()
        await disk.set(SICK_HOSTS, simulation.nodes[2].node.id.text.encode(), ASIDE)
        await disk.has_kept_ring()

        await trio.sleep(GRACE_S + 5)

        assert disk.state.ring.vacancies.kept and not moved["fetched"]

    on_disk(scenario, copies="2:2")


def test_a_standby_that_ends_within_a_layout_leaves_no_live_shard(on_disk, held):
    """A host fails during a join. The shards that the others have made for the join would miss the next writes."""

    async def scenario(simulation, disk):
        await simulation.start(1)
        await trio.sleep(5)

        await simulation.kill(2)
        await simulation.until(lambda: disk.state.ring.vacancies.vacant, "the failure")
        await trio.sleep(2)

        for node in (simulation.nodes[number] for number in (0, 1, 3)):
            locate, standby = node.sheep.placer.locator(disk.state.ring), node.sheep.recovery.shared.standby
            live = [key for key in list(disk.stores[node.number].keys()) if is_data(key.oid)]
            assert all(locate(key.oid) == key.index or key in standby for key in live)
        await disk.write_all()
        held.clear()
        await disk.check()

    on_disk(scenario, copies="2:2")
