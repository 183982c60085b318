"""Random operations on a thin store, with power losses in the middle of them, against a model.

A power loss keeps the last commit of the index, and each block of a pack that was changed since its flush is old or new
by chance. The model allows for each shard every state since its last durable one, block by block.
"""

import logging
import os
import random
import shutil
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import pytest

from sheepdog.api import FileStore, StoreOptions
from sheepdog.daemon.storage import crash_sums
from sheepdog.daemon.compat.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.storage.journal_files import JournalFile
from sheepdog.daemon.storage.recent_sums import RecentSums
from sheepdog.daemon.storage.small_writes import SmallWriteLog
from sheepdog.errors import ObjectNotFound, ShardCorrupt, StoreFull
from sheepdog.model.ring import DiskRing
from sheepdog.testing.fakes.local_stores import checksummed, local
from sheepdog.testing.kits.store import get, get_stale
from sheepdog.toolkit.filestore import io
from sheepdog_store_packs import building, disk, files, merging, reclaim, transfers
from sheepdog_store_packs.files import OFFSET_MASK, PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.layout import Name
from sheepdog_store_packs.oid_filter import OidFilter

from .helpers import BLOCK, Flat, create, key, packs, snapshot, stored_blocks, thin_store

logger = logging.getLogger(__name__)

SIZE = 11 * BLOCK + 100
KEYS = [key(vid, index) for vid in range(1, 6) for index in range(2)]
EPOCH = 3


class Cache:
    """Remembers what the packs had at their last flush, and calls ``moment`` wherever the power can fail."""

    def __init__(self, monkeypatch, moment):
        self.unflushed = {}  # (path, offset) -> the block on the disk
        self._named = set()  # files whose directory was flushed since they were created
        self._moment = moment
        self._wrap(monkeypatch, PackFiles, "write", lambda pack, at, data: self._changing(pack, at, len(data)))
        self._wrap(monkeypatch, PackFiles, "punch", self._changing)
        self._wrap(monkeypatch, PackFiles, "_write_stamp", lambda pack, at, _: self._changing(pack, at << 32, BLOCK))
        self._wrap(monkeypatch, PackFiles, "remove")
        self._wrap(monkeypatch, PackFiles, "_flush", after=self._flushed)
        self._wrap(monkeypatch, Index, "commit")
        self._wrap(monkeypatch, JournalFile, "append")
        self._wrap(monkeypatch, io, "sync_directory", after=lambda path: self._named.update(Path(path).iterdir()))
        monkeypatch.setattr(os, "fdatasync", lambda fd: None)  # the images stand for the disk

    def _wrap(self, monkeypatch, owner, name, before=None, after=None):
        real = getattr(owner, name)

        def call(*arguments):
            if before:
                before(*arguments)
            result = real(*arguments)
            if after:
                after(*arguments)
            self._moment()
            return result

        monkeypatch.setattr(owner, name, call)

    def _changing(self, pack_files, address, length):
        path, offset = Path(pack_files.path(address >> 32)), address & OFFSET_MASK
        with open(path, "rb") as file:
            for at in range(offset - offset % BLOCK, offset + length, BLOCK):
                self.unflushed.setdefault((path, at), os.pread(file.fileno(), BLOCK, at))

    def _flushed(self, pack_files, pack):
        path = Path(pack_files.path(pack))
        self.unflushed = {place: block for place, block in self.unflushed.items() if place[0] != path}

    def image(self, root, target, chance):
        shutil.copytree(root, target, symlinks=True, ignore=shutil.ignore_patterns("*-shm", "reserve"))
        for (path, at), block in sorted(self.unflushed.items()):
            if path.is_relative_to(root) and path.exists() and chance.random() < 0.5:
                with open(target / path.relative_to(root), "r+b") as file:
                    os.pwrite(file.fileno(), block, at)
        for path in packs(*root.iterdir()):
            if path not in self._named and chance.random() < 0.5:
                (target / path.relative_to(root)).unlink()


