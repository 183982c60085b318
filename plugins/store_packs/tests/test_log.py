"""The write log of a disk: what a change costs, a full ring, a full disk, and the replay of large writes."""

import errno
import fcntl
import os
from contextlib import closing
from functools import partial

import pytest

from sheepdog.api import file_io, sum_of
from sheepdog.errors import StoreFull
from sheepdog.testing.kits.store import get
from sheepdog_store_packs import commits, log, log_format
from sheepdog_store_packs.checksums import SideFiles
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.log import WriteLog
from sheepdog_store_packs.testing import packed_shards

from .crashes import SECTOR, Medium
from .helpers import BLOCK, create, key, killed, packs, snapshot, thin_store, use_small_files

small_files = pytest.fixture(use_small_files, autouse=True)

ONE = key(1)
SIZE = 32 * BLOCK  # a write of all of it is large
OLD, SMALL, LARGE, LATER = b"o" * SIZE, b"s" * BLOCK, b"L" * SIZE, b"t" * SIZE


@pytest.fixture
def disk(tmp_path):
    return tmp_path / "disk"


@pytest.fixture
def store(disk):
    """Has one shard, and an empty log."""
    with closing(thin_store(disk)) as store:
        create(store, ONE, OLD)
        store.upkeep()
        yield store


def after_a_kill(disk, name="image"):
    return closing(thin_store(killed(disk, disk.with_name(name))))


# ---- flushes


def record_flushes(monkeypatch):
    """The kinds of files that are flushed from now on."""
    flushed, pwrite, commit = [], os.pwrite, Index.commit

    def flush(fd):
        flushed.append(os.readlink(f"/proc/self/fd/{fd}").replace(".", "/").rsplit("/")[-1])

    def write(fd, data, offset):
        if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DSYNC:
            flush(fd)
        return pwrite(fd, data, offset)

    for name, call in (("fsync", flush), ("fdatasync", flush), ("pwrite", write)):
        monkeypatch.setattr(os, name, call)
    monkeypatch.setattr(Index, "commit", lambda *what: (flushed.append("index"), commit(*what)))
    return flushed


def copy_on_write(store, one):
    snapshot(store, one, copy := key(2, one.oid & 1))
    store.write(copy, SMALL, offset_bytes=BLOCK, durable=True)


CHANGES = {
    "small write": (lambda store, one: store.write(one, SMALL * 16, offset_bytes=0, durable=True), ["log"]),
    "partial write": (lambda store, one: store.write(one, b"x", offset_bytes=5, durable=True), ["log"]),
    "write to a hole": (lambda store, one: store.write(one, SMALL, offset_bytes=SIZE, durable=True), ["log"]),
    "first write": (lambda store, one: create(store, key(3, one.oid & 1), SMALL, 4 << 20, durable=True), ["log"]),
    "copy on write": (copy_on_write, ["log"]),
    "large write": (lambda store, one: store.write(one, LARGE, offset_bytes=0, durable=True), ["log", "pack", "log"]),
    "large first write": (lambda store, one: create(store, key(3, one.oid & 1), LARGE, durable=True), ["pack", "log"]),
}


@pytest.mark.parametrize("disks", [1, 2])
@pytest.mark.parametrize("change", CHANGES)
def test_flushes_of_a_durable_change(tmp_path, monkeypatch, change, disks):
    """A small one takes one flush, on whichever disk its shard is."""
    paths, (work, expected) = [tmp_path / str(number) for number in range(disks)], CHANGES[change]
    with closing(thin_store(paths)) as store, monkeypatch.context() as patch:
        store.choose_disks(lambda oid: (str(paths[oid % disks]),))
        for one in (key(1, 0), key(1, 1)):
            create(store, one, OLD, 2 * SIZE)
        store.upkeep()
        flushed = record_flushes(patch)

        for one in (key(1, 0), key(1, 1)):
            work(store, one)

        assert flushed == expected * 2 and all(map(packs, paths))


# ---- the ring


def test_a_record_that_is_larger_than_the_ring(disk, monkeypatch):
    """The ring grows, and the record survives a kill."""
    monkeypatch.setattr(log, "BYTES_MIN", 4 * BLOCK)
    monkeypatch.setattr(log, "LOG_BYTES", 4 * BLOCK)
    with closing(thin_store(disk)) as store:
        create(store, ONE, OLD, durable=True)
        Medium(monkeypatch, lambda: None)  # no checkpoint follows
        store.write(ONE, SMALL * 16, offset_bytes=0, durable=True)

        assert max(record.length for record in log_format.read_log(f"{disk}/packs").records) > 16 * BLOCK
        with after_a_kill(disk) as again:
            assert get(again, ONE) == SMALL * 16 + OLD[16 * BLOCK :] and again.known(ONE)


