"""Random operations on a thin store, with power losses in the middle of them, against a model.

The model allows for each shard every state since its last durable one, block by block. Only a block of a large write
that was not acknowledged may be torn, and only a torn block may lack its checksum. ``crashes`` makes the images.
"""

import logging
import random
from collections import Counter
from contextlib import nullcontext

import pytest

from sheepdog.api import FileStore, StoreOptions
from sheepdog.errors import ObjectNotFound, ShardCorrupt, StoreFull
from sheepdog.model.ring import DiskRing
from sheepdog.testing.kits.store import get, get_stale
from sheepdog_store_packs import (
    building,
    commits,
    disk,
    emptying,
    files,
    log,
    merging,
    moving,
    reclaim,
    replay,
    writing,
)
from sheepdog_store_packs.blocks import Blocks
from sheepdog_store_packs.checksums import SideFiles
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.layout import Name
from sheepdog_store_packs.oid_filter import OidFilter

from .crashes import SECTOR, Medium
from .helpers import BLOCK, Flat, create, key, packs, snapshot, stored_blocks, thin_store

logger = logging.getLogger(__name__)

SIZE = 11 * BLOCK + 100
KEYS = [key(vid, index) for vid in range(1, 6) for index in range(2)]
EPOCH = 3


class World:
    """With ``inline``, it prefers the methods of the event loop. With ``every``, it checks each possible crash."""

    def __init__(
        self,
        tmp_path,
        monkeypatch,
        seed,
        *,
        disks=1,
        loss_chance=0.0,
        thin=True,
        inline=False,
        durable=True,
        every=False,
    ):
        monkeypatch.setattr(writing, "LOGGED_BYTES_MAX", 2 * BLOCK)
        monkeypatch.setattr(log, "BYTES_MIN", 4 * BLOCK)
        monkeypatch.setattr(log, "LOG_BYTES", [4, 14, 64][seed % 3] * BLOCK)  # some records exceed the first ring
        monkeypatch.setattr(log, "AHEAD_BYTES", 4 * BLOCK)
        monkeypatch.setattr(files, "PACK_BYTES", 48 * BLOCK)
        monkeypatch.setattr(files, "GROWTH_BYTES", (48 if inline else 12) * BLOCK)  # the event loop grows no pack
        monkeypatch.setattr(disk, "CACHE_BYTES", 5000)
        monkeypatch.setattr(OidFilter, "crowded", True)  # so that removed shards become new ones again
        monkeypatch.setattr(merging, "LAYERS_MIN", 2)
        monkeypatch.setattr(emptying, "SHARE", 2)
        monkeypatch.setattr(emptying, "TOLERATED", seed % 2)
        for module in (building, moving, writing):
            monkeypatch.setattr(module, "LAYERS_MAX", 4)
        monkeypatch.setattr(DiskRing, "disk_of", lambda _, oid: self._home(oid))
        self._seed = seed
        self.chance = random.Random(seed)
        self._tmp_path = tmp_path
        self._disks = disks
        self._loss_chance = loss_chance
        self._images = 0
        self._crashes = []
        self._armed = False
        self._every, self._durable, self._inline = every, durable, inline
        self.inline = Counter()  # of the creations that took the way without a worker thread
        self.seen = Counter()
        self.thin = thin
        self.targets = KEYS
        self._large = set()  # the object indexes and blocks of the large writes since the last start
        self.medium = Medium(monkeypatch, self._moment)
        self.states = {(one, epoch): [None] for one in KEYS for epoch in (None, EPOCH)}  # the last one is current
        self.root = tmp_path / "0"
        self.root.mkdir()
        self._open()
        self.packs.wipe()  # as a format does

    def _open(self):
        self.store = self.packs = FileStore(StoreOptions(tuple(map(str, self.paths))), Flat())
        if self.thin:
            self.convert(converting=False)

    def convert(self, converting=True):
        self.thin = True
        options = StoreOptions(tuple(map(str, self.paths)), converting=converting)
        self.store = self.packs = thin_store(options, former=self.store, durable=self._durable)

    def close(self):
        self.store.close()

    @property
    def paths(self):
        return [self.root / f"disk{number}" for number in range(self._disks)]

    def _home(self, oid):
        """Changes with each restart. The real ring depends on paths and free space, which a seed cannot repeat."""
        return str(random.Random(f"{self._seed} {self.root.name} {oid}").choice(self.paths))

    def _moment(self):
        if self._armed and (self._every or (not self._crashes and self.chance.random() < self._loss_chance)):
            self._images += 1
            chance = self.chance if self._durable and self.chance.random() < 0.7 else None
            logger.warning("image %d: %s", self._images, "power loss" if chance else "kill")
            self._crashes.append(self.medium.image(self.root, self._tmp_path / str(self._images), chance))

    def read(self, name):
        try:
            return get(self.store, name[0]) if name[1] is None else get_stale(self.store, *name)
        except ObjectNotFound:
            return None

    def _restart_from_image(self):
        while self._crashes:  # a start can be interrupted too
            self.close()
            self.medium.drop(self.root)
            self.root, self._armed = self._crashes.pop(), self.chance.random() < 0.3
            self._open()
            self._armed = False
        self.states = {name: [found] for name, found in self._verified().items()}
        self._large.clear()
        for (one, epoch), (found,) in self.states.items():
            if found and not self.store.vouched(one, offset_bytes=0, length_bytes=SIZE, epoch=epoch):
                if epoch is None:
                    assert self.store.accept(one, self.store.stored_digest(one))  # as the scrub does
                else:
                    self.store.drop_stale(one, epoch)
                    self.states[one, epoch] = [None]

    def _check_images(self):
        running = self.root, self.store, self.packs
        while self._crashes:
            self.root = self._crashes.pop(0)
            self._open()
            self._verified()
            self.packs._disks.close()
            self.medium.drop(self.root)
        self.root, self.store, self.packs = running

    def _verified(self):
        """The content of each version after a crash."""
        self.seen["crashes"] += 1
        assert not self.packs.integrity.has_lost, "a crash is no damage"
        contents = {name: self.read(name) for name in self.states}
        for name, found in contents.items():
            (one, epoch), states = name, self.states[name]
            assert found is not None or None in states, f"{name} is gone"

            def had(at, length, found=found, states=states):
                return any(state and state[at : at + length] == found[at : at + length] for state in states)

            for at in range(0, SIZE, BLOCK) if found else ():
                known = self.store.vouched(one, offset_bytes=at, length_bytes=1, epoch=epoch)
                if had(at, BLOCK):
                    assert known, f"the intact block at {at} of {name} has lost its checksum"
                else:
                    torn = all(had(sector, SECTOR) for sector in range(at, at + BLOCK, SECTOR))
                    assert torn and (one.oid & 1, at) in self._large, f"{name} has a wrong block at {at}"
                    self.seen["torn"] += 1
        return contents

    def step(self, operations=None, weights=(2, 14, 3, 6, 3, 2, 1, 1, 1, 1, 2, 2, 2)):
        operations = operations or [
            self.create, self.write, self.discard, self.snapshot, self.receive, self.remove, self.retire, self.revive,
            self.purge, self.exchange, self.sync, self.upkeep, self.relocate,
        ]  # fmt: skip
        operation = self.chance.choices(operations, weights)[0]
        self._armed = True
        one, flush = self.chance.choice(self.targets), self.chance.random() < 0.3
        logger.warning("%s %x durable=%s", operation.__name__, one.oid, flush)  # shown when the test fails
        durable = operation(one, flush) or ()
        for name in durable if not self._crashes else ():
            del self.states[name][:-1]
        if not self._crashes and not self._every:
            self._moment()  # right after the acknowledgement
        while self.medium.checkpoints and self.chance.random() < 0.5:
            self.medium.checkpoints.pop()()
        self._armed = False
        if self._every:
            self._check_images()
        elif self._crashes:
            self._restart_from_image()
            return
        for name in durable:
            del self.states[name][:-1]
        for name, states in self.states.items():
            same = self.read(name) == states[-1]  # pytest would take minutes to describe a difference
            assert same, name

    def now(self, one, epoch=None):
        return self.states[one, epoch][-1]

    def becomes(self, one, state, epoch=None):
        self.states[one, epoch].append(None if state is None else bytes(state))

    def span(self):
        unit = self.chance.choice([1, BLOCK])
        offset = self.chance.randrange(0, SIZE, unit)
        return offset, min(SIZE - offset, self.chance.randrange(unit, self.chance.choice([3, 3, 9]) * BLOCK, unit))

    # Each operation returns the names that are durable afterwards.

    def create(self, one, durable):
        offset, length = self.span()
        data = self.chance.randbytes(length)
        self.becomes(one, (bytes(offset) + data).ljust(SIZE, b"\0"))
        if self._inline and self.store.try_create(one, data, offset, SIZE):
            return self._made_inline("create", one, durable)
        create(self.store, one, data, SIZE, offset=offset, sparse=self.chance.random() < 0.8, durable=durable)
        return [(one, None)] * durable

    def _made_inline(self, kind, one, durable):
        self.inline[kind] += 1
        return self.sync(one, durable) if durable else None

    def write(self, one, durable, zeros=False):
        if self.now(one) is None:
            return None
        offset, length = self.span()
        data = bytes(length) if zeros else self.chance.randbytes(length)
        self.becomes(one, self.now(one)[:offset] + data + self.now(one)[offset + length :])
        if not zeros and offset % BLOCK + length > writing.LOGGED_BYTES_MAX:
            self._large.update((one.oid & 1, at) for at in range(offset & -BLOCK, offset + length, BLOCK))
        if zeros:
            self.store.discard(one, offset_bytes=offset, length_bytes=length, durable=durable)
        elif durable or not self.store.try_write(one, data, offset_bytes=offset):
            self.store.write(one, data, offset_bytes=offset, durable=durable)
        return [(one, None)] * (durable or not self._durable)

    def discard(self, one, durable):
        return self.write(one, durable, zeros=True)

    def _sibling(self, one):
        others = [other for other in KEYS if other != one and (other.oid ^ one.oid) & 1 == 0 and self.now(other)]
        return self.chance.choice(others) if others else None

    def snapshot(self, one, durable):
        if source := self._sibling(one):
            self.becomes(one, self.now(source))
            if self._inline and self.store.try_share(one, source, SIZE):
                return self._made_inline("share", one, durable)
            snapshot(self.store, source, one, durable=durable)
            return [(one, None)] * durable
        return None

    def receive(self, one, durable):
        source = self._sibling(one)
        content = bytearray(self.now(source) if source else self.chance.randbytes(SIZE))
        content[BLOCK : BLOCK + 10] = self.chance.randbytes(10)
        self.becomes(one, content)
        incoming = self.store.receive(one, SIZE, sparse=True)
        for at in (4 * BLOCK, 0, 8 * BLOCK):
            incoming.write(content[at : at + 4 * BLOCK], offset_bytes=at)
        incoming.finish(durable=durable)
        return [(one, None)] * durable

    def remove(self, one, durable):
        if self.now(one) is not None:
            self.becomes(one, None)
            self.store.remove(one)
        return self.sync(one, durable)

    def remove_many(self, one, durable):
        some = self.chance.sample(KEYS, 4)
        for other in some:
            self.becomes(other, None)
        self.store.remove_many(some)
        return self.sync(some[0], durable)

    def reclaim(self, one, durable):
        self.packs.reclaim()

    def retire(self, one, durable):
        if self.now(one) is None:
            return None
        self.states[one, EPOCH] += self.states[one, None]  # a crash may undo its last writes
        self.becomes(one, None)
        self.store.retire(one, EPOCH)
        if durable:
            self.store.sync_stale()
        return [(one, None), (one, EPOCH)] * durable

    def revive(self, one, durable):
        if self.now(one, EPOCH) is not None and self.now(one) is None:
            self.becomes(one, self.now(one, EPOCH))
            self.store.revive(one, EPOCH)
            if not self.thin or not self.packs._disks.find(Name(*one)):  # the two files are one, and change together
                self.purge(one, durable)

    def purge(self, one, durable):
        for other in KEYS:
            self.becomes(other, None, EPOCH)
        self.store.purge_stale()

    def exchange(self, one, durable):
        before, content = self.now(one), self.chance.randbytes(SIZE)
        if staged := before and self.store.stage(one, content, durable=True):
            self.becomes(one, content)
            self.store.exchange(staged)
            if durable:
                self.becomes(one, before)
                assert self.store.put_back(one, staged.old, durable=True)
            self.store.release()

    def sync(self, one, durable):
        self.store.sync([one])
        return [(one, None)]

    def upkeep(self, one, durable):
        self.store.upkeep()

    def relocate(self, one, durable):
        self.store.relocate(one)

    def empty(self):
        for one in KEYS:
            self.remove(one, True)
        self.purge(None, True)
        self.store.upkeep()
        self.store.upkeep()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_only_referenced_blocks_take_space(tmp_path, monkeypatch, seed):
    """After the background pass, the packs hold each block that a shard names once, and nothing else."""
    world = World(tmp_path, monkeypatch, seed)
    for _ in range(6):
        for _ in range(50):
            world.step()
        world.purge(None, True)
        world.store.upkeep()
        found = {one: world.store._disks.find(Name(*one)) for one in world.store.keys()}  # noqa: SIM118
        places = {
            one: {(layout.slots[layer], block) for block, layer in enumerate(layout.layers) if layer}
            for one, (_, layout) in found.items()
        }

        assert stored_blocks(*world.paths) <= len(set().union(*places.values()))
        for one, used, exclusive in world.store.allocations():
            others = set().union(*(theirs for other, theirs in places.items() if other != one))
            assert (used, exclusive) == (BLOCK * len(places[one]), BLOCK * len(places[one] - others))
    world.empty()
    assert stored_blocks(*world.paths) == 0 and len(packs(*world.paths)) <= 1


