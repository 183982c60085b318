"""A damaged pack or index costs the shards that it describes, is reported, and makes the store erase nothing."""

import errno
import os
import random
import shutil
import sqlite3
import struct
from contextlib import closing
from functools import partial

import pytest

from sheepdog.errors import ConfigError, StoreDamaged, StoreDeviceError
from sheepdog.testing.kits.store import get
from sheepdog_store_packs import files, integrity, salvage
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.inspection import Inspection

from .helpers import BLOCK, create, key, packs, snapshot, stored_blocks, thin_store, use_small_files

SIZE = 4 * BLOCK
CONTENTS = {key(1, index): random.Random(index).randbytes(SIZE) for index in range(6)}
NEW = key(1, 99)


@pytest.fixture(autouse=True)
def small_packs(monkeypatch):
    """Two shards fit into each."""
    use_small_files(monkeypatch)
    monkeypatch.setattr(files, "PACK_BYTES", 9 * BLOCK)
    monkeypatch.setattr(files, "GROWTH_BYTES", BLOCK)


@pytest.fixture
def disk(tmp_path):
    return tmp_path / "disk"


def filled(disk, contents=CONTENTS):
    store = thin_store(disk)
    for name, content in contents.items():
        create(store, name, content, durable=True)
        store._disks.open[0].commit()
    return store


def crash(store, disk):
    """The files are as after ``kill -9``."""
    shutil.copytree(disk, f"{disk}.crashed", ignore=shutil.ignore_patterns("reserve"))
    store.close()
    shutil.rmtree(disk)
    os.rename(f"{disk}.crashed", disk)


def readable(store):
    """The shards that the store lists, each of which must be right."""
    found = store.integrity.repairing(lambda: {name: get(store, name) for name in store.keys()})  # noqa: SIM118
    assert all(CONTENTS.get(name, content) == content for name, content in found.items())
    assert all(store.exists(name) == (name in found) for name in CONTENTS)
    return set(found)


def flip(path, at, bit=1):
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ bit]), at)


def change_index(disk, *statements):
    """As damage would, without the triggers."""
    with closing(sqlite3.connect(disk / "packs/index.db", isolation_level=None)) as index:
        triggers = index.execute("SELECT name, sql FROM sqlite_master WHERE type = 'trigger'").fetchall()
        for sql in [*(f"DROP TRIGGER {name}" for name, _ in triggers), *statements, *(sql for _, sql in triggers)]:
            index.execute(sql)


def churn(store):
    """Everything that frees or reuses space."""
    create(store, NEW, b"n" * SIZE, durable=True)
    store.remove(NEW)
    for _ in range(2):
        store.upkeep()


# ---- packs


@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize(
    ("damage", "lost"),
    [
        (os.unlink, (2, 3)),
        (lambda path: os.truncate(path, 0), (2, 3)),
        (lambda path: os.truncate(path, 7 * BLOCK), (3,)),
        (lambda path: (os.unlink(path), os.mkdir(path)), (2, 3)),
    ],
)
def test_a_damaged_pack_costs_only_its_shards(disk, damage, lost, running):
    """They are no longer listed, none is read as zeros, and the store takes them again."""
    store = filled(disk)
    if not running:
        store.close()
    damage(packs(disk)[1])
    if running:
        store.integrity.check()
    else:
        store = thin_store(disk)

    assert set(CONTENTS) - readable(store) == {key(1, index) for index in lost}
    (finding,) = store.integrity.findings()
    assert finding.lost == len(lost) and "00000002.pack" in finding.reasons[0]

    for index in lost:
        create(store, key(1, index), CONTENTS[key(1, index)], durable=True)
    store.integrity.release(store.integrity.findings())
    store.upkeep()
    store.close()
    store = thin_store(disk)
    assert readable(store) == set(CONTENTS) and not store.integrity.has_lost


def test_a_read_finds_a_pack_that_was_cut(disk):
    """A read finds a truncation that no check has seen yet. A write beyond it must not turn the gap into zeros."""
    store = filled(disk)
    os.truncate(packs(disk)[1], 2 * BLOCK)

    with pytest.raises(StoreDamaged):
        get(store, key(1, 2))
    assert len(readable(store)) == 4


def test_a_write_does_not_extend_a_pack_that_was_cut(disk):
    """The gap would read as zeros afterwards."""
    store = filled(disk)
    os.truncate(packs(disk)[1], 2 * BLOCK)

    with pytest.raises(StoreDamaged):
        store.write(key(1, 3), b"x" * BLOCK, offset_bytes=3 * BLOCK, durable=True)
    assert len(readable(store)) == 4


