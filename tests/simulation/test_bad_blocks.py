"""A bad block costs that block or its stripe, and only while no host has it. The nodes have real stores."""

import random
from copy import copy
from functools import partial
from pathlib import Path

import pytest
import trio
from tests.support.fakes.bad_sectors import BadSectors

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.repair.scrub.scrub import CATCH_UP_S, REWRITTEN_S
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid
from sheepdog.model.settings import DEGRADED_WRITES, ON, Change
from sheepdog.wire.results import Result
from sheepdog_store_packs.testing import packed_shards

from .guests import BLOCK, Guest, MiB
from .managing import api
from .operations import run
from .test_local_store import machines  # noqa: F401  a fixture

BLOCKS, BAD = 16, 3  # that the guest has written; the block of a shard that goes bad
LAYOUTS = pytest.mark.parametrize(("hosts", "redundancy"), [(2, "2"), (3, "2"), (3, "2:1")])


class Disk:
    """A volume of one object, and what it should contain."""

    def __init__(self, simulation, stores):
        self.simulation, self.stores = simulation, stores
        self.blocks = [random.Random(number).randbytes(BLOCK) for number in range(BLOCKS)]

    async def make(self, hosts, redundancy):
        await self.simulation.start(hosts)
        await self.simulation.format(copies=2, shift=20)
        self.oid = data_oid((await api(self.simulation, 0).create_volume("disk", MiB, redundancy=redundancy)).vid, 0)
        self.width = int(redundancy[0]) if ":" in redundancy else 1  # blocks of the volume in each row
        await self.write(0, b"".join(self.blocks))
        await trio.sleep(5)
        ids = self.simulation.nodes[0].sheep.placer.placement(self.oid).replica_nodes
        self.hosts = [next(node.number for node in self.simulation.nodes if node.node.id == one) for one in ids]
        return self

    async def write(self, offset, data):
        guest = await Guest.open(self.simulation.running()[0])
        try:
            await guest.write(offset, data)
        finally:
            await guest.volume.aclose()
        whole = bytearray(b"".join(self.blocks))
        whole[offset : offset + len(data)] = data
        self.blocks = [bytes(whole[at : at + BLOCK]) for at in range(0, len(whole), BLOCK)]

    async def lost(self):
        """The rows with a block that gives EIO. All other blocks are right, on every host."""
        rows = set()
        for node in self.simulation.running():
            guest = await Guest.open(node)
            for number, block in enumerate(self.blocks):
                try:
                    assert await guest.read(number * BLOCK) == block, number
                except SheepdogError as error:
                    if error.result != Result.EIO:
                        raise
                    rows.add(number // self.width)
            await guest.volume.aclose()
        return rows

    def shard(self, host):
        (disk,) = self.stores[host].engine._disks.open
        disk.seal()  # the pack has the blocks from now on
        return next(one for one in packed_shards(Path(disk.disk.path)) if one.live and one.name.oid == self.oid)

    def spoil(self, host, block=BAD):
        self.shard(host).overwrite(b"rotten", block * BLOCK)

    def forget_checksums(self, host):
        self.shard(host)
        self.stores[host].engine._disks.open[0].checkpoint()
        self.shard(host).forget_checksums()

    def lose_with_checksum(self, host, sectors):
        """The block becomes unreadable, and nothing is left by which its content could be recognized."""
        self.forget_checksums(host)
        sectors.spoil(*self.shard(host).place(BAD * BLOCK))

    def bad_blocks(self):
        """Of each live shard."""
        stores = [self.stores[node.number].engine for node in self.simulation.running()]
        return [[*store.bad_blocks(key)] for store in stores for key in list(store.keys()) if key.oid == self.oid]

    async def health(self):
        await trio.sleep(10)
        return (await api(self.simulation, self.simulation.running()[0].number).health()).state

    async def scrub(self):
        for node in self.simulation.running():
            node.sheep.scrubber.start()
        await trio.sleep(10)


@pytest.fixture
def on_disk(machines):  # noqa: F811
    def start(scenario, hosts, redundancy):
        async def made(simulation):
            await scenario(simulation, await Disk(simulation, machines.stores).make(hosts, redundancy))

        run(made, setup="init")

    return start


@LAYOUTS
@pytest.mark.parametrize("absent", [0, 1])
def test_a_bad_block_and_a_reboot(on_disk, hosts, redundancy, absent):
    """The guest writes other blocks while the host with the good one is away. That host's return repairs it."""

    async def scenario(simulation, disk):
        disk.spoil(disk.hosts[1 - absent])
        await simulation.kill(disk.hosts[absent])
        await disk.write(0, b"n" * BLOCK)
        await disk.write(BLOCK + 512, b"p" * 512)
        assert await disk.lost() == {BAD}
        await trio.sleep(30)

        await simulation.restart(disk.hosts[absent])
        await simulation.settled()

        assert await disk.health() == "healthy"
        assert not await disk.lost() and not any(disk.bad_blocks())

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize(("hosts", "redundancy"), [(3, "3"), (3, "2:1")])
def test_another_bad_block_on_each_host(on_disk, hosts, redundancy):
    """No shard is intact as a whole, and no block is lost."""

    async def scenario(_, disk):
        for number, host in enumerate(disk.hosts):
            disk.spoil(host, number)

        await disk.scrub()

        assert disk.bad_blocks() == [[]] * 3 and not await disk.lost()
        assert await disk.health() == "healthy"

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize(("hosts", "redundancy"), [(2, "2"), (3, "2:1")])
@pytest.mark.parametrize("damaged", [0, 1])
@pytest.mark.parametrize("first", ["read", "write"])
def test_a_bad_block_without_its_checksum(on_disk, hosts, redundancy, damaged, first):
    """One host has lost both. No guest gets its bytes, and no write computes the parity from them."""

    async def scenario(_, disk):
        host = disk.hosts[damaged]
        disk.spoil(host)
        disk.forget_checksums(host)

        if first == "write":
            await disk.write(BAD * disk.width * BLOCK + 1024, b"p" * 512)

        assert not await disk.lost()
        assert await disk.health() == "healthy" and disk.shard(host).read_bytes().count(b"rotten") == 0

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize(("hosts", "redundancy"), [(1, "1"), (2, "2"), (3, "2:1")])
def test_no_host_has_checksums(on_disk, hosts, redundancy):
    """The guest waits only for the comparison, and not for the scrub."""

    async def scenario(_, disk):
        for host in disk.hosts:
            disk.forget_checksums(host)

        with trio.fail_after(3):
            assert not await disk.lost()

    on_disk(scenario, hosts, redundancy)


async def ask_primary(simulation, disk, how):
    """Has the replicas compared, as after an interrupted write, by the scrub or by ``dog vdi check``."""
    sheep = simulation.nodes[disk.hosts[0]].sheep
    if how == "resync":
        assert not await result_of(sheep.batcher, partial(sheep.gateway.primary.resync_here, disk.oid))
    elif how == "scrub":
        assert not (await sheep.scrubber._repairs.compare(disk.oid)).undecided
    else:
        for host in disk.hosts:
            await simulation.nodes[host].sheep.scrubber._repairs.repair(disk.oid)


@pytest.mark.parametrize("how", ["resync", "scrub", "check"])
@pytest.mark.parametrize("doubt", ["no checksums", "torn log"])
@pytest.mark.parametrize("doubted", [0, 1])
def test_a_doubtful_replica_and_a_corrupt_one(on_disk, doubted, doubt, how):
    """The doubtful one is wrong in a block that the corrupt one verifies. Each block comes from where it is right."""

    async def scenario(simulation, disk):
        host = disk.hosts[doubted]
        disk.spoil(disk.hosts[1 - doubted])
        if doubt == "torn log":
            disk.stores[host].write(ShardKey(disk.oid, REPLICA), b"o" * BLOCK, offset_bytes=0, durable=True)
            simulation.nodes[host].sheep.recovery.resyncer._unproven.doubt_all(True)
        else:
            disk.spoil(host, 0)
            disk.stores[host].engine._disks.open[0].checkpoint()
            disk.shard(host).forget_checksums()

        await ask_primary(simulation, disk, how)

        assert [disk.shard(one).read_bytes(BLOCKS * BLOCK) for one in disk.hosts] == [b"".join(disk.blocks)] * 2
        assert not any(disk.bad_blocks())

    on_disk(scenario, 2, "2")


@pytest.mark.parametrize(("hosts", "redundancy"), [(2, "1"), (3, "2"), (4, "2:1")])
def test_a_block_that_no_host_has(on_disk, hosts, redundancy):
    """The rest is rebuilt and stays writable, also after a snapshot. A write of the whole row ends the damage."""

    async def scenario(simulation, disk):
        for host in disk.hosts:
            disk.spoil(host)
        await simulation.kill(disk.hosts[0])
        await trio.sleep(30)
        if redundancy == "1":
            await simulation.restart(disk.hosts[0])
        await simulation.settled()
        await disk.scrub()
        assert disk.bad_blocks() == [[BAD]] * len(disk.hosts) and await disk.health() != "healthy"

        await disk.write(0, b"n" * BLOCK)
        with pytest.raises(SheepdogError, match="I/O error"):
            await disk.write(BAD * disk.width * BLOCK, b"p" * 512)
        assert await disk.lost() == {BAD}

        await disk.write(BAD * disk.width * BLOCK, b"w" * disk.width * BLOCK)
        await trio.sleep(REWRITTEN_S)
        assert not await disk.lost() and not any(disk.bad_blocks())
        assert not any(node.sheep.scrubber.status()["unrepairable"] for node in simulation.running())

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize(("hosts", "redundancy", "absent"), [(2, "2", 0), (3, "2", 1), (4, "2:1", 0)])
def test_snapshots_while_the_good_block_is_away(on_disk, hosts, redundancy, absent):
    """Each copy of the object inherits the bad block. The host that returns has it only in the first snapshot."""

    async def scenario(simulation, disk):
        disk.spoil(disk.hosts[1 - absent])
        await simulation.kill(disk.hosts[absent])
        await trio.sleep(30)
        for tag in ("first", "second"):
            await api(simulation, simulation.running()[0].number).take_snapshot("disk", tag)
            await disk.write(0, tag.encode().ljust(BLOCK))
        assert await disk.lost() == {BAD}

        await simulation.restart(disk.hosts[absent])
        await simulation.settled()

        assert await disk.health() == "healthy"
        assert not await disk.lost()

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize(("is_torn", "content"), [(True, b"n"), (False, b"n"), (True, b"\0")])
@pytest.mark.parametrize("hosts", [2, 3])
def test_a_lost_checksum_while_the_other_host_is_away(on_disk, hosts, is_torn, content):
    """A torn record had the new checksum. Without one, or with zeros, the equal block may as well be an old one."""

    async def scenario(simulation, disk):
        (torn, away), block = disk.hosts, content * BLOCK
        disk.shard(torn).overwrite(block, BAD * BLOCK)
        disk.stores[away].write(ShardKey(disk.oid, REPLICA), block, offset_bytes=BAD * BLOCK, durable=True)
        disk.blocks[BAD] = block
        simulation.nodes[torn].notes.progress.unproven = is_torn
        await simulation.kill(away)
        await trio.sleep(30)
        await api(simulation, torn).take_snapshot("disk", "first")
        await disk.write(0, b"w" * BLOCK)
        assert await disk.lost() == {BAD}

        await simulation.restart(away)
        await simulation.settled()
        await disk.scrub()

        assert await disk.lost() == (set() if is_torn and any(content) else {BAD})

    on_disk(scenario, hosts, "2")


@pytest.mark.parametrize(("hosts", "redundancy"), [(2, "2"), (3, "2:1")])
def test_a_write_after_a_snapshot(on_disk, hosts, redundancy):
    """The copy of an object with a lost block has that lost block, and nothing else is lost."""

    async def scenario(simulation, disk):
        for host in disk.hosts:
            disk.spoil(host)
        await disk.scrub()
        await api(simulation, 0).take_snapshot("disk", "first")

        await disk.write(0, b"n" * BLOCK)

        assert await disk.lost() == {BAD}

    on_disk(scenario, hosts, redundancy)


@LAYOUTS
def test_an_outdated_block_is_no_repair(on_disk, hosts, redundancy):
    """The block has changed while the host was away, and then went bad on all others."""

    async def scenario(simulation, disk):
        await simulation.kill(disk.hosts[0])
        await disk.write(BAD * disk.width * BLOCK, b"n" * disk.width * BLOCK)
        await simulation.settled()
        for node in simulation.running():
            disk.spoil(node.number)

        await simulation.restart(disk.hosts[0])
        await simulation.settled()
        await disk.scrub()

        assert await disk.lost() == {BAD} and disk.bad_blocks() == [[BAD]] * len(disk.hosts)

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize("bad", [0, 1])
def test_a_write_to_a_part_of_a_bad_block(on_disk, bad):
    """It succeeds after the repair. While the host with the good block is away, it fails and costs nothing."""

    async def scenario(simulation, disk):
        disk.spoil(disk.hosts[bad])
        await disk.write(BAD * BLOCK, b"1" * 512)
        assert disk.bad_blocks() == [[], []]

        disk.spoil(disk.hosts[bad])
        await simulation.kill(disk.hosts[1 - bad])
        with pytest.raises(SheepdogError, match="I/O error"):
            await disk.write(BAD * BLOCK + 512, b"2" * 512)
        await simulation.restart(disk.hosts[1 - bad])
        await simulation.settled()

        assert await disk.health() == "healthy" and not await disk.lost()

    on_disk(scenario, 2, "2")


@pytest.mark.parametrize("is_degraded", [False, True])
@pytest.mark.parametrize("gateway", ["with the bad block", "third"])
def test_the_good_host_dies_during_a_write_to_a_part_of_a_bad_block(on_disk, gateway, is_degraded):
    """Only that host has made the write, so its block no longer matches the checksum that the other one has kept."""

    async def scenario(simulation, disk):
        good, bad = disk.hosts
        if is_degraded:
            await simulation.nodes[0].sheep.control.settings.change([Change(DEGRADED_WRITES, b"", ON)])
        sheep = simulation.nodes[3 - good - bad if gateway == "third" else bad].sheep
        guest, refused = Guest(sheep, await sheep._guest_volumes(lambda: True).open("disk")), trio.Event()
        simulation.nodes[bad].sheep.scrubber._announce = lambda *_: refused.set()
        disk.spoil(bad)
        disk.blocks[BAD] = disk.blocks[BAD][:512] + b"p" * 512 + disk.blocks[BAD][1024:]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(guest.write, BAD * BLOCK + 512, b"p" * 512)
            await refused.wait()
            await simulation.kill(good)
            await trio.sleep(30)
            await simulation.restart(good)
        await guest.volume.aclose()
        await simulation.settled()

        assert not await disk.lost() and not any(disk.bad_blocks())
        assert await disk.health() == "healthy"

    on_disk(scenario, 3, "2")


@pytest.mark.parametrize("doubted", [0, 1])
def test_a_corrupt_replica_that_may_lack_writes(on_disk, doubted):
    """Its host has had a damaged log. A bad block does not make it a source while the other host is away."""

    async def scenario(simulation, disk):
        host, other = disk.hosts[doubted], disk.hosts[1 - doubted]
        sheep, key = simulation.nodes[host].sheep, ShardKey(disk.oid, REPLICA)
        disk.stores[host].write(key, b"o" * BLOCK, offset_bytes=0, durable=True)
        disk.spoil(host)
        sheep.recovery.stale.retire(key, sheep.state.epoch)
        await sheep.recovery.data_lost(sheep.state.epoch, lacks_writes=True)
        await simulation.kill(other)
        await trio.sleep(30)
        assert disk.bad_blocks() == []

        await simulation.restart(other)
        await simulation.settled()

        assert not await disk.lost() and disk.bad_blocks() == [[], []]

    on_disk(scenario, 3, "2")


@LAYOUTS
def test_an_unreadable_sector_and_a_reboot(on_disk, monkeypatch, hosts, redundancy):
    """It costs its row while the other host is away, and the cluster then repairs it."""
    sectors = BadSectors(monkeypatch)

    async def scenario(simulation, disk):
        sectors.spoil(*disk.shard(disk.hosts[0]).place(BAD * BLOCK))
        await simulation.kill(disk.hosts[1])
        await disk.write(0, b"n" * BLOCK)
        assert await disk.lost() == {BAD}

        await simulation.restart(disk.hosts[1])
        await simulation.settled()
        await disk.health()
        assert not await disk.lost() and not any(disk.bad_blocks())

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize(("hosts", "redundancy"), [(3, "2"), (4, "2:1")])
def test_an_unreadable_sector_without_a_checksum_during_a_move(on_disk, monkeypatch, hosts, redundancy):
    """Nothing can prove the shard that is still on its former node, but the search knows that it is current."""
    sectors = BadSectors(monkeypatch)

    async def scenario(simulation, disk):
        disk.lose_with_checksum(disk.hosts[0], sectors)
        await api(simulation, 0).drain_host(simulation.nodes[disk.hosts[-1]].node.id.text)
        await trio.sleep(10)
        await simulation.settled()
        await disk.scrub()

        assert not await disk.lost() and not any(disk.bad_blocks())

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize(
    ("hosts", "redundancy", "bad", "away"), [(3, "2", 0, 1), (3, "2", 1, 0), (3, "2:1", 0, 1), (4, "2:1", 1, 0)]
)
def test_an_unreadable_sector_without_a_checksum_and_a_reboot(
    on_disk, monkeypatch, hosts, redundancy, bad, away, returns
):
    """A write to the object waits for the other host, whose block nothing could prove later, or for its removal."""
    sectors = BadSectors(monkeypatch)

    async def scenario(simulation, disk):
        absent, gateway = simulation.nodes[disk.hosts[away]], simulation.nodes[disk.hosts[bad]]
        address = absent.node.id.text
        disk.lose_with_checksum(gateway.number, sectors)
        await simulation.kill(absent.number)
        await trio.sleep(30)
        guest = Guest(gateway.sheep, await gateway.sheep._guest_volumes(lambda: True).open("disk"))
        disk.blocks[0] = b"n" * BLOCK

        async with trio.open_nursery() as nursery:
            nursery.start_soon(guest.write, 0, disk.blocks[0])
            await trio.sleep(30)
            if returns:
                await simulation.restart(absent.number)
            else:
                await api(simulation, gateway.number).remove_host(address, lost=True, force=True)
        await guest.volume.aclose()
        await simulation.settled()
        await disk.scrub()

        assert await disk.lost() == (set() if returns else {BAD})

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize("is_rewritten", [False, True])
@pytest.mark.parametrize(("hosts", "redundancy", "away"), [(2, "2", 0), (2, "2", 1), (3, "2:1", 2)])
def test_a_sector_is_lost_with_its_checksum_after_the_object_has_changed(
    on_disk, monkeypatch, hosts, redundancy, away, is_rewritten
):
    """No other node takes the place of the absent one. Its block counts, unless a guest has written there since."""
    sectors = BadSectors(monkeypatch)

    async def scenario(simulation, disk):
        await simulation.nodes[0].sheep.control.settings.change([Change(DEGRADED_WRITES, b"", ON)])
        await simulation.kill(disk.hosts[away])
        await trio.sleep(30)
        await disk.write(BAD * disk.width * BLOCK * is_rewritten, b"n" * BLOCK)
        disk.lose_with_checksum(disk.hosts[0 if away else 1], sectors)

        await simulation.restart(disk.hosts[away])
        await simulation.settled()
        await disk.scrub()

        assert await disk.lost() == ({BAD} if is_rewritten else set())

    on_disk(scenario, hosts, redundancy)


@pytest.mark.parametrize("cause", ["damaged side file", "another store"])
def test_lost_checksums_are_replaced_soon(on_disk, cause):
    """The node waits neither for the next pass nor for a restart. It opens another store when its disks return."""

    async def scenario(simulation, disk):
        await trio.sleep(2 * CATCH_UP_S)
        store, sheep, key = disk.stores[0].engine, simulation.nodes[0].sheep, ShardKey(disk.oid, REPLICA)
        if cause == "another store":
            store.forget_checksums()
            sheep.scrubber._shards.store = copy(sheep.scrubber._shards.store)
        else:
            directory = disk.shard(0).directory
            store._disks.open[0].checkpoint()
            for path in directory.glob("*.sums"):
                path.write_bytes(b"rotten")
            store.integrity.check()
        assert not store.known(key)

        await trio.sleep(2 * CATCH_UP_S)

        assert store.known(key) and not sheep.scrubber.status()["started"]

    on_disk(scenario, 2, "2")


def test_a_passing_read_error_of_the_only_replica(on_disk, monkeypatch):
    """The block returns with the disk, and health follows without a scrub or a restart."""
    sectors = BadSectors(monkeypatch)

    async def scenario(_, disk):
        sectors.spoil(*disk.shard(disk.hosts[0]).place(BAD * BLOCK))
        assert await disk.lost() == {BAD}
        await trio.sleep(3 * REWRITTEN_S)
        assert await disk.health() != "healthy"

        sectors.heal()
        assert not await disk.lost()
        await trio.sleep(4 * REWRITTEN_S)
        assert await disk.health() == "healthy"

    on_disk(scenario, 2, "1")


def test_a_bad_block_in_an_object_that_no_volume_needs(on_disk):
    """A lost log has left a stale version of it. Recovery does not wait for an intact one."""

    async def scenario(simulation, disk):
        await api(simulation, 0).take_snapshot("disk", "old")
        disk.oid, store = disk.oid + 1, disk.stores[1].engine
        store.create(ShardKey(disk.oid), b"x" * BLOCK, offset_bytes=0, size_bytes=MiB, sparse=True, durable=True)
        disk.spoil(1, 0)
        asker, holder = (node.sheep for node in simulation.nodes)
        holder.recovery._saved._index.retire(ShardKey(disk.oid), holder.state.epoch)

        assert await asker.recovery.fetched(disk.oid, REPLICA) == Result.NO_OBJ
        assert not asker.recovery.missing.in_vain

    on_disk(scenario, 2, "2")


@pytest.mark.parametrize("spoilt", [1, 2])
def test_bad_blocks_in_what_an_interrupted_creation_has_left(on_disk, spoilt):
    """Too few shards exist for a repair. Each pass finds the corrupt ones once, and counts none as repaired."""

    async def scenario(simulation, disk):
        disk.oid += 1
        placement = simulation.nodes[0].sheep.placer.placement(disk.oid)
        nodes = [next(one for one in simulation.nodes if one.node.id == placement.positions[at]) for at in (0, 1)]
        for index, node in enumerate(nodes[:spoilt]):
            key, store = ShardKey(disk.oid, index), disk.stores[node.number].engine
            store.create(key, b"x" * BLOCK, offset_bytes=0, size_bytes=placement.shard_bytes, sparse=True, durable=True)
            disk.spoil(node.number, 0)

        for _ in range(2):
            await disk.scrub()

            counts = [node.sheep.scrubber.status() for node in nodes[:spoilt]]
            assert [(one["found"], one["repaired"], one["repairing"]) for one in counts] == [(1, 0, 0)] * spoilt
        assert await disk.health() == "healthy" and not await disk.lost()

    on_disk(scenario, 5, "4:1")