@pytest.mark.parametrize("seed", range(3))
def test_conversion(tmp_path, monkeypatch, seed):
    """A store with files becomes thin while it is used, and ends without any."""
    world = World(tmp_path, monkeypatch, seed, disks=1 + seed % 2, thin=False)
    for step in range(160):
        if step == 80:
            world.convert()
        world.step()
    for one in world.store.misplaced():
        world.store.relocate(one)

    assert not list(world.store._files.keys()) and not list(world.store.misplaced())
    assert all(world.read(name) == states[-1] for name, states in world.states.items())


def lose_power(tmp_path, monkeypatch, seed, steps=150, **options):
    world = World(tmp_path, monkeypatch, seed, disks=1 + seed % 2, loss_chance=0.02, inline=seed % 4 > 1, **options)
    for _ in range(steps):
        world.step()
    world.empty()
    assert not list(world.store.keys())
    world.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_power_loss(tmp_path, monkeypatch, seed):
    """Whatever was durable stays, and no block shows bytes that it never had. Each restart moves shards as well."""
    lose_power(tmp_path, monkeypatch, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_kills_without_flushes(tmp_path, monkeypatch, seed):
    """With ``-n``, each write survives a kill as soon as it has returned, and so does its checksum."""
    lose_power(tmp_path, monkeypatch, seed, durable=False)


def overwrite(world, steps):
    for one in KEYS[:2]:
        world.receive(one, True)
        del world.states[one, None][:-1]
    world.targets = KEYS[:3]
    for _ in range(steps):
        world.step([world.write, world.discard, world.snapshot, world.sync, world.upkeep], [30, 2, 1, 3, 1])
    world.close()


def lose_power_in_overwrites(tmp_path, monkeypatch, seed, steps=250):
    overwrite(world := World(tmp_path, monkeypatch, seed, loss_chance=0.04), steps)
    return world.seen


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(one, marks=pytest.mark.soak) for one in range(100, 130))])
def test_power_loss_in_overwrites(tmp_path, monkeypatch, seed):
    """Small, partial and large writes in place follow each other, with a ring of each size."""
    assert lose_power_in_overwrites(tmp_path, monkeypatch, seed)["crashes"] > 10


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "durable"), [(0, True), (1, True), (0, False)])
def test_a_crash_after_every_system_call(tmp_path, monkeypatch, seed, durable):
    """The writes go around the ring several times, with checkpoints between them."""
    overwrite(world := World(tmp_path, monkeypatch, seed, durable=durable, every=True), 24)

    assert world.seen["crashes"] > 50


