"""A clone writes to overlays on the nodes of its template, and moves the busy ones to its own nodes."""

from contextlib import suppress

import pytest
import trio
from tests.support.fakes.store import MemoryStore
from tests.support.simulation import cluster
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.control.catalog.vid_rows import VidRows
from sheepdog.daemon.data.volume_io import object_requests
from sheepdog.daemon.data.volume_io.overlay_writes import OverlayWrites
from sheepdog.errors import SheepdogError
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import data_oid, inode_oid, is_data, vid_of
from sheepdog.model.inode import map_offset
from sheepdog.model.overlays import LEVEL_SHIFT, is_overlay, is_overlay_of
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result

from .cases import seeds
from .guests import BLOCK, ZEROS, Guest, MiB
from .managing import api, read, stored_keys
from .test_faults import broken_connections
from .test_open_volumes import data_path_cut, isolated, restarted
from .test_reshaping import on_thin, restart_all

OBJECTS, BLOCKS = 8, 4  # of the volume; that are used of each object
DATA = b"d" * BLOCK


class Clone:
    """The volume ``disk``, a clone of ``template`` on five hosts, and what it must read."""

    @classmethod
    async def make(cls, simulation, redundancy="3", objects=OBJECTS):
        self = cls()
        self.simulation, self.random = simulation, simulation.fork_random()
        await simulation.start(5)
        await simulation.format(copies=3, shift=20)
        self.template = (await self.api.create_volume("template", objects * MiB, redundancy=redundancy)).vid
        self.guest, self.content = await Guest.open(simulation.nodes[0], "template"), {}
        for index in range(objects):
            for block in range(BLOCKS):
                await self.write(index, block)
        self.original = dict(self.content)
        await self.clone("template", "disk")
        return self

    @property
    def api(self):
        return api(self.simulation, 0)

    @property
    def device(self):
        return self.guest.volume.shared.device

    async def clone(self, parent, name):
        await self.guest.volume.aclose()
        await self.api.take_snapshot(parent, "base")
        await self.api.clone_snapshot((parent, "base"), name)
        self.guest = await Guest.open(self.simulation.nodes[0], name)

    async def write(self, index, block=0, guest=None):
        at, data = index * MiB + block * BLOCK, self.random.randbytes(8) * (BLOCK // 8)
        await (guest or self.guest).write(at, data)
        self.content[at] = data

    async def touch(self, indexes=range(OBJECTS)):
        for index in indexes:
            await self.write(index)
        await trio.sleep(1)

    async def heat(self, index):
        """Writes enough for a move."""
        for _ in range(2):
            await self.guest.write(index * MiB + MiB // 2, bytes(MiB // 2))
        await trio.sleep(1)

    def levels(self):
        return [owner >> LEVEL_SHIFT for owner in self.device.map.owners]

    def nodes(self, owner, index):
        return self.guest.sheep.gateway.placer.placement(data_oid(owner, index)).replica_nodes

    def overlays(self):
        return {key.oid for key in stored_keys(self.simulation) if is_overlay(key.oid)}

    async def check(self, name="disk", tag=None, content=None):
        content = content or self.content
        for first in range(0, max(content), MiB):
            wanted = b"".join(content[first + block * BLOCK] for block in range(BLOCKS))
            same = await read(self.simulation, name, first, len(wanted), tag) == wanted
            assert same, f"stale data in object {first // MiB}"


@pytest.mark.slow
@pytest.mark.parametrize("redundancy", ["3", "2:1"])
def test_busy_objects_move(redundancy):
    """Objects begin on the template's nodes. The first one and the busy one move, and leave nothing behind."""

    async def scenario(simulation):
        disk = await Clone.make(simulation, redundancy)
        await disk.touch()
        await disk.heat(5)

        assert disk.levels() == [0, 1, 1, 1, 1, 0, 1, 1] and len(disk.overlays()) == 6
        for index, owner in enumerate(disk.device.owners):
            assert (disk.nodes(owner, index) == disk.nodes(disk.template, index)) == (index not in (0, 5))
        await disk.check()
        await disk.check("template", "base", disk.original)

    on_thin(scenario)


@pytest.mark.slow
def test_generations_and_clones_of_clones(monkeypatch):
    """Each copy is placed like its source, also after all hosts have lost power and their lists of volumes."""

    async def scenario(simulation):
        disk = await Clone.make(simulation)
        await disk.touch(range(4))
        await disk.api.take_snapshot("disk", "older")
        await disk.touch(range(1, 4))
        sources = list(disk.device.owners)
        await disk.clone("disk", "grandchild")
        monkeypatch.setattr(VidRows, "resume", lambda _: None)
        await restart_all(simulation, disk.random)
        disk.guest = await Guest.open(simulation.nodes[1], "grandchild")

        await disk.touch(reversed(range(OBJECTS)))

        assert disk.levels() == [1, 1, 2, 2, 2, 2, 2, 0]
        assert all(disk.nodes(disk.device.owners[at], at) == disk.nodes(sources[at], at) for at in range(7))
        await disk.check("grandchild")

    on_thin(scenario)


@pytest.mark.slow
def test_overlays_outlive_their_makers():
    """They need neither the template nor the generation that made them, and go with the last volume that uses them."""

    async def scenario(simulation):
        disk = await Clone.make(simulation)
        await disk.touch()
        await disk.api.take_snapshot("disk", "maker")
        for snapshot in (("disk", "maker"), ("template", "base")):
            await disk.api.wait(await disk.api.delete_snapshot(snapshot))
        await disk.api.wait(await disk.api.delete_volume("template"))
        await simulation.start(3)
        await simulation.settled()
        await trio.sleep(10)

        await disk.check()
        assert len(disk.overlays()) == 7 and all(simulation.check_copies(oid, 3) for oid in disk.overlays())
        await disk.guest.volume.aclose()
        await disk.api.wait(await disk.api.delete_volume("disk"))
        await trio.sleep(10)
        assert not [key for key in stored_keys(simulation) if is_data(key.oid)]

    on_thin(scenario)


@pytest.mark.slow
def test_discards_free_an_overlay():
    """It goes when no data is left in it, and otherwise keeps its other blocks."""

    async def scenario(simulation):
        disk = await Clone.make(simulation)
        await disk.touch(range(4))

        await disk.guest.trim(1 * MiB, MiB)
        await disk.guest.trim(2 * MiB, BLOCKS * BLOCK)
        await disk.guest.trim(3 * MiB, BLOCK)

        assert list(disk.device.owners[1:3]) == [0, 0] and len(disk.overlays()) == 1
        assert [await disk.guest.read(3 * MiB + at) for at in (0, BLOCK)] == [ZEROS, disk.content[3 * MiB + BLOCK]]

    on_thin(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("job", ["flatten", "move"])
def test_reshaping_under_a_guest(job):
    """The volume ends without overlays, and its snapshot keeps them."""

    async def scenario(simulation):
        disk = await Clone.make(simulation)
        await disk.touch()
        await disk.api.take_snapshot("disk", "kept")
        kept = dict(disk.content)
        await disk.touch()

        await (disk.api.flatten_volume("disk") if job == "flatten" else disk.api.move_volume("disk", redundancy="2:1"))
        with trio.fail_after(120):
            while await disk.api.list_jobs():
                await disk.write(disk.random.randrange(OBJECTS))
        await simulation.settled()

        assert not any(disk.levels()) and len(disk.overlays()) == 7
        await disk.check()
        await disk.check(tag="kept", content=kept)

    on_thin(scenario)


@pytest.mark.slow
def test_a_move_whose_map_write_seems_to_fail():
    """The inode names the copy and the overlay is still there. The next write must not go to the overlay."""

    async def scenario(simulation):
        disk = await Clone.make(simulation)
        await disk.touch()
        store = disk.device.map.store
        disk.device.map.store = lambda changes, done, client: store(changes, lambda _: done({3: Result.EIO}), client)
        for node in simulation.nodes:
            node.sheep.gateway.changes.references.release = lambda drop, done: done(0)
        await disk.heat(3)
        disk.device.map.store = store

        await disk.write(3)

        await disk.check()

    on_thin(scenario)


@pytest.mark.slow
def test_a_move_without_space():
    """The guest keeps using the overlay."""

    async def scenario(simulation):
        disk = await Clone.make(simulation)
        await disk.touch()
        disk.device.io.submit_create = lambda oid, offset, data, done, **_: done(Result.NO_SPACE, None)

        await disk.heat(3)
        await disk.write(3)

        assert disk.levels()[3]
        await disk.check()

    on_thin(scenario)


@pytest.mark.slow
def test_a_move_that_comes_after_the_snapshot():
    """Its map write is refused, because it would remove an overlay that the next generation uses."""

    async def scenario(simulation):
        disk = await Clone.make(simulation)
        await disk.touch()
        vid = disk.device.vid
        await disk.api.take_snapshot("disk", "frozen")

        with pytest.raises(SheepdogError) as raised:
            await disk.guest.sheep.objects.write(inode_oid(vid), map_offset(3), vid.to_bytes(4, "little"))

        assert raised.value.result == Result.READONLY
        await disk.check(tag="frozen")

    on_thin(scenario)


@pytest.mark.slow
def test_a_classic_reader_follows_a_move():
    """An overlay that was freed instead is an error, even if an interrupted move has left a copy of it."""

    async def scenario(simulation):
        disk, classic = await Clone.make(simulation), simulation.client("classic")
        await disk.touch()
        moved, freed = (data_oid(disk.device.owners[index], index) for index in (3, 4))

        await disk.heat(3)
        await disk.guest.trim(4 * MiB, MiB)
        await disk.guest.sheep.objects.create(data_oid(vid_of(freed), 4), 0, DATA)

        assert moved not in disk.overlays() and await classic.read(moved, 0, BLOCK) == disk.content[3 * MiB]
        assert (await classic.request(Request(Op.READ_OBJ, oid=freed, data_length=BLOCK))).result == Result.NO_OBJ

    on_thin(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("overlaid", [True, False], ids=["overlay is there", "overlay is new"])
def test_a_slow_classic_writer(overlaid):
    """A guest writes between the client's copy and its map write. No acknowledged write of either is lost."""

    async def scenario(simulation):
        disk, classic = await Clone.make(simulation), simulation.client("classic")
        await disk.touch(range(4 if overlaid else 3))
        vid = disk.device.vid

        await classic.create(data_oid(vid, 3), DATA, BLOCK, cow_oid=data_oid(disk.template, 3))
        await disk.touch([2, 3])
        entry = vid.to_bytes(4, "little")
        late = await classic.request(
            Request(Op.WRITE_OBJ, flags=Flag.WRITE, oid=inode_oid(vid), offset=map_offset(3), data_length=4, body=entry)
        )

        assert late.result == (0 if overlaid else Result.EIO)
        await disk.check(content=disk.content | ({3 * MiB + BLOCK: DATA} if overlaid else {}))

    on_thin(scenario)


def under_load(seed, redundancy, faults, objects=24):
    """Each used block of two objects at a time has a writer that reads its writes back, through two gateways."""

    async def scenario(simulation):
        disk = await Clone.make(simulation, redundancy, objects)
        rng, guests = disk.random, [disk.guest, await Guest.open(simulation.nodes[1])]
        seen = set()

        async def writer(index, block):
            at = index * MiB + block * BLOCK
            for _ in range(4):
                await trio.sleep(rng.uniform(0, 0.02))
                guest, action = guests[rng.random() < 0.03], rng.random()
                if action < 0.1:
                    await guest.zero(at, BLOCK)
                    disk.content[at] = ZEROS
                elif action < 0.2:
                    await guest.write(index * MiB + MiB // 2, bytes(MiB // 2))
                else:
                    await disk.write(index, block, guest)
                same = await rng.choice(guests).read(at) == disk.content[at]
                assert same, f"stale data at byte {at}"
                seen.add(is_overlay_of(disk.device.vid, disk.device.owners[index]))

        async def snapshot(tag):
            await trio.sleep(rng.uniform(0, 0.2))
            with suppress(SheepdogError):
                await api(simulation, 2).take_snapshot("disk", tag)

        async def fault():
            await trio.sleep(rng.uniform(0, 0.2))
            await rng.choice(faults)(simulation, rng)
            await simulation.settled()

        for first in range(0, objects, 2):
            async with trio.open_nursery() as nursery:
                for number in range(2 * BLOCKS):
                    nursery.start_soon(writer, first + number % 2, number // 2)
                if rng.random() < 0.3:
                    nursery.start_soon(snapshot, f"s{first}")
                if faults and rng.random() < 0.3:
                    nursery.start_soon(fault)
        await simulation.idle()
        assert seen == {True, False}
        await disk.check()
        await disk.check("template", "base", disk.original)

    on_thin(scenario, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("redundancy", ["3", "2:1"])
def test_moves_under_faults(redundancy, seed):
    """No request fails and no read is stale while hosts die and networks are cut."""
    under_load(seed, redundancy, (restarted, isolated, data_path_cut, broken_connections))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-4"))
@pytest.mark.parametrize("victims", ["gateway", "all"])
def test_power_fails_during_a_move(victims, seed):
    """Acknowledged writes survive, and so does the next write through another gateway."""

    async def scenario(simulation):
        disk = await Clone.make(simulation)
        for index in range(3):
            await disk.write(index)
            assert index in disk.device.busy
            await trio.sleep(disk.random.uniform(0, 0.04))
            if victims == "all":
                await restart_all(simulation, disk.random)
            else:
                await simulation.kill(index, power=True)
                await simulation.restart(index)
            disk.guest = await Guest.open(simulation.nodes[index + 1])
            await disk.write(index, 1)
            await disk.guest.volume.aclose()
            await simulation.settled()
            await disk.check()
            disk.guest = await Guest.open(simulation.nodes[index + 1])

    on_thin(scenario, seed)


def test_moves_under_load():
    """No move loses a write, with snapshots and a second gateway in between."""
    under_load(1, "3", (), objects=8)


def no_drain(monkeypatch):
    monkeypatch.setattr(OverlayWrites, "drain", lambda self, index, then: then())


def move_from_the_template(monkeypatch):
    submit = object_requests.Write._submit_create

    def wrong(self, made, begin, data, source):
        submit(self, made, begin, data, vdi_hash(b"template") if is_overlay_of(self.vid, source) else source)

    monkeypatch.setattr(object_requests.Write, "_submit_create", wrong)


@pytest.mark.slow
@pytest.mark.parametrize("plant", [no_drain, move_from_the_template])
def test_a_planted_bug_is_found(plant, monkeypatch):
    """The workload notices a move that loses writes."""
    plant(monkeypatch)

    with pytest.raises(AssertionError, match="stale data"):
        for seed in range(10, 30):  # about every third seed finds the first bug
            under_load(seed, "3", ())


def test_no_overlays_without_shared_blocks(monkeypatch):
    """A store that would copy the object for an overlay, and again for its move, gets the clone's own object."""
    monkeypatch.setattr(cluster, "SimulatedStore", MemoryStore)

    async def scenario(simulation):
        clone = await Clone.make(simulation, objects=2)
        await clone.write(0, 0)

        oids = {key.oid for key in stored_keys(simulation)}
        assert data_oid(clone.device.vid, 0) in oids and not any(map(is_overlay, oids))

    simulate(1, scenario, thin=True)
