"""What the start of a thin node makes of data and of a write log that were damaged after ``kill -9``."""

import errno
import os
import shutil
from contextlib import closing, suppress
from functools import partial
from itertools import count

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record
from sheepdog.daemon.edges.opening import LocalStores
from sheepdog.errors import ConfigError, ShardCorrupt, SheepdogError
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog.model.node import NodeId
from sheepdog.testing.kits.store import get
from sheepdog_store_packs.disk import PackDisk

from .helpers import BLOCK, OneLine, create, key, open_plugin, packs, thin_store, use_small_files

BUSY, IDLE = key(1, 0), key(1, 1)
BEFORE = b"a" * BLOCK + b"b" * BLOCK + b"c" * BLOCK
AFTER = b"a" * BLOCK + b"B" * BLOCK + b"C" * BLOCK

small_files = pytest.fixture(use_small_files, autouse=True)


class Node:
    def __init__(self, root):
        self.root, self.base = root, root / "base"
        self.log = self.base / "obj/packs/log"
        (self.base / "obj").mkdir(parents=True)
        self._config = DiskConfig(ctime=7 << 32, copies=3, flags=ClusterFlag.THIN)
        StoreDirectory(str(self.base)).write_config(self._config)
        self.start()

    def start(self):
        config, me = SheepConfig(str(self.base), (f"{self.base}/obj",)), NodeId.of("10.0.0.1", 7000)
        directory = StoreDirectory(str(self.base))
        self.stores = LocalStores(config, directory, self._config, "plain", me, 0, open_plugin)
        self.store = self.stores.first
        self.store.engine.follow(OneLine())

    def stop(self):
        self.stores.finish(self.store)

    def kill(self):
        shutil.copytree(self.base, self.root / "killed", symlinks=True, ignore=shutil.ignore_patterns("reserve"))
        self.stop()
        (self.base / "config").replace(self.root / "killed/config")  # with another file, no checksum would count
        shutil.rmtree(self.base)
        (self.root / "killed").rename(self.base)


@pytest.fixture
def node(tmp_path):
    """It was killed after two acknowledged writes to one of its two shards."""
    node = Node(tmp_path)
    for one in (IDLE, BUSY):
        create(node.store, one, BEFORE if one == BUSY else b"idle", durable=True)
    node.stop()
    node.start()
    for block in (1, 2):
        node.store.write(BUSY, AFTER[block * BLOCK :][:BLOCK], offset_bytes=block * BLOCK, durable=True)
    node.kill()
    yield node
    with suppress(OSError):
        node.stop()


def replace_block(node, old, new):
    (path,) = [path for path in packs(node.base / "obj") if old in path.read_bytes()[: 1 << 20]]
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), new, file.read(1 << 20).index(old))


def test_a_crash_alone_is_no_damage(node):
    """The log is replayed, also if the pack has lost a write that was not flushed."""
    replace_block(node, b"C" * BLOCK, b"c" * BLOCK)
    node.start()

    assert get(node.store, BUSY) == AFTER and not node.stores.has_lost and not node.stores.is_outdated


def test_a_busy_shard_keeps_its_checksums(node):
    """A wrong block must not get a new checksum."""
    replace_block(node, b"a" * BLOCK, b"a" * 9 + b"x")
    node.start()

    with pytest.raises(ShardCorrupt):
        get(node.store, BUSY)


@pytest.mark.parametrize("committed", [False, True])
def test_a_replayed_exchange_is_no_damage(node, committed):
    """The log names the new content of a whole shard, and the index may still have the old one, with its checksums."""
    node.start()
    shard = ShardKey(key(1, 2).oid, 0)
    create(node.store, shard, BEFORE, durable=True)
    staged = node.store.stage(shard, AFTER, durable=True)
    record = Record(1 << 63 | 1, 1, 1, shard, (), (NodeId.of("10.0.0.1", 7000),), exchange=staged)
    assert node.store.log.write_coded([CodedChange(record, 0, (), staged)]) == [None]
    if committed:
        node.store.engine.sync([shard])
    node.kill()

    node.start()

    assert get(node.store, shard) == AFTER
    assert node.store.known(shard)


def flip_first_write(path):
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), b"x", file.read().index(b"B" * BLOCK))


