"""Moves to another redundancy and flattening, on simulated clusters: under guests, operators and dying hosts."""

from collections import Counter

import pytest
import trio

from sheepdog.contracts.store import REPLICA
from sheepdog.daemon.repair.recovery.transfer.staging import Staging
from sheepdog.errors import InvalidParameters
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.policy import CopyPolicy

from .cases import seeds, slow_except
from .guests import Guest, SharedDisk
from .managing import MiB, api, read, stored_keys
from .operations import run

BLOCK = 4096
STILL = range(2, 6)  # the objects that only the test writes; the guests have the first two


class Scene:
    """The volume ``disk`` with two snapshots and a deleted one between them, and what each of them must read."""

    def __init__(self, simulation):
        self.simulation = simulation
        self.random = simulation.fork_random()
        self.content = {None: {}}

    @property
    def api(self):
        """That of the gateway, which never dies."""
        return api(self.simulation, len(self.simulation.nodes) - 1)

    async def build(self, redundancy="3", hosts=4):
        await self.simulation.start(hosts)
        await self.simulation.format(copies=3, shift=20)
        await self.simulation.start(1, gateways=True)
        await self.simulation.settled()
        self.volume = await self.api.create_volume("disk", 8 * MiB, redundancy=redundancy)
        for tag, indexes in (("first", STILL), ("deleted", STILL[1:]), ("last", STILL[2:]), (None, STILL[3:])):
            await self.write(indexes)
            if tag is not None:
                await self.snapshot(tag)
        await self.delete_snapshot("deleted")
        return self

    async def write(self, indexes):
        guest = await Guest.open(self.simulation.nodes[-1], (await self.api.get_volume(self.volume)).name)
        for index in indexes:
            at, data = index * MiB + self.random.randrange(4) * 63 * BLOCK, self.random.randbytes(BLOCK)
            await guest.write(at, data)
            self.content[None][at] = data
        await guest.volume.aclose()

    async def snapshot(self, tag):
        await self.api.take_snapshot(self.volume, tag)
        self.content[tag] = dict(self.content[None])

    async def delete_snapshot(self, tag):
        await self.api.wait(await self.api.delete_snapshot(((await self.api.get_volume(self.volume)).name, tag)))
        del self.content[tag]

    async def check(self):
        name = (await self.api.get_volume(self.volume)).name
        for tag, blocks in self.content.items():
            for at, data in blocks.items():
                assert await read(self.simulation, name, at, BLOCK, tag) == data, f"byte {at} of {tag}"

    async def finish(self, job, redundancy):
        """The job ends, everything has that redundancy and no other shard is left, and all data is as it was."""
        with trio.fail_after(600):
            await self.api.wait(job)
        await self.simulation.settled()
        await trio.sleep(5)
        records = [await self.api.get_volume(self.volume), *await self.api.list_snapshots(self.volume)]
        assert {one.redundancy for one in records} == {redundancy}
        wanted = CopyPolicy.parse(redundancy)
        indexes = Counter(range(wanted.copies) if wanted.policy else [REPLICA] * wanted.copies)
        assert self.shards() and all(its == indexes for its in self.shards().values()), self.shards()
        assert not any(list(node.open_store().stale_keys()) for node in self.simulation.running() if not node.gateway)
        await self.check()

    def shards(self):
        found = {}
        for key in stored_keys(self.simulation):
            if is_data(key.oid):
                found.setdefault(key.oid, Counter())[key.index] += 1
        return found


def on_thin(scenario, seed=1):
    run(scenario, seed, setup="init")


async def restart_all(simulation, random, power=True):
    hosts = [node.number for node in simulation.nodes]
    for number in hosts:
        await simulation.kill(number, power=power)
    for number in random.sample(hosts, len(hosts)):
        await simulation.restart(number)
    await simulation.settled()