def test_an_older_pack_is_not_believed(disk):
    """It has the right length, but lacks the blocks of a later shard."""
    first, second = list(CONTENTS)[:2]
    store = filled(disk, {first: CONTENTS[first]})
    older = packs(disk)[0].read_bytes()
    create(store, second, CONTENTS[second], durable=True)
    store.close()
    packs(disk)[0].write_bytes(older.ljust(9 * BLOCK, b"\0"))

    store = thin_store(disk)

    assert not readable(store) and "older" in store.integrity.findings()[0].reasons[0]


def test_a_pack_that_is_put_back_is_used_again(disk, tmp_path):
    """The store has kept the rows of the lost shards."""
    filled(disk).close()
    path = packs(disk)[1]
    path.rename(tmp_path / "away")
    store = thin_store(disk)
    churn(store)
    store.close()
    (tmp_path / "away").rename(path)

    store = thin_store(disk)

    assert readable(store) == set(CONTENTS) and not store.integrity.findings()


def test_one_wrong_bit_in_a_stamp_costs_nothing(disk):
    """A stamp has two copies."""
    filled(disk).close()
    flip(packs(disk)[0], 9)

    assert readable(thin_store(disk)) == set(CONTENTS)


# ---- the index


@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize("change", ["UPDATE shards SET layers = x'01010001'", "DELETE FROM shards"])
def test_a_wrong_or_missing_row_costs_one_shard(disk, monkeypatch, change, large):
    """Its blocks stay until the release. A large index is verified after the start, and each row at its use."""
    monkeypatch.setattr(salvage, "VERIFIED_AT_START_BYTES", 0 if large else 1 << 30)
    filled(disk).close()
    change_index(disk, f"{change} WHERE low = 4")

    store = thin_store(disk)
    store.integrity.verify(again=False)
    assert not large or store.integrity.alarmed == change.startswith("DELETE")

    assert set(CONTENTS) - readable(store) == {key(1, 4)} and store.integrity.has_lost
    churn(store)
    assert stored_blocks(disk) == 24
    store.integrity.release(store.integrity.findings())
    churn(store)
    assert stored_blocks(disk) == 20 and not store.integrity.findings()
    assert not list(disk.glob("packs/damaged-*"))


def test_the_blocks_of_a_lost_row_are_not_freed_with_its_relative(disk):
    """A snapshot's row is lost, and the shard that shares its blocks is removed."""
    store = filled(disk)
    snapshot(store, key(1), key(2), durable=True)
    store.close()
    change_index(disk, "UPDATE shards SET size = size + 1 WHERE high = 2")

    store = thin_store(disk)
    store.remove(key(1))
    churn(store)

    assert stored_blocks(disk) == 24


def replace_by_older(disk, older):
    for path in disk.glob("packs/index.db*"):
        path.unlink()
    shutil.copy(older, disk / "packs/index.db")


@pytest.mark.parametrize(
    "damage",
    [
        replace_by_older,
        lambda disk, _: os.unlink(disk / "packs/index.db-wal"),
        lambda disk, _: os.truncate(disk / "packs/index.db-wal", 5000),
        lambda disk, _: [path.unlink() for path in disk.glob("packs/index.db*")],
        lambda disk, _: [path.write_bytes(b"garbage" * 999) for path in disk.glob("packs/index.db*")],
    ],
)
def test_an_older_or_lost_index_erases_no_pack(disk, tmp_path, damage):
    """The packs are kept through restarts, until the cluster has confirmed that it needs none of them."""
    filled(disk, dict(list(CONTENTS.items())[:1])).close()
    shutil.copy(disk / "packs/index.db", tmp_path / "older")
    crash(filled(disk, dict(list(CONTENTS.items())[1:])), disk)
    before = {path: path.read_bytes() for path in packs(disk)}
    damage(disk, tmp_path / "older")

    for _ in range(2):
        store = thin_store(disk)
        assert not readable(store) and store.integrity.has_lost
        churn(store)
        store.close()
    assert all(path.read_bytes() == content for path, content in before.items())

    store = thin_store(disk)
    assert {str(path) for path in before} < set(store.integrity.findings()[0].kept)
    store.integrity.release(store.integrity.findings())
    assert not any(path.exists() for path in before) and not store.integrity.findings()


