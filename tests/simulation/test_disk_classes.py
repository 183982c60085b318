"""Volumes stay on the hosts of their disk class, and move between classes while hosts fail.

The simulated store has no packs, so each host has one class. The tests of real nodes mix them.
"""

from __future__ import annotations

import pytest
import trio
from tests.support.simulation.cluster import SimulatedSheep

from sheepdog.daemon.control.catalog.vid_rows import VidRows
from sheepdog.errors import InvalidParameters
from sheepdog.management.api import Management
from sheepdog.management.errors import Unsafe
from sheepdog.model.ids import data_oid, inode_oid, is_data
from sheepdog.model.inode import map_offset

from .cases import seeds
from .guests import Guest, SharedDisk
from .operations import OBJECT_BYTES, Refused, Site, run
from .outages import POLICY_2_1, Scene
from .test_draining import drain, slow_down

OBJECTS = 12
SSD, HDD = {0, 1, 2, 3}, {4, 5, 6}


@pytest.fixture(autouse=True)
def classes(monkeypatch):
    make = SimulatedSheep.__init__

    def make_with_class(node, *arguments, **options):
        make(node, *arguments, **options)
        node.disk_class = "hdd" if node.number in HDD else "ssd"

    monkeypatch.setattr(SimulatedSheep, "__init__", make_with_class)


class ClassSite(Site):
    """The volume of the site is in the class ssd."""

    async def build(self, hosts=7, policy=0):
        await self.simulation.start(hosts)
        await self.simulation.format(shift=20, policy=policy)
        self.vid = (await self.api.create_volume("fast", OBJECTS << 20, disk_class="SSD")).vid
        client = self.simulation.client("writer")
        for index in range(OBJECTS):
            self.content[index] = self.simulation.random.randbytes(OBJECT_BYTES)
            await client.create(data_oid(self.vid, index), self.content[index])
            await client.write(inode_oid(self.vid), map_offset(index), self.vid.to_bytes(4, "little"))
        return self

    @property
    def api(self):
        return Management(self.simulation.running()[0].sheep.control.channel)

    def hosts(self):
        """The running hosts that have data objects of any volume."""
        running = self.simulation.running()
        return {node.number for node in running if any(is_data(key.oid) for key in node.open_store().keys())}  # noqa: SIM118  a store is no mapping

    async def check_in(self, hosts):
        await self.simulation.settled()
        assert self.hosts() <= hosts and self.replicas() == 3 * OBJECTS
        await self.check()

    async def restart_all(self):
        await Scene(self.simulation).crash()
        await Scene(self.simulation).start(*reversed(range(len(self.nodes))))
        await self.simulation.settled()


@pytest.mark.slow
def test_snapshots_and_clones_inherit_the_class(monkeypatch):
    """Only the first volume of a class starts an epoch. The inodes alone remember the class through an outage."""

    async def scenario(simulation):
        site = await ClassSite(simulation).build()
        api, epoch = site.api, site.nodes[0].sheep.state.epoch
        snapshot = await api.take_snapshot("fast", "first")
        await api.clone_snapshot(snapshot, "clone")
        await api.roll_back(snapshot)
        await api.rename_volume("fast", "renamed")
        for name in ("renamed", "clone"):
            await (await Guest.open(site.nodes[5], name)).write(0, bytes(4096))
        await api.create_volume("second", 1 << 20, disk_class="ssd")
        await api.clone_snapshot(snapshot, "anywhere", disk_class="any")
        assert site.nodes[0].sheep.state.epoch == epoch
        await api.clone_snapshot(snapshot, "slow", disk_class="hdd")
        await Scene(simulation).crash()
        monkeypatch.setattr(VidRows, "resume", lambda _: None)
        await Scene(simulation).start(*range(7))

        await site.check_in(SSD)
        found = {volume.name: volume.disk_class for volume in await site.api.list_volumes()}
        assert found == {"renamed": "ssd", "clone": "ssd", "second": "ssd", "anywhere": "", "slow": "hdd"}
        guest = await Guest.open(site.nodes[0], "slow")
        await guest.write(4096, bytes(4096))
        assert await guest.read(0) == site.content[0][:4096] and site.hosts() >= HDD

    run(scenario)