class World:
    def __init__(self, tmp_path, monkeypatch, seed, *, disks=1, loss_chance=0.0, thin=True, logged=False):
        monkeypatch.setattr(files, "PACK_BYTES", 48 * BLOCK)
        monkeypatch.setattr(files, "GROWTH_BYTES", 12 * BLOCK)
        monkeypatch.setattr(disk, "CACHE_BYTES", 5000)
        monkeypatch.setattr(OidFilter, "crowded", True)  # so that removed shards become new ones again
        monkeypatch.setattr(merging, "LAYERS_MIN", 2)
        for module in (building, merging, transfers):
            monkeypatch.setattr(module, "LAYERS_MAX", 4)
        monkeypatch.setattr(DiskRing, "disk_of", lambda _, oid: self._home(oid))
        self._seed = seed
        self.chance = random.Random(seed)
        self._tmp_path = tmp_path
        self._disks = disks
        self._loss_chance = loss_chance
        self._images = 0
        self._image = None
        self._armed = False
        self.inline = Counter()  # of the creations that took the way without a worker thread
        self.thin = thin
        self.cache = Cache(monkeypatch, self._moment)
        self.states = {(one, epoch): [None] for one in KEYS for epoch in (None, EPOCH)}  # the last one is current
        self.root = tmp_path / "0"
        self.root.mkdir()
        self._logged = logged
        self._open()
        self.packs.wipe()  # as a format does

    def _open(self):
        """With ``logged``, the store is behind checksums and the small-write log, as in a sheep."""
        self.store = self.packs = FileStore(StoreOptions(tuple(map(str, self.paths))), Flat())
        if self.thin:
            self.convert()
        self.log = None
        if self._logged:
            (base := self.root / "base").mkdir(exist_ok=True)
            sums = ChecksumFiles(str(base), durable=True)
            recent = RecentSums(str(base), sums.run, sums.previous_run, root=str(base))
            checked = checksummed(self.packs, sums, recent=recent)
            self.log = SmallWriteLog(str(base), synced=True, size_bytes=2 << 20)
            self.log.ends.wanted = lambda: True
            if self._images % 2:  # as after kill -9, or after the file system was mounted again
                crash_sums.restore(checked.checksums, self.packs, recent.left())
            self.log.replay(checked, block_size_shift=22, sparse=True)
            self.log.begin()
            self.store = local(checked).with_small_writes(self.log)

    def convert(self):
        self.thin = True
        self.store = self.packs = thin_store(self.paths, former=self.store)

    def close(self):
        if self.log and self.log.made:
            self.log.made.close(remove=False)
        self.store.close()

    @property
    def paths(self):
        return [self.root / f"disk{number}" for number in range(self._disks)]

    def _home(self, oid):
        """Changes with each restart. The real ring depends on paths and free space, which a seed cannot repeat."""
        return str(random.Random(f"{self._seed} {self.root.name} {oid}").choice(self.paths))

    def _moment(self):
        if self._armed and self._image is None and self.chance.random() < self._loss_chance:
            self._images += 1
            self._image = self._tmp_path / str(self._images)
            self.cache.image(self.root, self._image, self.chance)

    def read(self, name):
        try:
            return get(self.store, name[0]) if name[1] is None else get_stale(self.store, *name)
        except ObjectNotFound:
            return None

    def _restart_from_image(self):
        logger.warning("power loss")
        self.close()
        self.root, self._image = self._image, None
        self._open()
        assert not self.packs.integrity.has_lost, "a power loss is no damage"
        for name, allowed in self.states.items():
            found = self.read(name)
            assert self._is_possible(found, allowed), f"{name} is in no state that it has had since it was durable"
            self.states[name] = [found]

    def _is_possible(self, found, states):
        if found is None:
            return None in states

        def had(at, length):
            return any(state and state[at : at + length] == found[at : at + length] for state in states)

        # A replay can undo a part of a later write that was not durable, so a logged block may mix two states.
        return all(
            had(at, BLOCK) or (self._logged and all(had(byte, 1) for byte in range(at, at + BLOCK)))
            for at in range(0, SIZE, BLOCK)
        )

    def step(self, operations=None, weights=(2, 14, 3, 6, 3, 2, 1, 1, 1, 1, 2, 2, 2)):
        operations = operations or [
            self.create, self.write, self.discard, self.snapshot, self.receive, self.remove, self.retire, self.revive,
            self.purge, self.exchange, self.sync, self.upkeep, self.relocate,
        ]  # fmt: skip
        operation = self.chance.choices(operations, weights)[0]
        self._armed = True
        one, flush = self.chance.choice(KEYS), self.chance.random() < 0.3
        logger.warning("%s %x durable=%s", operation.__name__, one.oid, flush)  # shown when the test fails
        durable = operation(one, flush) or ()
        self._armed = False
        if self._image is not None:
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
        return offset, min(SIZE - offset, self.chance.randrange(unit, 3 * BLOCK, unit))

    # Each operation returns the names that are durable afterwards.

    def create(self, one, durable):
        offset, length = self.span()
        data = self.chance.randbytes(length)
        self.becomes(one, (bytes(offset) + data).ljust(SIZE, b"\0"))
        if self.log and self.store.log.try_create(self.store.checksums, one, data, offset, SIZE):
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
        if zeros:
            self.store.discard(one, offset_bytes=offset, length_bytes=length, durable=durable)
        elif durable or not self.store.try_write(one, data, offset_bytes=offset):
            self.store.write(one, data, offset_bytes=offset, durable=durable)
        return [(one, None)] * durable

    def discard(self, one, durable):
        return self.write(one, durable, zeros=True)

    def _sibling(self, one):
        others = [other for other in KEYS if other != one and (other.oid ^ one.oid) & 1 == 0 and self.now(other)]
        return self.chance.choice(others) if others else None

    def snapshot(self, one, durable):
        if source := self._sibling(one):
            self.becomes(one, self.now(source))
            if self.log and self.store.log.try_share(
                self.store.checksums, one, source, SIZE, self.store.summary(source)
            ):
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
        self.becomes(one, self.now(one), EPOCH)
        self.becomes(one, None)
        self.store.retire(one, EPOCH)
        if durable:
            self.store.sync_stale()
        return [(one, None), (one, EPOCH)] * durable

    def revive(self, one, durable):
        if self.now(one, EPOCH) is not None and self.now(one) is None:
            self.becomes(one, self.now(one, EPOCH))
            self.store.revive(one, EPOCH)
            if not self.thin or self.packs.is_file(one):  # the two files are one, and change together
                self.purge(one, durable)

    def purge(self, one, durable):
        for other in KEYS:
            self.becomes(other, None, EPOCH)
        self.store.purge_stale()

    def exchange(self, one, durable):
        before, content = self.now(one), self.chance.randbytes(SIZE)
        if staged := before and not self.log and self.store.stage(one, content, durable=True):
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
        if self.log and self.log.made and self.log.made.ready(0) and durable:
            self.log.made.empty()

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

    assert not list(world.store.files.keys()) and not list(world.store.misplaced())
    assert all(world.read(name) == states[-1] for name, states in world.states.items())