@pytest.mark.parametrize("way", slow_except(["3 2:1", "2:1 2 3 1", "1 2:2 2:1 3"], "3 2:1"))
def test_there_and_back_under_guests(way):
    """Guests on two nodes see no error, snapshots keep their ids, and the result survives a power failure."""

    async def scenario(simulation):
        first, *later = way.split()
        scene = await Scene(simulation).build(first)
        before = await scene.api.list_snapshots()
        for redundancy in later:
            guests = [await Guest.open(node) for node in simulation.nodes[-2:]]
            disk = SharedDisk(guests, 2, scene.random)
            async with trio.open_nursery() as tasks:
                disk.run(tasks)
                job = await scene.api.move_volume("disk", redundancy=redundancy)
                assert await api(simulation, 1).move_volume("disk", redundancy=redundancy) == job
                assert job.what in [one.what for one in await scene.api.list_jobs()]
                await scene.api.wait(job)
                disk.going = False
            for guest in guests:
                await guest.volume.aclose()
            await scene.finish(job, redundancy)
            await restart_all(simulation, scene.random)
            await scene.finish(job, redundancy)
        assert [(one.id, one.tag) for one in await scene.api.list_snapshots()] == [(one.id, one.tag) for one in before]

    on_thin(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-3"))
@pytest.mark.parametrize("fault", ["leader", "any", "lost", "all"])
def test_hosts_die(fault, seed):
    """At any moment of a move, any host can die or all can lose power, and every byte stays readable."""

    async def scenario(simulation):
        random = simulation.fork_random()
        old, new = random.choice([("3", "2:1"), ("2:1", "3"), ("2:2", "2:1"), ("2", "3")])
        scene = await Scene(simulation).build(old, hosts=5)
        job = await scene.api.move_volume("disk", redundancy=new)
        if random.random() < 0.5:
            await trio.sleep(random.uniform(0, 2.5))
        else:  # just when the first member has switched
            epoch = simulation.nodes[0].sheep.state.epoch
            with trio.fail_after(60):
                while all(node.sheep.state.epoch == epoch for node in simulation.nodes):
                    await trio.sleep(0.001)
            await trio.sleep(random.choice((0, 0.003, 0.02, 0.1)))
        if fault == "all":
            await restart_all(simulation, random)
        else:
            victim = 0 if fault == "leader" else random.randrange(5)
            await simulation.kill(victim, power=True)
            await scene.check()
            await trio.sleep(random.choice((0, 20)))
            if fault != "lost":
                await simulation.restart(victim)
        await scene.check()
        await scene.finish(job, new)

    on_thin(scenario, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-3"))
def test_a_second_operator(seed):
    """Snapshots, rollbacks, renames, resizes and other moves during a move change nothing but its duration."""

    async def scenario(simulation):
        scene = await Scene(simulation).build()
        random, redundancy = scene.random, "2:1"
        job = await scene.api.move_volume("disk", redundancy=redundancy)
        for number in range(8):
            await trio.sleep(random.uniform(0, 0.6))
            tags = sorted(filter(None, scene.content))
            name = (await scene.api.get_volume(scene.volume)).name
            match random.choice(["snapshot", "rollback", "rename", "resize", "delete", "move", "write"]):
                case "snapshot":
                    await scene.snapshot(f"s{number}")
                case "rollback" if tags:
                    await scene.api.roll_back((name, tag := random.choice(tags)))
                    scene.content[None] = dict(scene.content[tag])
                case "rename":
                    await scene.api.rename_volume(scene.volume, f"disk{number}")
                case "resize":
                    await scene.api.resize_volume(scene.volume, (9 + number) * MiB)
                case "delete" if tags:
                    await scene.delete_snapshot(random.choice(tags))
                case "move":
                    redundancy = random.choice(["2", "3", "2:1", "2:2"])
                    job = await scene.api.move_volume(scene.volume, redundancy=redundancy)
                case _:
                    await scene.write(STILL)
        await scene.finish(job, redundancy)

    on_thin(scenario, seed)


@pytest.mark.slow
def test_a_stale_host_founds_the_cluster():
    """A host that missed the move starts first after a total outage, and the new redundancy still wins."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(hosts=5)
        await simulation.kill(0)
        await scene.finish(job := await scene.api.move_volume("disk", redundancy="2:1"), "2:1")
        for node in simulation.running():
            await simulation.kill(node.number, power=True)
        for node in simulation.nodes:
            await simulation.restart(node.number)
            await trio.sleep(1)
        await simulation.settled()
        await scene.finish(job, "2:1")

    on_thin(scenario)


@pytest.mark.slow
def test_old_replicas_stay_if_a_shard_was_never_staged(monkeypatch):
    """With a planted bug that skips an object, the cleanup after the switch does not remove its only data."""
    due = Staging._is_due
    monkeypatch.setattr(Staging, "_is_due", lambda self, oid, *more: oid & 0xFF != 2 and due(self, oid, *more))

    async def scenario(simulation):
        scene = await Scene(simulation).build()
        await scene.api.move_volume("disk", redundancy="2:1")
        await trio.sleep(60)
        stale = [key for node in simulation.nodes[:-1] for key, _ in node.open_store().stale_keys()]
        assert len([key for key in stale if is_data(key.oid) and key.oid & 0xFF == 2]) == 3

    on_thin(scenario)


@pytest.mark.slow
def test_refusals_and_waiting():
    """What cannot work is refused at once, a job says why it waits, and a deletion removes what was staged."""

    async def scenario(simulation):
        scene = await Scene(simulation).build()
        await scene.api.create_volume("huge", MiB, hyper=True)
        await scene.api.create_volume("cached", MiB, write_back=True)
        await scene.api.create_volume("coarse", MiB, object_bytes=32 * MiB)
        for name, redundancy, why in (
            ("disk", "4:2", "needs 6 zones"), ("disk", "3:1", "such as 4:2"), ("huge", "2", "hypervolume"),
            ("cached", "2:1", "write-through"), ("coarse", "2:1", "at most 16 MB"), ("disk", "", "name a disk class"),
        ):  # fmt: skip
            with pytest.raises(InvalidParameters, match=why):
                await scene.api.move_volume(name, redundancy=redundancy)

        job = await scene.api.move_volume("disk", redundancy="2:2")
        await simulation.until(lambda: any(key.index >= 0 for key in stored_keys(simulation)), "a staged shard")
        await simulation.kill(3)
        await trio.sleep(60)
        assert (await scene.api.get_job(job)).what.endswith("which waits: 4 zones are needed, and 3 are up")
        await scene.check()
        await scene.api.delete_volume("disk")
        assert (await scene.api.get_job(job)).finished
        await trio.sleep(20)
        owners = {one.vid for one in await scene.api.list_snapshots()}
        assert all(set(its) == {REPLICA} for oid, its in scene.shards().items() if vid_of(oid) in owners)

    on_thin(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-3"))
def test_flatten(seed):
    """A clone that is attached elsewhere and written meanwhile ends up with only its own objects, although the leader
    dies. Deleting the parent then frees all of the parent's."""

    async def scenario(simulation):
        scene = await Scene(simulation).build()
        parent, scene.volume = scene.volume, await scene.api.clone_snapshot(("disk", "last"), "clone")
        scene.content = {None: scene.content["last"]}
        await scene.api.attach("clone", simulation.nodes[-1].host)
        job = await scene.api.flatten_volume("clone")
        await trio.sleep(scene.random.uniform(0.1, 0.4))
        async with trio.open_nursery() as tasks:
            tasks.start_soon(scene.write, STILL[::2])
            await trio.sleep(scene.random.uniform(0, 0.1))
            await simulation.kill(0)
        with trio.fail_after(300):
            await scene.api.wait(job)

        clone = await scene.api.get_volume("clone")
        assert (clone.shared_bytes, clone.allocated_bytes) == (0, len(STILL) * MiB)
        for snapshot in await scene.api.list_snapshots(parent):
            await scene.api.wait(await scene.api.delete_snapshot(snapshot))
        await scene.api.wait(await scene.api.delete_volume(parent))
        await trio.sleep(20)
        assert {vid_of(oid) for oid in scene.shards()} == {clone.vid}
        await scene.check()

    on_thin(scenario, seed)