@pytest.mark.slow
@pytest.mark.parametrize("disks", [1, 2])
def test_power_loss_with_new_replicas(tmp_path, monkeypatch, disks):
    """The same holds where most creations are of new replicas, which the event loop makes by itself."""
    world = World(tmp_path, monkeypatch, disks, disks=disks, loss_chance=0.02, inline=True)
    for _ in range(12):
        world.empty()
        for _ in range(25):
            world.step([world.create, world.snapshot, world.write, world.upkeep, world.remove], [4, 6, 4, 2, 1])
    world.close()

    assert world.inline["create"] > 5 and world.inline["share"] > 5


@pytest.mark.slow
@pytest.mark.parametrize("inline", [False, True])
def test_power_loss_with_postponed_freeing(tmp_path, monkeypatch, inline):
    """The same holds where batches of removals leave their slots to later steps, and no slot is left at the end."""
    for name, value in (("SOON_MAX", 1), ("STEP_FAMILIES", 2), ("POSTPONE_ROOM_BYTES", 0)):
        monkeypatch.setattr(reclaim, name, value)
    world, postponed = World(tmp_path, monkeypatch, 0, loss_chance=0.04, inline=inline), 0
    operations = [world.create, world.snapshot, world.write, world.remove_many, world.reclaim, world.upkeep]
    for _ in range(120):
        world.step(operations, [8, 3, 3, 3, 3, 1])
        postponed += world.packs.reclaim_wanted
    world.empty()
    while world.packs.reclaim_wanted:
        world.packs.reclaim()
    (pack_disk,) = world.packs._disks.open

    assert postponed > 10 and not any(map(pack_disk.index.pack_in_use, pack_disk.files.packs))
    world.close()