@pytest.mark.slow
def test_recovery_drain_and_growth_keep_the_class():
    """Other disks stand in only while the class has too few zones, and health says so."""

    async def scenario(simulation):
        site = await ClassSite(simulation).build()
        await site.down(0)
        await site.check_in(SSD)
        with pytest.raises(Refused, match=r"volumes of class ssd need 3 zones, and without .* the class has 2"):
            await site.command("drain", 1)
        await site.down(1)
        await site.check_in(SSD | HDD)
        assert (await site.health())["the disk class ssd has 2 zones, and its volumes need 3"] == 1
        await site.api.create_volume("during-a-reboot", 1 << 20, disk_class="ssd")
        await site.down(2, 3)
        await site.write(0)
        for number in SSD:
            await site.up(number)
        await site.check_in(SSD)
        await simulation.start(1)
        await drain(site, 0)
        await site.api.balance()
        await site.check_in({1, 2, 3, 7})
        assert site.stored(7)

    run(scenario)


@pytest.mark.slow
def test_refusals():
    """Each names the cause, and leaves nothing behind."""

    async def scenario(simulation):
        site = await ClassSite(simulation).build(6)
        with pytest.raises(InvalidParameters, match="needs 3 zones, and the disk class hdd has 2"):
            await site.api.create_volume("new", 1 << 20, disk_class="hdd")
        with pytest.raises(InvalidParameters, match="no disk has the class sdd; the disks have the classes hdd, ssd"):
            await site.api.move_volume("fast", disk_class="sdd")
        with pytest.raises(Refused, match="is not a disk class"):
            await site.ask("create", name=b"new", size=512, **{"class": "a b"})
        await simulation.start(1)
        for number in HDD:
            site.nodes[number].medium.capacity_bytes = site.nodes[number].open_store().usage().used_bytes + 100_000
        for _ in ("during the recovery", "after it"):
            with pytest.raises(Unsafe, match=r"the disks of class hdd on .* would be \d+ % full"):
                await site.api.move_volume("fast", disk_class="hdd")
            await trio.sleep(10)

        assert [(volume.name, volume.disk_class) for volume in await site.api.list_volumes()] == [("fast", "ssd")]
        classes = (await site.api.capacity()).classes
        assert {name: (its.zones, its.provisioned_bytes) for name, its in classes.items()} == {
            "hdd": (3, 0),
            "ssd": (4, OBJECTS << 20),
        }

    run(scenario)


def test_a_leaving_disk_does_not_count():
    """A node leaves its class while a module takes its only disk of that class out of use, and then returns."""
    leaving = []

    def load(context):
        context.member.add_leaving_disks(lambda: context.member.disks() if context.state.me.id.text in leaving else ())

    async def scenario(simulation):
        site = await ClassSite(simulation).build(4)
        await site.down(3)
        site.nodes[3].modules = {"leaving": load}
        await site.up(3)

        for names, count in (([site.nodes[3].address], 3), ([], 4)):
            leaving[:] = names
            await trio.sleep(5)
            assert len(site.nodes[0].sheep.state.ring.classes.sizes["ssd"]) == count

    run(scenario)