def test_the_ring_wraps_around(disk, monkeypatch):
    """The needed records then lie at both ends of the file, and a start continues behind them."""
    monkeypatch.setattr(log, "BYTES_MIN", 16 * BLOCK)
    monkeypatch.setattr(log, "LOG_BYTES", 16 * BLOCK)
    medium, wrapped = Medium(monkeypatch, lambda: None), 0
    store = thin_store(disk)
    create(store, ONE, OLD, durable=True)
    for number in range(20):
        store.write(ONE, bytes([number]) * BLOCK, offset_bytes=number * BLOCK, durable=True)
        records = log_format.read_log(f"{disk}/packs").records
        wrapped += records[-1].at < records[0].at
        if number % 3 == 2:
            store._disks.open[0].checkpoint()
        else:
            store._disks.close()
            store = thin_store(disk)
        medium.checkpoints.clear()

    assert wrapped and get(store, ONE, 20 * BLOCK)[::BLOCK] == bytes(range(20)) and store.known(ONE)
    store.close()


@pytest.mark.slow
def test_checksums_survive_a_kill_after_very_many_objects(disk, monkeypatch):
    """They are all busy, and far more than the log, the pending layouts and the checksums in memory can take."""
    for name, value in (("PENDING_MANY", 64), ("PENDING_MAX", 256), ("UNSAVED_MANY", 128)):
        monkeypatch.setattr(commits, name, value)
    keys = [key(1, index) for index in range(5000)]
    store = thin_store(disk)
    for one in keys:
        create(store, one, SMALL, 2 * BLOCK)
    for one in keys:
        store.write(one, b"%d" % one.oid, offset_bytes=0, durable=False)
    store.sync(keys)
    store._disks.close()

    with closing(thin_store(disk)) as store:
        assert all(store.known(one) and get(store, one, 10) == b"%d" % one.oid for one in keys)


# ---- a full disk


def no_space(*_, **__):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def full(*_):
    raise StoreFull("no space")


def test_a_pack_without_space_for_an_overwrite(store, disk, monkeypatch):
    """The file system copies on write. The log keeps the acknowledged write, and later ones are refused."""
    with monkeypatch.context() as patch:
        patch.setattr(PackFiles, "write_many", lambda _, parts: parts and full())
        store.write(ONE, SMALL, offset_bytes=0, durable=True)
        store.upkeep()
        with pytest.raises(StoreFull):
            store.write(ONE, SMALL, offset_bytes=BLOCK, durable=True)
        assert not store.try_write(ONE, SMALL, offset_bytes=BLOCK) and get(store, ONE) == SMALL + OLD[BLOCK:]
        with after_a_kill(disk) as again:
            assert get(again, ONE) == SMALL + OLD[BLOCK:]

    store.write(ONE, SMALL, offset_bytes=BLOCK, durable=True)
    assert packed_shards(disk)[0].read_bytes() == SMALL * 2 + OLD[2 * BLOCK :]


def test_a_log_without_space(store, disk, monkeypatch):
    """The write fails although its caller has reused the buffer, and the disk works again once it has space."""
    buffer = bytearray(LARGE)
    with monkeypatch.context() as patch, pytest.raises(StoreFull):
        patch.setattr(file_io, "write_buffered_if_refused", no_space)
        store.write(ONE, buffer, offset_bytes=0, durable=True)
    buffer[:] = bytes(SIZE)
    store.write(ONE, SMALL, offset_bytes=0, durable=True)

    with after_a_kill(disk) as again:
        assert get(again, ONE) == get(store, ONE) and get(again, ONE)[BLOCK:] in (OLD[BLOCK:], LARGE[BLOCK:])


def test_no_space_for_new_blocks(store, monkeypatch):
    """A write that needs them changes nothing, and overwrites and removals still work."""
    create(store, key(1, 1), SMALL, SIZE)
    monkeypatch.setattr(PackFiles, "has_room", lambda *_: False)

    with pytest.raises(StoreFull):
        store.write(key(1, 1), LARGE, offset_bytes=0, durable=True)
    assert get(store, key(1, 1)) == SMALL.ljust(SIZE, b"\0")
    store.write(ONE, LARGE, offset_bytes=0, durable=True)
    store.remove(key(1, 1))
    assert get(store, ONE) == LARGE


# ---- the replay of large writes


def power_loss(disk, name, first_block):
    """An image in which the first block of the shard has this content."""
    image = killed(disk, disk.with_name(name))
    packed_shards(image)[0].overwrite(first_block, 0)
    return image


def test_an_interrupted_write_after_a_logged_one(store, disk):
    """The pack has got neither of them. The log has the block, so it keeps its checksum."""
    store.write(ONE, SMALL, offset_bytes=0, durable=True)
    store.write(ONE, LARGE, offset_bytes=0, durable=False)
    store._disks.open[0].commit()

    with closing(thin_store(power_loss(disk, "image", OLD[:BLOCK]))) as again:
        assert get(again, ONE, BLOCK) == SMALL and again.known(ONE)