def lose_power(tmp_path, monkeypatch, seed, steps=150):
    world = World(tmp_path, monkeypatch, seed, disks=1 + seed % 2, loss_chance=0.04, logged=seed % 4 > 1)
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
@pytest.mark.parametrize("disks", [1, 2])
def test_power_loss_with_new_replicas(tmp_path, monkeypatch, disks):
    """The same holds where most creations are of new replicas, which the event loop makes by itself."""
    world = World(tmp_path, monkeypatch, disks, disks=disks, loss_chance=0.02, logged=True)
    for _ in range(8):
        world.empty()
        for _ in range(25):
            world.step([world.create, world.snapshot, world.write, world.upkeep, world.remove], [4, 6, 4, 2, 1])
    world.close()

    assert world.inline["create"] > 5 and world.inline["share"] > 5


@pytest.mark.slow
@pytest.mark.parametrize("logged", [False, True])
def test_power_loss_with_postponed_freeing(tmp_path, monkeypatch, logged):
    """The same holds where batches of removals leave their slots to later steps, and no slot is left at the end."""
    for name, value in (("SOON_MAX", 1), ("STEP_FAMILIES", 2), ("POSTPONE_ROOM_BYTES", 0)):
        monkeypatch.setattr(reclaim, name, value)
    world, postponed = World(tmp_path, monkeypatch, 0, loss_chance=0.04, logged=logged), 0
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


def lose_power_in_merges(tmp_path, monkeypatch, seed):
    world = World(tmp_path, monkeypatch, seed, loss_chance=0.03, logged=bool(seed % 2))
    copy, merges = merging._copy, []
    monkeypatch.setattr(merging, "_copy", lambda *arguments: merges.append(1) or copy(*arguments))
    for one in KEYS[:2]:
        world.receive(one, True)
    for _ in range(200):
        world.step([world.snapshot, world.write, world.discard, world.upkeep], [5, 6, 1, 3])
    world.close()
    return len(merges)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_power_loss_with_merges(tmp_path, monkeypatch, seed):
    """The same holds where the background pass often merges layers."""
    assert lose_power_in_merges(tmp_path, monkeypatch, seed) > 3