def test_a_classic_cluster_has_no_classes():
    """Its placement is the original's, whatever its disks are."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format()
        with pytest.raises(InvalidParameters, match="a classic cluster has no disk classes"):
            await ClassSite(simulation).api.create_volume("fast", 1 << 20, disk_class="ssd")

    run(scenario, setup="classic")


@pytest.mark.slow
@pytest.mark.parametrize("policy", [0, POLICY_2_1])
def test_a_move_keeps_the_full_redundancy(policy):
    """In the middle of it the cluster survives as many lost hosts as before, and an outage of all of them."""

    async def scenario(simulation):
        site = await ClassSite(simulation).build(policy=policy)
        slow_down(site)
        job = await site.api.move_volume("fast", disk_class="hdd")
        await trio.sleep(4)
        (listed,) = (one for one in await site.api.list_jobs() if one.id == job.id)
        assert listed.what == "move of fast to class hdd" and 0 < listed.done < listed.total
        assert await site.api.move_volume("fast", disk_class="hdd") == job
        await site.write(OBJECTS - 1)
        lost = (0,) if policy else (0, 1)
        await site.down(*lost)
        await site.check()
        for number in lost:
            await site.up(number)
        await site.restart_all()

        assert (await site.api.wait(job)).finished
        await site.check_in(HDD)
        assert not any(list(site.nodes[number].open_store().stale_keys()) for number in SSD)
        await site.api.take_snapshot("fast", "moved")
        clone = await site.api.clone_snapshot(("fast", "moved"), "clone")
        assert clone.disk_class == (await site.api.get_volume("fast")).disk_class == "hdd"

    run(scenario)


@pytest.mark.slow
def test_a_clone_moves_the_data_of_a_deleted_parent():
    """While the parent exists, its data stays in the parent's class."""

    async def scenario(simulation):
        site = await ClassSite(simulation).build()
        api = site.api
        snapshot = await api.take_snapshot("fast", "first")
        await api.clone_snapshot(snapshot, "clone")
        await api.wait(await api.move_volume("clone", disk_class="hdd"))
        await site.check_in(SSD)
        await api.wait(await api.delete_volume("fast"))
        await api.wait(await api.delete_snapshot(snapshot))
        await api.wait(await api.move_volume("clone", disk_class="hdd"))

        await site.check_in(HDD)

    run(scenario)


@pytest.mark.slow
def test_the_trash_and_a_reused_name():
    """A restored volume keeps its anchor and class. A clone that takes over a name moves without its parent."""

    async def scenario(simulation):
        site = await ClassSite(simulation).build()
        api, table = site.api, site.nodes[0].sheep.state.vdis
        await api.set_trash_retention(3600)
        snapshot = await api.take_snapshot("fast", "first")
        volume = await api.get_volume("fast")
        await api.delete_volume(volume)
        restored = await api.restore_volume(volume)
        assert restored.disk_class == "ssd" and table.anchors[restored.vid] == site.vid
        await api.create_volume("other", 1 << 20)
        await api.take_snapshot("other", "left")
        await api.wait(await api.delete_volume("other", permanent=True))
        await api.clone_snapshot(snapshot, "other")
        await api.wait(await api.move_volume("other", disk_class="hdd"))

        await site.check_in(SSD)

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("policy", [0, POLICY_2_1])
def test_moves_under_load(policy, seed):
    """Guests see no error and no old data, while snapshots are taken and any host dies at any time of a move."""

    async def scenario(simulation):
        site, rng = await ClassSite(simulation).build(policy=policy), simulation.fork_random()
        await simulation.start(2, gateways=True)
        api = Management(site.nodes[7].sheep.control.channel)
        await api.create_volume("disk", 2 << 20, disk_class="ssd")
        disk = SharedDisk([await Guest.open(node) for node in site.nodes[7:]], 2, rng)
        async with trio.open_nursery() as nursery:
            disk.run(nursery)
            for name in ("any", "hdd") if seed % 2 else ("hdd", "ssd"):
                await trio.sleep(rng.uniform(0, 1))
                await api.take_snapshot("disk", "")
                jobs = [await api.move_volume(volume, disk_class=name) for volume in ("fast", "disk")]
                await trio.sleep(rng.choice((0, 0.01, 0.05, 0.3)))
                victim = rng.randrange(7)
                await simulation.kill(victim, power=True)
                await trio.sleep(rng.uniform(0, 3))
                await simulation.restart(victim)
                for job in jobs:
                    await api.wait(job)
                await simulation.until(simulation.is_settled, "the host to return")
            disk.going = False

        assert disk.reads
        await site.check_in(HDD if seed % 2 else SSD)

    run(scenario, seed)