DAMAGES = {
    "missing": os.unlink,
    "wrong bit": flip_first_write,
    "cut": lambda path: os.truncate(path, 600),
    "last record": lambda path: os.truncate(path, path.read_bytes().index(b"C" * BLOCK)),
    "header": lambda path: path.write_bytes(bytes(BLOCK) + path.read_bytes()[BLOCK:]),
    "directory": lambda path: (path.unlink(), path.mkdir()),
    "end missing": lambda path: path.with_name("log.end").unlink(),
    "end damaged": lambda path: path.with_name("log.end").write_bytes(b"x" * 16),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_log_makes_all_shards_outdated(node, damage):
    """That outlasts a restart, until the node has marked them stale."""
    DAMAGES[damage](node.log)

    for _ in range(2):
        node.start()
        assert node.stores.has_lost and node.stores.is_outdated and get(node.store, IDLE) == b"idle"
        node.stop()
    node.start()
    node.store.abilities.integrity.clear_outdated()
    node.kill()
    node.start()

    assert not node.stores.is_outdated


@pytest.mark.parametrize("copied_at", ["run", "stop"])
@pytest.mark.parametrize("pattern", ["log*", "*"])
def test_older_copies_that_agree_with_each_other(node, pattern, copied_at):
    """The log and its end file, or all files of the packs, are from before the last acknowledged write."""
    node.start()
    if copied_at == "stop":
        node.stop()
    older = {path: path.read_bytes() for path in node.log.parent.glob(pattern) if path.name != "reserve"}
    if copied_at == "stop":
        node.start()
    node.store.write(BUSY, b"D" * BLOCK, offset_bytes=BLOCK, durable=True)
    node.kill()
    for path in set(node.log.parent.glob(pattern)) - older.keys():
        path.unlink()
    for path, content in older.items():
        path.write_bytes(content)

    node.start()

    assert node.stores.is_outdated


def test_an_older_log_is_not_replayed_after_a_clean_stop(node):
    """The packs have all writes, so that is no damage either."""
    older = {path: path.read_bytes() for path in node.log.parent.glob("log*")}
    node.start()
    node.store.write(BUSY, BEFORE, offset_bytes=0, durable=True)
    node.stop()
    for path, content in older.items():
        path.write_bytes(content)

    node.start()

    assert get(node.store, BUSY) == BEFORE and not node.stores.is_outdated


@pytest.mark.parametrize("damage", ["missing", "header", "directory", "end missing", "end damaged"])
def test_a_log_is_not_needed_after_a_clean_stop(node, damage):
    """The node makes a new one."""
    node.start()
    node.stop()
    DAMAGES[damage](node.log)

    node.start()

    assert not node.stores.has_lost and get(node.store, BUSY) == AFTER and node.store.known(BUSY)


@pytest.mark.parametrize("damage", ["missing", "cut", "end missing"])
def test_a_log_that_is_damaged_in_use_is_replaced(node, damage):
    """The next upkeep notices it, and a later kill loses nothing."""
    node.start()
    DAMAGES[damage](node.log)
    node.store.upkeep()
    node.store.write(BUSY, b"z" * BLOCK, offset_bytes=0, durable=True)
    node.kill()

    node.start()

    assert not node.stores.has_lost and get(node.store, BUSY) == b"z" * BLOCK + AFTER[BLOCK:]


def test_an_older_copy_of_the_log_is_not_replayed(node, tmp_path):
    """It would undo later writes."""
    path = node.log
    shutil.copy(path, tmp_path / "older")
    node.start()
    node.store.write(BUSY, b"z" * BLOCK, offset_bytes=BLOCK, durable=True)
    node.stop()
    shutil.copy(tmp_path / "older", path)

    node.start()

    assert get(node.store, BUSY)[BLOCK : 2 * BLOCK] == b"z" * BLOCK


@pytest.mark.parametrize("event", ["replay", "unlogged write", "stale"])
def test_the_end_of_the_log_is_confirmed(node, monkeypatch, event):
    """The last record is then the only trace of the change, and no replica could show that it was lost."""
    shard, ends, fsync = ShardKey(key(1, 5).oid, 0), [], os.fsync

    def record(fd):
        if os.readlink(f"/proc/self/fd/{fd}").endswith("packs/log.end"):
            ends.append(node.log.with_name("log.end").read_bytes())
        fsync(fd)

    node.start()
    create(node.store, shard, BEFORE, durable=True)
    change = CodedChange(Record(1 << 63 | 1, 1, 1, shard, ((0, BEFORE[:BLOCK]),), ()), 0, ((0, b"n" * BLOCK),))
    assert node.store.log.write_coded([change]) == [None]
    if event == "replay":
        node.kill()
    monkeypatch.setattr(os, "fsync", record)

    if event == "replay":
        node.start()
    elif event == "unlogged write":
        node.store.write(shard, b"w", offset_bytes=0, durable=False)
    else:
        node.store.retire(BUSY, 1)
        node.store.sync_stale()

    assert ends[-1] == node.log.with_name("log.end").read_bytes()


@pytest.mark.parametrize("step", ["_load", "_open_checksums", "_find_kept_writes", "commit"])
def test_a_failed_start_leaves_no_file_open(tmp_path, monkeypatch, step):
    """The second disk fails when the first one is open. An open file would keep a dead disk from being unmounted."""
    disks, real = [tmp_path / "first", tmp_path / "second"], getattr(PackDisk, step)
    for disk in disks:
        disk.mkdir()
    with closing(thin_store(disks)) as store:
        for index in range(16):
            create(store, key(1, index), BEFORE)

    def fail_on_the_second(disk, *arguments, **options):
        if disk.disk.path == str(disks[1]):
            raise ConfigError("it has failed")
        real(disk, *arguments, **options)

    monkeypatch.setattr(PackDisk, step, fail_on_the_second)
    with pytest.raises(ConfigError, match="it has failed") as _kept:
        thin_store(disks)

    opened = [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
    assert not [path for path in opened if path.startswith(str(tmp_path))]


@pytest.mark.parametrize("function", ["listdir", "stat", "fstat", "open", "fsync"])
def test_a_start_that_fails_at_any_call_leaves_no_file_open(tmp_path, monkeypatch, function):
    """The disk dies at each call in turn."""
    with closing(thin_store(tmp_path)) as store:
        create(store, BUSY, BEFORE)
    real, failures = getattr(os, function), []

    def dying(calls_left, *arguments, **options):
        if next(calls_left, None) is None:
            raise OSError(errno.EIO, "Input/output error")
        return real(*arguments, **options)

    for calls in count():
        calls_left, store = iter(range(calls)), None
        with monkeypatch.context() as patch:
            patch.setattr(os, function, partial(dying, calls_left))
            try:
                store = thin_store(tmp_path)
            except (SheepdogError, OSError) as error:
                failures.append(error)  # its traceback keeps the store from the garbage collector
        if store is not None:
            store.close()
        opened = [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
        assert not [path for path in opened if path.startswith(str(tmp_path))], calls
        if next(calls_left, None) is not None:
            break
    assert failures
