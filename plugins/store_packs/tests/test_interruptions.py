"""Errors, crashes and background passes that come between the steps of a change."""

import os
import shutil
from contextlib import closing, suppress

import pytest

from sheepdog.contracts.store import StoreOptions
from sheepdog.contracts.store_interfaces import NewShard
from sheepdog.errors import StoreDamaged, StoreFull
from sheepdog.testing.kits.store import get
from sheepdog.toolkit.filestore.store import FileStore
from sheepdog_store_packs import salvage
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.layout import Name
from sheepdog_store_packs.log import WriteLog
from sheepdog_store_packs.merging import LAYERS_MIN
from sheepdog_store_packs.reclaim import Reclaimer

from .helpers import BLOCK, Flat, create, key, packs, stored_blocks, thin_store, use_small_files
from .test_merging import chain

OLD, NEW = b"o" * BLOCK, b"n" * BLOCK

small_files = pytest.fixture(use_small_files, autouse=True)


def image(disk):
    """A copy of the files, as ``kill -9`` would leave them now."""
    return shutil.copytree(disk, disk.with_name("image"), ignore=shutil.ignore_patterns("reserve"))


def no_space(*_, **__):
    raise StoreFull("no space")


def test_a_pass_keeps_the_blocks_of_a_running_commit(tmp_path, monkeypatch):
    """A merge is being committed when a write moves one of its blocks, and an earlier removal's pass continues."""
    disk, last, commit, passes = tmp_path / "disk", LAYERS_MIN + 1, Index.commit, []
    offset = 2 * (last - 1) * BLOCK

    def interrupted(index, changes):
        if any(changes.shards.values()) and passes:
            store.write(key(last), b"part", offset_bytes=offset, durable=False)
            Reclaimer._pass(*passes.pop())
            commit(index, changes)
            image(disk)
        else:
            commit(index, changes)

    with closing(thin_store(disk)) as store:
        content = chain(store, last)[key(last)]
        with monkeypatch.context() as patch:
            patch.setattr(Reclaimer, "_pass", lambda *what: passes.append(what))
            store.remove(key(last - 1))
        monkeypatch.setattr(Index, "commit", interrupted)
        store.upkeep()

    with closing(thin_store(tmp_path / "image")) as store:
        intact = get(store, key(last)) == content
        assert intact


def test_a_released_shard_does_not_return_as_zeros(tmp_path):
    """The release extends the short pack, and a crash follows."""
    disk = tmp_path / "disk"
    with closing(thin_store(disk)) as store:
        create(store, key(1), OLD, durable=True)
        create(store, key(1, 1), OLD, durable=True)
        os.truncate(packs(disk)[0], 2 * BLOCK)
        store.integrity.check()
        assert not store.integrity.repairing(lambda: store.exists(key(1, 1)))
        store.integrity.release(store.integrity.findings())
        image(disk)

    with closing(thin_store(tmp_path / "image")) as store:
        assert store.integrity.repairing(lambda: list(store.keys())) == [key(1)]


@pytest.mark.parametrize("obstacle", ["full target", "damaged source"])
def test_a_move_that_fails_leaves_one_shard(tmp_path, monkeypatch, obstacle):
    """With two, later writes would go to the old one, and the next start would keep the other."""
    disks, write = [tmp_path / "source", tmp_path / "target"], PackFiles.write

    def with_alarm(*what):
        write(*what)
        store._disks.open[0].alarm.ring("another thread has met damage")

    with closing(thin_store(disks)) as store:
        store.choose_disks(lambda _: (str(disks[0]),))
        create(store, key(1), OLD, durable=True)
        store.choose_disks(lambda _: (str(disks[1]),))
        with monkeypatch.context() as patch, suppress(StoreDamaged):
            if obstacle == "full target":
                patch.setattr(WriteLog, "append", no_space)
            else:
                patch.setattr(PackFiles, "write", with_alarm)
            store.relocate(key(1))
        store._disks.open[1].cache.clear()  # as when other layouts push it out
        store.integrity.repairing(lambda: store.write(key(1), NEW, offset_bytes=0, durable=True))

    with closing(thin_store(disks)) as store:
        assert get(store, key(1)).count(b"n") == BLOCK