def count_moves(monkeypatch):
    """By kind, the moves that have begun."""
    move, moves = reclaim.move, Counter()

    def counted(its_disk, members, source):
        is_private = any(one.slots[layer] in source.slots for one in members.values() for layer in one.private)
        moves[f"{'private' if is_private else 'shared'} {'layers' if len(source.slots) > 2 else 'slot'}"] += 1
        return move(its_disk, members, source)

    monkeypatch.setattr(reclaim, "move", counted)
    return moves


@pytest.mark.slow
@pytest.mark.parametrize(("what", "durable"), [("layers", True), ("slot", True), ("slot", False)])
def test_a_crash_at_every_step_of_a_move(tmp_path, monkeypatch, what, durable):
    """The background pass merges layers of both kinds, or moves slots of both kinds, and then removes their pack."""
    world, moves = World(tmp_path, monkeypatch, 1, durable=durable), count_moves(monkeypatch)
    monkeypatch.setattr(merging, "LAYERS_MIN", 2 if what == "layers" else 16)
    monkeypatch.setattr(emptying, "TOLERATED", 0)
    monkeypatch.setattr(emptying, "SHARE", 0)

    def generation(index, vid, block):
        one, content = key(vid, index), world.now(key(vid - 1, index))
        snapshot(world.store, key(vid - 1, index), one)
        world.store.write(one, data := world.chance.randbytes(BLOCK), offset_bytes=block * BLOCK, durable=True)
        world.states[one, None] = [content[: block * BLOCK] + data + content[(block + 1) * BLOCK :]]

    for index in range(2):
        create(world.store, key(1, index), content := world.chance.randbytes(SIZE), durable=True)
        world.states[key(1, index), None] = [content]
        generation(index, 2, 3)
    generation(1, 3, 5)
    world.store.remove(key(1, 0))
    world.states[key(1, 0), None] = [None]
    world._every = True
    world.step([world.upkeep], [1])
    first = packs(*world.paths)[0]
    world.close()

    assert moves.keys() >= {f"private {what}", f"shared {what}"}
    assert world.seen["crashes"] > 30 and not first.name.startswith("00000001")