def test_the_model_finds_a_merge_without_a_flush(tmp_path, monkeypatch):
    """The new slot must be durable before the layouts name it."""

    def merge(pack_disk, *arguments):
        moved = merging.merge(pack_disk, *arguments)
        if moved:
            pack_disk._packs.clear()
        return moved

    monkeypatch.setattr(reclaim, "merge", merge)
    with pytest.raises((AssertionError, ShardCorrupt)):
        for seed in range(0, 20, 2):
            (tmp_path / f"seed{seed}").mkdir()
            with monkeypatch.context() as patch:
                lose_power_in_merges(tmp_path / f"seed{seed}", patch, seed)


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


def commit_without_flush(monkeypatch):
    put = disk.PackDisk.put
    monkeypatch.setattr(disk.PackDisk, "put", lambda self, name, layout, flush=(): put(self, name, layout))


def share_without_freezing(monkeypatch):
    monkeypatch.setattr(building, "_freeze", lambda *_: None)


def reclaim_before_the_commit(monkeypatch):
    members = Index.members

    def run(self, families):
        with monkeypatch.context() as patch:
            pending = self._disk.pending()
            patch.setattr(Index, "members", lambda *asked: [row for row in members(*asked) if row[0] not in pending])
            for family in families:
                self._pass(*family)
        self._disk.commit()

    monkeypatch.setattr(reclaim.Reclaimer, "run", run)


@pytest.mark.parametrize("plant", [commit_without_flush, share_without_freezing, reclaim_before_the_commit])
def test_the_model_finds_a_broken_rule(tmp_path, monkeypatch, plant):
    """Each of the three rules of the package is needed, and the model notices when it is broken."""
    plant(monkeypatch)
    with pytest.raises((AssertionError, ShardCorrupt)):
        for seed in range(0, 160, 4):
            (tmp_path / f"seed{seed}").mkdir()
            with monkeypatch.context() as patch:
                lose_power(tmp_path / f"seed{seed}", patch, seed)


@pytest.mark.parametrize("full", [False, True])
def test_a_replacement_is_not_mixed_with_logged_writes(tmp_path, monkeypatch, full):
    """The index commits a new replica, or fails to make it, and then the power fails while the log has older writes."""
    world = World(tmp_path, monkeypatch, 0, logged=True)
    one, old, new = KEYS[0], b"old", b"\0\0\0new"
    create(world.store, one, b"", SIZE, durable=True)
    world.log.made.empty()
    world.store.write(one, old, offset_bytes=0, durable=True)

    with monkeypatch.context() as patch, pytest.raises(StoreFull) if full else nullcontext():
        patch.setattr(PackFiles, "has_room", lambda *_: not full)
        create(world.store, one, new, SIZE)
    world.packs.sync_stale()
    world.cache.image(world.root, tmp_path / "image", world.chance)
    world.close()
    world.root = tmp_path / "image"
    world._open()

    assert world.read((one, None)) == (old if full else new).ljust(SIZE, b"\0")
    world.close()


def test_a_removed_replica_is_not_shared_again(tmp_path, monkeypatch):
    """The power fails right after the index has committed the removal, and the logged source has other data by then."""
    world = World(tmp_path, monkeypatch, 0, logged=True)
    source, copy, remove = key(1), key(2), world.store.checksums.remove
    create(world.store, source, b"old", SIZE, durable=True)
    world.log.made.empty()
    snapshot(world.store, source, copy, durable=True)
    world.store.write(source, b"new", offset_bytes=0, durable=True)

    def remove_and_lose_power(one):
        remove(one)
        world.cache.image(world.root, tmp_path / "image", world.chance)

    monkeypatch.setattr(world.store.checksums, "remove", remove_and_lose_power)
    world.store.remove(copy)
    world.close()
    world.root = tmp_path / "image"
    world._open()

    assert not world.store.exists(copy)
    world.close()


def test_small_replacements_free_their_space_in_batches(tmp_path):
    """Without any background pass, replaced shards keep a bounded amount of space."""
    store = thin_store(tmp_path)
    for _ in range(2 * reclaim.SOON_MAX + 1):
        create(store, KEYS[0], b"data", SIZE)

    assert stored_blocks(tmp_path) == 1
