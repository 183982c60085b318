"""A thin node has its checksums beside its packs. Crashes and damage may lose them, but never bring old ones back."""

import errno
import os
import shutil
import stat
from contextlib import closing, nullcontext, suppress

import pytest

from sheepdog.daemon.compat.object_store import checksum_files, saved_sums
from sheepdog.daemon.compat.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.compat.object_store.saved_sums import SavedSums
from sheepdog.errors import ShardCorrupt, StoreBusy, StoreDamaged, StoreFull
from sheepdog.testing.fakes.local_stores import checksummed
from sheepdog.testing.kits.store import get, get_stale
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.sums import SumRecords

from .helpers import BLOCK, create, key, thin_store

KEYS = [key(1, index) for index in range(6)]
OLD, NEW = b"o" * BLOCK, b"n" * BLOCK


def node(root):
    (root / "disk").mkdir(parents=True, exist_ok=True)
    return checksummed(thin_store(root / "disk"), ChecksumFiles(str(root), durable=True, boot_id="b"))


def filled(root, keys=KEYS):
    """All shards are idle."""
    with closing(node(root)) as store:
        for one in keys:
            create(store, one, OLD)
    return node(root)


def killed(root, target):
    shutil.copytree(root, target, ignore=shutil.ignore_patterns("reserve"))
    return target


def files(root):
    return sorted((root / "sums").rglob("*.sums"))


def assert_verified(store, one):
    """The shard has checksums, which reveal a change behind them."""
    assert get(store, one) == OLD
    store.engine.write(one, NEW, offset_bytes=0, durable=False)
    with pytest.raises(ShardCorrupt):
        get(store, one)


def test_no_file_for_each_object(tmp_path):
    """Also not for a stale or a revived one."""
    with closing(filled(tmp_path)) as store:
        store.write(KEYS[1], OLD, offset_bytes=0, durable=False)
        for one in KEYS[:2]:
            store.retire(one, 3)
            store.revive(one, 3)
        store.purge_stale()

    assert sum(path.is_file() for path in tmp_path.rglob("*")) <= len(KEYS) + 1 and not files(tmp_path)
    with closing(node(tmp_path)) as store:
        for one in KEYS:
            assert_verified(store, one)


@pytest.mark.parametrize("flushes", [True, False], ids=["as it is", "planted bug"])
@pytest.mark.parametrize("batch", [[], [KEYS[2], KEYS[0]]], ids=["alone", "in a batch"])
def test_power_loss_after_a_first_write(tmp_path, monkeypatch, flushes, batch):
    """The disk has the new data, and of the database only what was flushed."""
    root, fdatasync = tmp_path / "node", os.fdatasync
    with closing(filled(root)) as store:
        log = root / "disk/packs/sums.db-wal"
        durable = [log.read_bytes()]

        def flush(fd):
            fdatasync(fd)
            if stat.S_ISREG(os.fstat(fd).st_mode) and os.path.samestat(os.fstat(fd), log.stat()):
                durable.append(log.read_bytes())

        monkeypatch.setattr(os, "fdatasync", flush)
        if not flushes:
            monkeypatch.setattr(SumRecords, "flush", lambda *_, **__: None)
        end = (root / "disk/packs/sums.end").read_bytes() if (root / "disk/packs/sums.end").exists() else b""
        store.checksums.prepare_writes(batch)
        store.write(KEYS[0], NEW, offset_bytes=0, durable=False)
        image = killed(root, tmp_path / "image")
        (image / "disk/packs/sums.db-wal").write_bytes(durable[-1])
        (image / "disk/packs/sums.end").write_bytes(end)

    with closing(node(image)) as store:
        assert_verified(store, KEYS[1])
        with nullcontext() if flushes else pytest.raises(ShardCorrupt):
            assert get(store, KEYS[0]) == NEW


@pytest.mark.parametrize("damage", ["log lost", "bit in the log", "garbage", "directory", "older copy in use"])
def test_a_dropped_record_never_returns(tmp_path, damage):
    """Whatever happens to the database, intact data reads, and gets checksums again."""
    root = tmp_path / "node"
    with closing(filled(root)) as store:
        older = (root / "disk/packs/sums.db").read_bytes()
        store.write(KEYS[0], NEW, offset_bytes=0, durable=True)
        image = killed(root, tmp_path / "image")
        if damage == "older copy in use":
            (root / "disk/packs/sums.db-wal").write_bytes(b"")
            (root / "disk/packs/sums.db").write_bytes(older)
            store.checksums._table.forget(KEYS[0])
            assert get(store, KEYS[0]) == NEW
    database, log = image / "disk/packs/sums.db", image / "disk/packs/sums.db-wal"
    if damage == "bit in the log":
        log.write_bytes(bytes(byte ^ (at == 100) for at, byte in enumerate(log.read_bytes())))
    else:
        log.unlink()
    if damage == "garbage":
        database.write_bytes(b"garbage" * 1000)
    elif damage == "directory":
        database.unlink()
        database.mkdir()

    with closing(node(image)) as store:
        assert [get(store, one) for one in KEYS[:2]] == [NEW, OLD]
        create(store, KEYS[2], OLD)
    with closing(node(image)) as store:
        assert_verified(store, KEYS[2])