@pytest.mark.parametrize(
    "statement", ["DROP TABLE packs", "DELETE FROM packs WHERE pack = 3", "UPDATE packs SET length = length + 1"]
)
def test_an_outdated_index_that_has_also_lost_its_list_of_packs(disk, statement):
    """The stamps still reveal that it lacks a commit, although that commit began no new pack."""
    *earlier, last = CONTENTS
    store = filled(disk, {name: CONTENTS[name] for name in earlier})
    older = {path: path.read_bytes() for path in (disk / "packs/index.db", disk / "packs/index.db-wal")}
    create(store, last, CONTENTS[last], durable=True)
    store._disks.open[0].commit()
    crash(store, disk)
    for path, content in older.items():
        path.write_bytes(content)
    change_index(disk, statement)

    store = thin_store(disk)

    assert last not in readable(store) and store.integrity.has_lost


def test_a_wrong_bit_early_in_the_log_costs_nothing(disk):
    """SQLite would drop all later commits."""
    crash(filled(disk), disk)
    flip(disk / "packs/index.db-wal", 32 + 24 + 2000)

    store = thin_store(disk)

    assert readable(store) == set(CONTENTS) and not store.integrity.has_lost


@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 0)])
@pytest.mark.parametrize("name", ["index.db", "index.db-wal"])
def test_an_index_that_is_damaged_under_a_running_store(disk, name, damage):
    """What the store lists afterwards is right, it has reported any loss, and it survives a restart."""
    store = filled(disk)
    damage(disk / "packs" / name)
    store.integrity.verify(again=True)

    found = readable(store)
    assert found == set(CONTENTS) or store.integrity.has_lost
    create(store, NEW, b"new", durable=True)
    crash(store, disk)
    assert readable(thin_store(disk)) == {*found, NEW}


def test_a_wrong_bit_that_makes_the_index_read_only(disk):
    """SQLite reads a database whose header has an unknown write version. The first change leads to its repair."""
    filled(disk).close()
    flip(disk / "packs/index.db", 18, 4)

    store = thin_store(disk)
    store.integrity.repairing(lambda: create(store, NEW, b"new", durable=True))
    crash(store, disk)

    store = thin_store(disk)
    assert readable(store) == {*CONTENTS, NEW} and not store.integrity.has_lost


@pytest.mark.parametrize(
    "seeds",
    [
        range(3),
        pytest.param(range(3, 12), marks=pytest.mark.slow),
        pytest.param(range(12, 1500), marks=pytest.mark.soak),
    ],
)
def test_any_wrong_bit_in_the_index(disk, tmp_path, seeds):
    """No shard is wrong, and none is lost without a report."""
    filled(disk, dict(list(CONTENTS.items())[:3])).close()
    crash(filled(disk, dict(list(CONTENTS.items())[3:])), disk)
    for seed in seeds:
        chance, copy = random.Random(seed), shutil.copytree(disk, tmp_path / "copy")
        path = copy / chance.choice(["packs/index.db", "packs/index.db-wal"])
        at = chance.choice([at for at, byte in enumerate(path.read_bytes()) if byte])
        flip(path, at, 1 << chance.randrange(8))

        store = thin_store(copy)
        assert readable(store) == set(CONTENTS) or store.integrity.has_lost, seed
        store.integrity.repairing(partial(churn, store))  # only a commit notices some damage
        assert stored_blocks(copy) >= 24, seed
        store.close()
        shutil.rmtree(copy)


def test_a_disk_that_damages_its_index_again_and_again_fails(disk, monkeypatch):
    """The node then gives it up, like any failed disk."""
    monkeypatch.setattr(integrity, "REWRITES_MAX", 1)
    store = filled(disk)
    with pytest.raises(StoreDeviceError, match="repeatedly"):
        for _ in range(2):
            os.unlink(disk / "packs/index.db")
            store.integrity.check()
            readable(store)


def test_a_repair_that_meets_a_passing_error_is_completed(disk, monkeypatch):
    """The first read of the new index fails. The disk then takes writes again."""
    store = filled(disk)

    def fail_once(index):
        monkeypatch.undo()
        raise index.damaged("a passing error")

    monkeypatch.setattr(Inspection, "state", lambda _: None)
    monkeypatch.setattr(Index, "packs", fail_once)
    store._disks.open[0].index.damaged("a passing error")
    store.integrity.repairing(lambda: create(store, NEW, b"new", durable=True))

    assert get(store, NEW) == b"new"
    store.close()