def test_a_conversion_that_fails_leaves_one_shard(tmp_path, monkeypatch):
    """With two, the event loop would write to the file, and the next start would remove it."""
    options = StoreOptions((str(tmp_path),), converting=True)
    files = FileStore(options, Flat())
    create(files, key(1), OLD, durable=True)
    with closing(thin_store(options, former=files)) as store:
        with monkeypatch.context() as patch:
            patch.setattr(WriteLog, "append", no_space)
            store.relocate(key(1))
        assert files.exists(key(1)) and store._disks.find(Name(*key(1))) is None
        files.write(key(1), NEW, offset_bytes=0, durable=True)  # as through the handle of ``open_file``

        assert get(store, key(1)).count(b"n") == BLOCK


def test_a_replayed_content_can_be_put_back(tmp_path):
    """The first background pass removes what the earlier process has staged, but this content has been live since."""
    with closing(thin_store(tmp_path)) as store:
        create(store, key(1), bytes(BLOCK), durable=True)
        logged = store.stage(key(1), OLD, durable=True)

    with closing(thin_store(tmp_path)) as store:
        store.finish_exchanges([logged], [])
        staged = store.stage(key(1), NEW, durable=True)
        store.exchange(staged)
        store.upkeep()

        assert store.put_back(key(1), staged.old, durable=True) and get(store, key(1)).count(b"o") == BLOCK


@pytest.mark.parametrize("batch", [False, True])
@pytest.mark.parametrize("obstacle", ["full disk", "alarm"])
def test_a_create_that_fails_leaves_no_shard(tmp_path, monkeypatch, obstacle, batch):
    """Recovery would count it when it tries again, and its source would be purged before it is durable."""
    write = PackFiles.write

    def with_alarm(*what):
        write(*what)
        store._disks.open[0].alarm.ring("another thread has met damage")

    with closing(thin_store(tmp_path)) as store:
        with monkeypatch.context() as patch, pytest.raises((StoreFull, StoreDamaged)):
            if obstacle == "full disk":
                patch.setattr(WriteLog, "append", no_space)
            else:
                patch.setattr(PackFiles, "write", with_alarm)
            if batch:
                store.create_batch([NewShard(key(1), BLOCK, [(0, memoryview(NEW))])], {key(1)})
            else:
                create(store, key(1), NEW, durable=True)

        assert not store.integrity.repairing(lambda: store.exists(key(1)))
        store.upkeep()
        assert stored_blocks(tmp_path) == 0


def test_a_replaced_shard_does_not_return_as_zeros(tmp_path):
    """Only its committed layout has lost a block, so the repair extends the short pack. A crash follows."""
    disk = tmp_path / "disk"
    with closing(thin_store(disk)) as store:
        create(store, key(1), OLD, durable=True)
    with closing(thin_store(disk)) as store:
        create(store, key(1), NEW)
        os.truncate(packs(disk)[0], BLOCK)
        store.integrity.check()
        assert store.integrity.repairing(lambda: store.exists(key(1)))
        image(disk)

    with closing(thin_store(tmp_path / "image")) as store:
        assert get(store, key(1)).count(b"n") == BLOCK


@pytest.mark.parametrize("visible", [0, 1], ids=["at the start", "after a removal"])
def test_a_pack_whose_slots_are_hidden_stays(tmp_path, monkeypatch, visible):
    """The index is too large to be verified first, and a wrong number hides the last slot in a page."""
    others = [key(1, 1)] * visible
    with closing(thin_store(tmp_path)) as store:
        for one in (*others, key(1)):
            create(store, one, OLD, durable=True)
        ((page,),) = store._disks.open[0].index._query("SELECT rootpage FROM sqlite_master WHERE name = 'slots'")
    with open(tmp_path / "packs/index.db", "r+b") as file:
        os.pwrite(file.fileno(), bytes([0, visible]), (page - 1) * BLOCK + 3)  # the number of rows in the page
    monkeypatch.setattr(salvage, "VERIFIED_AT_START_BYTES", 0)

    with closing(thin_store(tmp_path)) as store:
        store.remove_many(others)
        store.integrity.repairing(store.upkeep)

        assert packs(tmp_path) and get(store, key(1)).count(b"o") == BLOCK