def lose_power_in_merges(tmp_path, monkeypatch, seed):
    world = World(tmp_path, monkeypatch, seed, loss_chance=0.03, inline=bool(seed % 2))
    moves = count_moves(monkeypatch)
    for one in KEYS[:2]:
        world.receive(one, True)
    for _ in range(200):
        world.step([world.snapshot, world.write, world.discard, world.upkeep], [5, 6, 1, 3])
    world.close()
    return moves["shared layers"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_power_loss_with_merges(tmp_path, monkeypatch, seed):
    """The same holds where the background pass often merges layers."""
    assert lose_power_in_merges(tmp_path, monkeypatch, seed) > 3


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 120))
def test_power_loss_with_more_seeds(tmp_path, monkeypatch, seed):
    """As the short test."""
    lose_power(tmp_path, monkeypatch, seed, steps=500)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 120))
def test_merges_with_more_seeds(tmp_path, monkeypatch, seed):
    """As the short test."""
    assert lose_power_in_merges(tmp_path, monkeypatch, seed)


def skip_flushes(monkeypatch, owner, method):
    """While that method runs, packs are not flushed."""
    real = getattr(owner, method)

    def call(*arguments, **more):
        with monkeypatch.context() as patch:
            patch.setattr(PackFiles, "flush", lambda *_: None)
            return real(*arguments, **more)

    monkeypatch.setattr(owner, method, call)