def test_an_acknowledged_write_is_not_undone_by_a_second_crash(store, disk):
    """The next large write is torn. The small write before must not return."""
    store.write(ONE, SMALL, offset_bytes=0, durable=True)
    store.write(ONE, LARGE, offset_bytes=0, durable=True)
    torn = LATER[:SECTOR] + LARGE[SECTOR:BLOCK]
    with after_a_kill(disk) as second:
        second.write(ONE, LATER, offset_bytes=0, durable=False)
        second._disks.open[0].commit()
        image = power_loss(disk.with_name("image"), "second", torn)

    with closing(thin_store(image)) as third:
        assert get(third, ONE, BLOCK) == torn and list(third.unknown_keys()) == [ONE]


def test_damage_to_an_acknowledged_large_write(store, disk):
    """It cannot pass for a torn block, which would lose its checksum and be served."""
    store.write(ONE, LARGE, offset_bytes=0, durable=True)

    with closing(thin_store(power_loss(disk, "image", b"rot"))) as again:
        assert again.bad_blocks(ONE) == {0: sum_of(LARGE[:BLOCK])}


def test_a_checkpoint_flushes_the_data_before_it_saves_the_checksums(store, monkeypatch):
    """The replay of an interrupted write needs the old checksum of each block that the pack has not got."""
    write, dirty = SideFiles.write, []
    monkeypatch.setattr(SideFiles, "write", lambda *what: (dirty.append(disk.files.dirty()), write(*what)))
    (disk,) = store._disks.open
    store.write(ONE, LARGE, offset_bytes=0, durable=False)

    disk.seal()

    assert dirty == [set()]


def test_accepting_a_shard_during_a_large_write(store, disk, monkeypatch):
    """The new checksums must not be in the log before the pack has their data."""
    store.doubt(ONE)
    store.write(ONE, LARGE[BLOCK:], offset_bytes=0, durable=False)
    images, append = [], WriteLog.append

    def append_and_kill(*what, **more):
        appended = append(*what, **more)
        images.append(killed(disk, disk.with_name(str(len(images)))))
        return appended

    with monkeypatch.context() as patch:
        patch.setattr(WriteLog, "append", append_and_kill)
        assert store.accept(ONE, store.stored_digest(ONE))

    for image in images:
        with closing(thin_store(image)) as again:
            assert [*again.bad_blocks(ONE)] == []


def test_a_replay_flushes_the_log_before_it_frees_blocks(store, disk, monkeypatch):
    """The killed process may not have flushed the record of the discard. A power cut would bring the blocks back."""
    store.discard(ONE, offset_bytes=0, length_bytes=BLOCK, durable=True)
    image, punch = killed(disk, disk.with_name("image")), PackFiles.punch
    events = record_flushes(monkeypatch)
    monkeypatch.setattr(PackFiles, "punch", lambda *what: (events.append("punch"), punch(*what)))

    thin_store(image).close()

    assert events.index("log") < events.index("punch")


def test_marks_are_flushed_once_in_many_changes(tmp_path, monkeypatch):
    """The end of the log stands in for the newer ones. A node that flushes nothing does not flush them either."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 3)
    counts = []
    for durable in (True, False):
        with closing(thin_store(tmp_path / str(durable), durable=durable)) as store:
            create(store, ONE, OLD)
            flushes = []
            store.cover_marks(partial(flushes.append, None))
            for _ in range(12):
                store.write(ONE, SMALL, offset_bytes=0, durable=durable)
            counts.append(len(flushes))

    assert counts == [3, 0]


def test_only_the_upkeep_records_the_version_of_an_overwritten_pack(store):
    """The version reveals an older copy of the pack. Any other commit would pay a flush of the pack for it."""
    (disk,) = store._disks.open
    before = disk.index.packs()
    store.write(ONE, SMALL, offset_bytes=0, durable=True)

    disk.commit()
    assert disk.index.packs() == before
    store.upkeep()
    assert all(pack.version > before[number].version for number, pack in disk.index.packs().items())


def test_a_reopened_log_begins_before_its_first_record(store, disk):
    """A checkpoint frees up to there while a full disk keeps the replayed data out of the packs."""
    store.write(ONE, SMALL, offset_bytes=0, durable=True)
    directory = str(killed(disk, disk.with_name("image")) / "packs")
    left = log_format.read_log(directory)

    with closing(WriteLog(directory, left.header, left)) as reopened:
        reopened.advance(reopened.beginning, left.header)

    assert [record.number for record in log_format.read_log(directory).records] == [left.header.first]


def test_a_log_that_was_cut_behind_its_last_record_keeps_it(store, disk):
    """The ring still includes the page in which that record ends."""
    store.write(ONE, SMALL, offset_bytes=0, durable=True)
    directory = str(killed(disk, disk.with_name("image")) / "packs")
    left = log_format.read_log(directory)
    os.truncate(f"{directory}/log", left.records[-1].at + left.records[-1].length)

    with closing(WriteLog(directory, left.header, left)) as reopened:
        assert reopened.position.offset <= reopened.capacity


def test_zeros_follow_the_first_record(disk):
    """They make the file system allocate the blocks, so that later appends change only their own bytes."""
    with closing(thin_store(disk)) as store:
        create(store, ONE, SMALL)
        store.sync([ONE])

        assert store._disks.open[0].log._written > log.AHEAD_BYTES