def test_migration(tmp_path, monkeypatch):
    """The files of release 1.2 move in steps. A crash at any point loses no checksum, and writes still work."""
    root, images = tmp_path / "node", []
    with monkeypatch.context() as patch:
        patch.setattr(SavedSums, "use", lambda *_: None)
        with closing(filled(root)) as store:
            store.retire(KEYS[5], 3)
            store.engine.remove(KEYS[4])
    assert len(files(root)) == len(KEYS)

    def crashing(real):
        def call(*arguments, **more):
            images.append(killed(root, tmp_path / str(len(images))))
            return real(*arguments, **more)

        return call

    with closing(node(root)) as store, monkeypatch.context() as patch:
        patch.setattr(saved_sums, "MIGRATED_MAX", 2)
        store.upkeep()
        store.write(KEYS[0], NEW, offset_bytes=0, durable=True)
        store.write(KEYS[3], NEW, offset_bytes=0, durable=True)
        patch.setattr(ChecksumFiles, "drop", crashing(ChecksumFiles.drop))
        patch.setattr(SumRecords, "save", crashing(SumRecords.save))
        for _ in range(4):
            store.upkeep()

    assert sorted(path.name for path in (root / "sums").rglob("*")) == ["set-aside", "state"]
    for image in (*images, root):
        with closing(node(image)) as store:
            assert get(store, KEYS[0]) == get(store, KEYS[3]) == NEW and get_stale(store, KEYS[5], 3) == OLD
            store.revive(KEYS[5], 3)
            for one in (KEYS[1], KEYS[2], KEYS[5]):
                assert_verified(store, one)


def test_a_full_disk_takes_them_later(tmp_path, monkeypatch):
    """Until then they are files in the base directory."""
    with closing(node(tmp_path)) as store:
        create(store, KEYS[0], OLD)
        with monkeypatch.context() as patch:
            patch.setattr(PackFiles, "has_room", lambda *_: False)
            store.upkeep()
            store.upkeep()
            assert len(files(tmp_path)) == 1
        store.upkeep()

    with closing(node(tmp_path)) as store:
        assert not files(tmp_path)
        assert_verified(store, KEYS[0])


def test_a_batch_of_removals_is_one_commit(tmp_path, monkeypatch):
    """It makes no query for each shard, and leaves neither records nor their space."""
    keys, calls = [key(1, index) for index in range(200)], []
    with closing(node(tmp_path)) as store:
        for one in keys:
            create(store, one, OLD, 4 << 20, offset=(4 << 20) - BLOCK)
    with closing(node(tmp_path)) as store:
        for name in ("commit", "_query"):
            real = getattr(Index, name)
            monkeypatch.setattr(Index, name, lambda *what, name=name, real=real: calls.append(name) or real(*what))

        store.remove_many(keys)
        store.sync(keys)

        assert calls.count("commit") == 1 and len(calls) < len(keys) / 10 and not list(store.keys())
        store.upkeep()
        assert (tmp_path / "disk/packs/sums.db").stat().st_size < 16 * BLOCK


def test_a_failed_replacement_leaves_the_record_to_the_next_change(tmp_path, monkeypatch):
    """The disk waited for its repair, so the record could not be dropped. It must not outlive the next write."""

    def refuse(*_):
        raise StoreDamaged("the disk waits for its repair")

    with closing(filled(tmp_path / "node")) as store:
        assert get(store, KEYS[0]) == OLD
        with monkeypatch.context() as patch, pytest.raises(StoreDamaged):
            patch.setattr(store.engine, "drop_checksums", refuse)
            create(store, KEYS[0], OLD)
        store.write(KEYS[0], NEW, offset_bytes=0, durable=True)
        image = killed(tmp_path / "node", tmp_path / "image")

    with closing(node(image)) as store:
        assert get(store, KEYS[0]) == NEW


@pytest.mark.parametrize(
    ("owner", "step", "content"), [(PackFiles, "write", OLD), (Index, "commit", NEW)], ids=["data", "commit"]
)
def test_a_failed_replacement_leaves_the_checksums_of_the_content(tmp_path, monkeypatch, owner, step, content):
    """With the other ones, an intact replica would count as corrupt, also after a restart."""

    def refuse(*_):
        raise StoreFull("no space")

    with closing(filled(tmp_path)) as store:
        with monkeypatch.context() as patch, pytest.raises(StoreFull):
            patch.setattr(owner, step, refuse)
            create(store, KEYS[0], NEW, durable=True)
        assert get(store, KEYS[0]) == content

    with closing(node(tmp_path)) as store:
        assert get(store, KEYS[0]) == content and store.known(KEYS[0])


@pytest.mark.parametrize("code", [errno.EMFILE, errno.EIO], ids=errno.errorcode.get)
def test_a_file_that_could_not_be_opened_does_not_outlive_a_write(tmp_path, monkeypatch, code):
    """The error has passed later. The migration would make a record of the outdated checksums."""

    def refuse(*_):
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(SavedSums, "use", lambda *_: None)
        filled(tmp_path).close()
    with closing(node(tmp_path)) as store:
        with monkeypatch.context() as patch, suppress(StoreBusy):
            patch.setattr(checksum_files, "open", refuse, raising=False)
            get(store, KEYS[0])
        store.write(KEYS[0], NEW, offset_bytes=0, durable=True)

    with closing(node(tmp_path)) as store:
        assert get(store, KEYS[0]) == NEW