def merge_without_flush(monkeypatch):
    skip_flushes(monkeypatch, moving, "_copy")
    return lose_power_in_merges


def layout_before_its_data(monkeypatch):
    skip_flushes(monkeypatch, commits.LoggedDisk, "_write_record")


def large_write_without_flush(monkeypatch):
    skip_flushes(monkeypatch, commits.LoggedDisk, "_flush_intents")
    return lose_power_in_overwrites


def checkpoint_without_checksums(monkeypatch):
    monkeypatch.setattr(SideFiles, "flush", lambda _: None)
    return lose_power_in_overwrites


def data_before_its_record(monkeypatch):
    add = Blocks.add
    monkeypatch.setattr(Blocks, "add", lambda blocks, change: (add(blocks, change), blocks.write([change])))
    return lose_power_in_overwrites


def replay_without_intents(monkeypatch):
    monkeypatch.setattr(replay, "_examine", lambda *_: False)
    return lose_power_in_overwrites


def share_without_freezing(monkeypatch):
    monkeypatch.setattr(building, "_freeze", lambda *_: None)


def reclaim_before_the_commit(monkeypatch):
    members = Index.members

    def run(self, families, **_):
        with monkeypatch.context() as patch:
            pending = self._disk.pending_shards()
            patch.setattr(Index, "members", lambda *asked: [row for row in members(*asked) if row[0] not in pending])
            patch.setattr(self._disk, "earlier_rows", list)
            for family in families:
                self._pass(*family)
        self._disk.commit()

    monkeypatch.setattr(reclaim.Reclaimer, "run", run)


PLANTS = [
    layout_before_its_data, merge_without_flush, share_without_freezing, reclaim_before_the_commit,
    large_write_without_flush, checkpoint_without_checksums, data_before_its_record, replay_without_intents,
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS)
def test_the_model_finds_a_broken_rule(tmp_path, monkeypatch, plant):
    """Each rule of the package is needed, and the model notices when it is broken."""
    run = plant(monkeypatch) or lose_power
    with pytest.raises((AssertionError, ShardCorrupt)):
        for seed in range(2, 42, 4):
            (tmp_path / f"seed{seed}").mkdir()
            with monkeypatch.context() as patch:
                run(tmp_path / f"seed{seed}", patch, seed)


@pytest.mark.parametrize("full", [False, True])
def test_a_replacement_is_not_mixed_with_logged_writes(tmp_path, monkeypatch, full):
    """The index commits a new replica, or fails to make it, and then the power fails while the log has older writes."""
    world = World(tmp_path, monkeypatch, 2)
    one, old, new = KEYS[0], b"old", b"\0\0\0new"
    create(world.store, one, b"", SIZE, durable=True)
    world.store.write(one, old, offset_bytes=0, durable=True)

    with monkeypatch.context() as patch, pytest.raises(StoreFull) if full else nullcontext():
        patch.setattr(PackFiles, "has_room", lambda *_: not full)
        create(world.store, one, new, SIZE)
    world.store.purge_stale()
    world.root = world.medium.image(world.root, tmp_path / "image", world.chance)
    world.close()
    world._open()

    assert world.read((one, None)) == (old if full else new).ljust(SIZE, b"\0")
    world.close()


def test_small_replacements_free_their_space_in_batches(tmp_path):
    """Without any background pass, replaced shards keep a bounded amount of space."""
    store = thin_store(tmp_path)
    for _ in range(2 * reclaim.SOON_MAX + 1):
        create(store, KEYS[0], b"data", SIZE)

    assert stored_blocks(tmp_path) == 1