def test_a_failed_disk_is_no_damaged_index(disk, monkeypatch, caplog):
    """SQLite reports a read that fails with EIO as a malformed database."""

    def failing(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    filled(disk).close()
    with closing(thin_store(disk)) as store, monkeypatch.context() as patch:
        store._disks.open[0].index._reader.execute("PRAGMA shrink_memory")
        os.truncate(disk / "packs/index.db", BLOCK)
        patch.setattr(os, "getxattr", failing)
        with pytest.raises(StoreDeviceError, match="Input/output error"):
            list(store.keys())
        assert not store.integrity.alarmed
        assert "is damaged" not in caplog.text


def test_a_newer_format_is_refused_and_left_alone(disk):
    """It is no damage."""
    filled(disk).close()
    change_index(disk, "PRAGMA user_version = 4")

    with pytest.raises(ConfigError, match="has format 4"):
        thin_store(disk)
    change_index(disk, "PRAGMA user_version = 2")
    assert readable(thin_store(disk)) == set(CONTENTS)


# ---- the format of release 1.2

FORMAT_1 = """
PRAGMA journal_mode = WAL;
CREATE TABLE shards (
    low INTEGER, shard INTEGER, high INTEGER, epoch INTEGER, family INTEGER, serial INTEGER, size INTEGER, used INTEGER,
    shared INTEGER, reserved INTEGER, slots BLOB, layers BLOB
);
CREATE TABLE slots (slot INTEGER PRIMARY KEY, family INTEGER, size INTEGER, reserved INTEGER, held INTEGER);
CREATE TABLE due (family INTEGER PRIMARY KEY, lock INTEGER);
CREATE TABLE state (end INTEGER);
PRAGMA user_version = 1;
"""


def write_format_1(disk):
    """Its packs have data in their first blocks."""
    (disk / "packs").mkdir(parents=True)
    with closing(sqlite3.connect(disk / "packs/index.db", isolation_level=None)) as index:
        index.executescript(FORMAT_1)
        for number, content in enumerate(CONTENTS.values()):
            slot = 1 + number // 2 << 32 | number % 2 * SIZE
            with open(disk / f"packs/{slot >> 32:08x}.pack", "ab") as pack:
                pack.write(content)
            row = (number, -1, 1, -1, slot, slot, SIZE, 4, 0, 0, struct.pack("<Q", slot | 1), b"\1" * 4)
            index.execute(f"INSERT INTO shards VALUES ({','.join('?' * 12)})", row)
            index.execute("INSERT INTO slots VALUES (?, ?, ?, 0, -1)", (slot, slot, SIZE))
        index.execute("INSERT INTO state VALUES (?)", (slot + SIZE,))


def test_format_1_opens_and_gains_the_protection(disk):
    """After the first start, a wrong row, a cut pack and an older pack are noticed."""
    write_format_1(disk)
    store = thin_store(disk)
    assert readable(store) == set(CONTENTS) and not store.integrity.findings()
    older = packs(disk)[0].read_bytes()
    store.write(key(1, 0), b"changed", offset_bytes=0, durable=True)
    churn(store)
    store.close()

    packs(disk)[0].write_bytes(older)
    os.truncate(packs(disk)[1], BLOCK)
    change_index(disk, "UPDATE shards SET layers = x'01010001' WHERE low = 4")

    assert readable(thin_store(disk)) == {key(1, 5)}


def test_a_migration_that_is_interrupted_is_repeated(disk, monkeypatch):
    """At each of its renames and removals."""
    write_format_1(disk)

    class Crash(BaseException):
        pass

    def crashing(*_):
        raise Crash

    for name in ("sync_directory", "finish"):
        with monkeypatch.context() as patch, pytest.raises(Crash):
            patch.setattr(salvage, name, crashing)
            thin_store(disk)

    store = thin_store(disk)
    assert readable(store) == set(CONTENTS) and not store.integrity.findings()


def test_damage_from_before_the_migration_is_confined(disk):
    """A row that names a slot which it does not have is lost, and its blocks are kept."""
    write_format_1(disk)
    change_index(disk, "UPDATE shards SET layers = x'01010901' WHERE low = 4")

    store = thin_store(disk)
    churn(store)

    assert set(CONTENTS) - readable(store) == {key(1, 4)} and store.integrity.has_lost
    assert CONTENTS[key(1, 4)] in packs(disk)[2].read_bytes()


@pytest.mark.parametrize("code", [errno.EIO, errno.EBADMSG, errno.ENOENT])
def test_a_pack_that_is_away_during_a_start_keeps_its_checksums(disk, code, monkeypatch):
    """Without them, the next start would trust its bad blocks."""
    filled(disk).close()
    pack = str(packs(disk)[1])
    sides = {path: path.read_bytes() for path in disk.glob("packs/00000002.*") if str(path) != pack}

    def failing(call, path, *words, **options):
        if path == pack:
            raise OSError(code, os.strerror(code), path)
        return call(path, *words, **options)

    with monkeypatch.context() as patch:
        for name in ("stat", "lstat", "open"):
            patch.setattr(os, name, partial(failing, getattr(os, name)))
        thin_store(disk).close()

    assert sides and {path: path.read_bytes() for path in sides} == sides
