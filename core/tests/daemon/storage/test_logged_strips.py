"""Changes of erasure-coded shards survive a crash together with their undo records, in a log of bounded size."""

import errno
import os
import threading
from contextlib import suppress
from dataclasses import dataclass

import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage.journal import Journal
from sheepdog.daemon.data.storage.journal_files import (
    JOURNAL,
    SMALL_WRITES,
    JournalFile,
    Left,
    file_paths,
    left_journal,
    read_entries,
    replay,
)
from sheepdog.daemon.data.storage.journal_start import start_journal
from sheepdog.daemon.data.storage.log_ends import LogEnds
from sheepdog.daemon.data.storage.small_writes import SmallWriteLog
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record, UndoMemory
from sheepdog.errors import StoreDeviceError, StoreFull
from sheepdog.model.ids import data_oid
from sheepdog.model.journal_entry import JournalKind
from sheepdog.model.node import NodeId
from sheepdog.testing.kits.store import StoreKit, get
from sheepdog_store_plain import sheepdog_object_store as plain_store

from .logs import with_journal, with_small_writes

MiB = 1 << 20
OPTIONS = StoreOptions(("/d",))
STRIP = ShardKey(0x0012345600000001, 3)
OTHER = ShardKey(0x0012345600000002, 0)
PRIMARY = 1 << 63 | 7 << 32
HOLDERS = tuple(NodeId.of("10.0.0.1", 7000 + index) for index in range(6))


class TestSmallWriteStore(StoreKit):
    several_disks = False

    @pytest.fixture
    def store_factory(self, tmp_path):
        logs = []

        def make(options):
            directory = tmp_path / f"log{len(logs)}"
            directory.mkdir()
            logs.append(SmallWriteLog(str(directory), synced=True, size_bytes=4 * MiB))
            return with_small_writes(plain_store(options), logs[-1])

        yield make
        for log in logs:
            log.finish()


@dataclass
class Machine:
    """A disk that forgets, a log that does not, and a daemon that can be started again on both."""

    directory: str
    synced: bool = True
    size: int = 2 * MiB

    def __post_init__(self):
        self.medium = MemoryMedium()
        self.start()

    def start(self):
        inner = MemoryStore(OPTIONS, self.medium)
        self.log = SmallWriteLog(self.directory, synced=self.synced, size_bytes=self.size)
        self.log.replay(inner, block_size_shift=22)
        self.log.begin()
        self.store = with_small_writes(inner, self.log)

    def crash(self):
        """The power is gone and back."""
        if self.log.made is not None:
            self.log.made.close(remove=False)
        if self.synced:
            self.medium.lose_power()
        self.start()

    def put(self, key, content):
        self.store.create(key, content, offset_bytes=0, size_bytes=len(content), sparse=False, durable=True)

    def get(self, key):
        buffer = bytearray(self.store.size(key))
        self.store.read_into(key, memoryview(buffer), offset_bytes=0)
        return bytes(buffer)

    def change(self, count, offset, data, *, key=STRIP, low_water=1):
        old = self.get(key)[offset : offset + len(data)]
        record = Record(PRIMARY | count, 5, 9, key, ((offset, old),), HOLDERS)
        (result,) = self.store.log.write_coded([CodedChange(record, low_water, ((offset, data),))])
        return result


@pytest.fixture
def machine(tmp_path):
    made = Machine(str(tmp_path))
    yield made
    made.log.finish()


@pytest.mark.parametrize("length", [1000, 200_000], ids=["small", "large"])
def test_change_survives_with_what_undoes_it(machine, length):
    """A change that was answered is there after a power loss, and so are the bytes before it."""
    machine.put(STRIP, b"a" * 300_000)
    assert machine.change(1, 100, b"b" * length) is None

    machine.crash()

    assert machine.get(STRIP) == b"a" * 100 + b"b" * length + b"a" * (300_000 - 100 - length)
    record = machine.store.log.undo_left.records[STRIP.oid]
    assert record == Record(PRIMARY | 1, 5, 9, STRIP, ((100, b"a" * length),), HOLDERS)


def test_large_change_over_a_small_one(machine):
    """A small change that is still in the log is not replayed over a large one that came after it."""
    machine.put(STRIP, b"a" * 300_000)
    assert machine.change(1, 50, b"b" * 1000) is None
    assert machine.change(2, 100, b"c" * 200_000) is None
    assert machine.change(3, 200, b"d" * 100) is None

    machine.crash()

    content = b"a" * 50 + b"b" * 50 + b"c" * 100 + b"d" * 100 + b"c" * 199_800 + b"a" * 99_900
    assert machine.get(STRIP) == content
    assert machine.store.log.undo_left.records[STRIP.oid].pieces == ((200, b"c" * 100),)


def test_half_of_a_large_change(machine, monkeypatch):
    """A large change that was interrupted before its flush has a record that says the shard may have only a part."""
    machine.put(STRIP, b"a" * 300_000)

    def dies(*_, **__):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(machine.store.engine, "write", dies)
        machine.change(1, 100, b"b" * 200_000)

    for _ in range(2):
        machine.crash()

        record = machine.store.log.undo_left.records[STRIP.oid]
        assert record.pieces == ((100, b"a" * 200_000),) and not record.whole
    assert machine.change(2, 100, b"c" * 200_000) is None
    machine.crash()
    assert machine.store.log.undo_left.records[STRIP.oid].whole


def test_killed_process(tmp_path):
    """With -n nothing is flushed; the death of the process leaves the change and what undoes it."""
    machine = Machine(str(tmp_path), synced=False)
    machine.put(STRIP, b"a" * 1000)
    assert machine.change(1, 0, b"b" * 10) is None
    assert machine.store.log.ready_for([]), "further small changes need no worker thread"

    machine.crash()

    assert machine.get(STRIP) == b"b" * 10 + b"a" * 990
    record = machine.store.log.undo_left.records[STRIP.oid]
    assert record.pieces == ((0, b"a" * 10),) and record.whole
    machine.log.finish()


def test_bounded(machine):
    """However much is written, the files keep their size; what is not known complete is never forgotten."""
    machine.put(STRIP, b"a" * 4096)
    machine.put(OTHER, b"a" * 4096)
    assert machine.change(1, 0, b"first", key=OTHER) is None
    for count in range(2, 1500):  # 6 MB of entries
        assert machine.change(count, 0, bytes([count % 256]) * 4000) is None

    assert sum(os.path.getsize(path) for path in file_paths(machine.directory, SMALL_WRITES)) == machine.size
    machine.crash()
    assert machine.get(STRIP)[:4000] == bytes([1499 % 256]) * 4000
    assert machine.get(OTHER)[:5] == b"first"
    assert machine.store.log.undo_left.records[OTHER.oid].pieces == ((0, b"aaaaa"),)
    assert machine.store.log.undo_left.records[STRIP.oid].number == PRIMARY | 1499


def test_batch_that_is_larger_than_a_file(tmp_path):
    """The batch would fill both files, and then wait for the first, which is not emptied before the batch is made."""
    machine = Machine(str(tmp_path), size=MiB // 2)
    keys = [ShardKey(data_oid(7, number), 1) for number in range(12)]
    changes, results = [], []
    for count, key in enumerate(keys, start=1):
        record = Record(PRIMARY | count, 5, 9, key, ((0, b"a" * 60_000),), HOLDERS)
        machine.put(key, b"a" * 60_000)
        changes.append(CodedChange(record, 1, ((0, b"b" * 60_000),)))
    writer = threading.Thread(target=lambda: results.extend(machine.store.log.write_coded(changes)), daemon=True)

    writer.start()
    writer.join(60)

    assert results == [None] * len(keys)
    machine.crash()
    assert {machine.get(key) for key in keys} == {b"b" * 60_000}
    machine.log.finish()


def test_much_that_is_under_way(machine):
    """If the undo records of incomplete changes exceed a file, the next file grows, so all can be rolled back.

    When the changes are complete, the files have their usual size again.
    """
    keys = [ShardKey(data_oid(7, number), 1) for number in range(12)]
    for key in keys:
        machine.put(key, b"a" * 200_000)
    for count, key in enumerate(keys, start=1):
        assert machine.change(count, 0, b"b" * 190_000, key=key) is None  # 2.3 MB, in files of 1 MiB

    machine.crash()

    records = machine.store.log.undo_left.records
    assert {key.oid: (PRIMARY | count, ((0, b"a" * 190_000),)) for count, key in enumerate(keys, start=1)} == {
        oid: (record.number, record.pieces) for oid, record in records.items()
    }
    machine.put(STRIP, b"a" * 4096)
    for count in range(100, 1500):
        assert machine.change(count, 0, bytes([count % 256]) * 4000, low_water=count) is None
    assert sum(os.path.getsize(path) for path in file_paths(machine.directory, SMALL_WRITES)) == machine.size


def test_no_room_for_what_is_under_way(machine, monkeypatch, caplog):
    """A full disk leaves some of them out, and says so."""
    keys = [ShardKey(data_oid(7, number), 1) for number in range(12)]
    for key in keys:
        machine.put(key, b"a" * 200_000)

    def full(fd, offset, length):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    for count, key in enumerate(keys, start=1):
        assert machine.change(count, 0, b"b" * 190_000, key=key) is None
        monkeypatch.setattr(os, "posix_fallocate", full)  # once the log exists

    assert "could not be rolled back" in caplog.text
    monkeypatch.undo()
    machine.crash()
    assert machine.get(keys[0])[:1] == b"b"


def test_complete_changes_are_forgotten(machine):
    """What is known to be complete leaves the log with its file, but not the knowledge that it is complete."""
    machine.put(STRIP, b"a" * 4096)
    machine.put(OTHER, b"a" * 4096)
    assert machine.change(1, 0, b"first", key=OTHER) is None
    for count in range(2, 1500):
        assert machine.change(count, 0, bytes([count % 256]) * 4000, low_water=count) is None

    machine.crash()

    left = machine.store.log.undo_left
    assert OTHER.oid not in left.records
    assert left.complete(OTHER.oid, PRIMARY | 1) and not left.complete(STRIP.oid, PRIMARY | 1499)


def test_decisions_survive(machine):
    """After a crash, a change that was decided to stay is known to stay, and one that was rolled back has no record."""
    for key in (STRIP, OTHER):
        machine.put(key, b"a" * 1000)
        assert machine.change(1, 0, b"b" * 10, key=key) is None
    machine.store.log.keep_change(STRIP.oid, PRIMARY | 1)
    machine.store.write(OTHER, b"a" * 10, offset_bytes=0, durable=True)
    machine.store.log.drop_undo(OTHER)
    assert machine.change(1, 100, b"c", key=STRIP) is None  # takes what is waiting with it

    machine.crash()

    left = machine.store.log.undo_left
    assert left.complete(STRIP.oid, PRIMARY | 1) and OTHER.oid not in left.records
    assert machine.get(OTHER) == b"a" * 1000


def test_change_before_one_that_was_taken_back(machine):
    """After a rollback, the change before it is known to stay, also after a crash."""
    machine.put(STRIP, b"a" * 1000)
    assert machine.change(1, 0, b"b" * 10) is None
    assert machine.change(2, 0, b"c" * 10) is None
    machine.store.write(STRIP, b"b" * 10, offset_bytes=0, durable=True)
    machine.store.log.drop_undo(STRIP)
    machine.store.log.meet_primary(5, 1)  # takes what is waiting with it

    machine.crash()

    left = machine.store.log.undo_left
    assert STRIP.oid not in left.records and left.complete(STRIP.oid, PRIMARY | 1)
    assert machine.get(STRIP) == b"b" * 10 + b"a" * 990


def test_repeated_replay(machine):
    """A crash during or after the replay changes nothing: records and content are the same again."""
    machine.put(STRIP, b"a" * 1000)
    assert machine.change(1, 0, b"b" * 10) is None
    for _ in range(3):
        machine.crash()

        assert machine.get(STRIP) == b"b" * 10 + b"a" * 990
        assert machine.store.log.undo_left.records[STRIP.oid].number == PRIMARY | 1


@pytest.mark.parametrize("what", ["create", "remove", "retire"])
def test_nothing_old_comes_back(machine, what):
    """Logged changes of a shard are not replayed after it was replaced, removed or marked stale."""
    machine.put(STRIP, b"a" * 1000)
    assert machine.change(1, 0, b"b" * 10) is None
    if what == "create":
        machine.put(STRIP, b"new" * 100)
    elif what == "remove":
        machine.store.remove(STRIP)
        machine.store.sync([STRIP])
    else:
        machine.store.retire(STRIP, 4)
        machine.store.sync([STRIP])
        machine.put(STRIP, b"new" * 100)

    machine.crash()

    if what == "remove":
        assert not machine.store.exists(STRIP)
    else:
        assert machine.get(STRIP) == b"new" * 100
    assert what == "retire" or STRIP.oid not in machine.store.log.undo_left.records


def test_clean_end(machine):
    """A clean stop flushes the shards and leaves no file. Without a change, no file is created at all."""
    machine.put(STRIP, b"a" * 1000)
    assert not left_journal(machine.directory, SMALL_WRITES)
    assert machine.change(1, 0, b"b" * 10) is None
    assert left_journal(machine.directory, SMALL_WRITES)

    machine.log.finish()
    machine.medium.lose_power()

    assert os.listdir(machine.directory) == []
    assert machine.get(STRIP) == b"b" * 10 + b"a" * 990


def test_damaged_entry(machine):
    """An entry with a wrong checksum is skipped, so no bytes get into the shard that were never written to it."""
    machine.put(STRIP, b"a" * 1000)
    assert machine.change(1, 0, b"b" * 10) is None
    with open(file_paths(machine.directory, SMALL_WRITES)[0], "r+b") as file:
        file.seek(508 + 24 + 12 + 6 * 40)
        file.write(b"X")

    machine.crash()

    assert STRIP.oid not in machine.store.log.undo_left.records


def test_failing_disk_and_log(machine, caplog):
    """A failed write to a shard returns its error, and a log that cannot be written is given up."""
    machine.put(STRIP, b"a" * 1000)
    assert machine.change(1, 0, b"b" * 10) is None
    record = Record(PRIMARY | 2, 5, 9, STRIP, ((0, b"b"),), HOLDERS)
    machine.medium.break_disk("/d")
    (result,) = machine.store.log.write_coded([CodedChange(record, 1, ((0, b"c"),))])
    assert isinstance(result, StoreDeviceError)
    machine.medium.disk("/d").broken = False
    assert not machine.store.log._journal.undo().records[STRIP.oid].whole, "the disk may have a part of it"

    for file in machine.log.made._files:
        os.close(file._fd)
        file._fd = os.open(os.devnull, os.O_RDONLY)
    assert machine.change(3, 0, b"d" * 10) is None

    assert "continuing without a journal" in caplog.text
    machine.medium.lose_power()
    assert machine.get(STRIP)[:10] == b"d" * 10


def test_a_failed_change_keeps_the_earlier_ones(machine):
    """Only the log has the acknowledged change, because the failing disk cannot flush it."""
    machine.put(STRIP, b"a" * 30)
    assert machine.change(1, 0, b"b" * 10) is None
    record = Record(PRIMARY | 2, 5, 9, STRIP, ((10, b"a" * 10),), HOLDERS)
    machine.medium.break_disk("/d")
    assert machine.store.log.write_coded([CodedChange(record, 1, ((10, b"c" * 10),))]) != [None]
    machine.log.made.commit()
    machine.medium.disk("/d").broken = False

    machine.crash()

    assert machine.get(STRIP) == b"b" * 10 + b"a" * 20
    assert not machine.store.log.undo_left.records[STRIP.oid].whole


def test_from_one_journal_to_the_other(tmp_path):
    """The undo records of a run with -j pass to the log of a run without it, and the other way round."""
    machine = Machine(str(tmp_path))
    machine.put(STRIP, b"a" * 1000)
    assert machine.change(1, 0, b"b" * 10) is None
    machine.log.made.close(remove=False)
    machine.medium.lose_power()
    inner = MemoryStore(OPTIONS, machine.medium)
    left = Left()
    replay(str(tmp_path), inner, block_size_shift=22, name=SMALL_WRITES, left=left)
    journal = Journal(str(tmp_path), 2 * MiB, left=Left(undo=left.undo))
    machine.log.remove()
    store = with_journal(inner, journal)
    assert store.log.undo_left.records[STRIP.oid].number == PRIMARY | 1
    record = Record(PRIMARY | 2, 5, 9, STRIP, ((5, b"bb"),), HOLDERS)
    assert store.log.write_coded([CodedChange(record, 2, ((5, b"cc"),))]) == [None]
    journal.close(remove=False)
    machine.medium.lose_power()

    inner = MemoryStore(OPTIONS, machine.medium)
    left = Left()
    assert replay(str(tmp_path), inner, block_size_shift=22, left=left) > 0
    log = SmallWriteLog(str(tmp_path), synced=True, size_bytes=2 * MiB)
    log.begin(left)
    store = with_small_writes(inner, log)

    assert store.log.undo_left.records[STRIP.oid] == record
    buffer = bytearray(10)
    store.read_into(STRIP, memoryview(buffer), offset_bytes=0)
    assert buffer == b"bbbbbccbbb"
    log.finish()
    journal = Journal(str(tmp_path), 2 * MiB)
    journal.close(remove=True)


def test_memory_is_bounded():
    """Of many large changes, only those that may have to be rolled back stay in memory."""
    memory = UndoMemory()
    for count in range(1, 200):
        key = ShardKey(count, 0)
        memory.note(Record(PRIMARY | count, 1, 1, key, ((0, bytes(MiB)),), ()), max(1, count - 10))

    assert sum(record.size_bytes for record in memory.records.values()) <= 64 * MiB
    assert {PRIMARY | count for count in range(190, 200)} <= {record.number for record in memory.records.values()}


def test_record_that_is_said_twice():
    """A record that the new file of a log carries over, beside the entry that was on its way, is no decision."""
    memory = UndoMemory()
    for _ in range(2):
        memory.note(Record(PRIMARY | 5, 1, 1, STRIP, ((0, b"old"),), HOLDERS), 1)

    assert not memory.complete(STRIP.oid, PRIMARY | 5)
    assert memory.records[STRIP.oid].pieces == ((0, b"old"),)


def test_marks_never_go_back():
    """Of marks that are noted in another order than they were sent, the highest counts."""
    memory = UndoMemory()
    for low_water in (7, 9, 8):
        memory.note(Record(PRIMARY | 20 + low_water, 1, 1, STRIP, ((0, b"old"),), HOLDERS), low_water)

    assert memory.complete(OTHER.oid, PRIMARY | 8) and not memory.complete(OTHER.oid, PRIMARY | 9)


@pytest.mark.parametrize("change", ["large write", "failed creation with -j"])
def test_a_slow_change_does_not_wait_for_itself(machine, tmp_path, monkeypatch, change):
    """Other writes fill both files meanwhile, and the first file cannot be emptied while the change counts as open."""
    machine.put(STRIP, b"a" * 300_000)
    if change == "large write":
        journal, method = machine.log.get(), "write"
    else:
        journal, method = Journal(str(tmp_path), machine.size), "create"
        machine.store = with_journal(machine.store, journal)

    def slow(*_, **__):
        for _ in range(5):
            journal.add(JournalKind.STORE, OTHER, bytes(machine.size // 5))
        if method == "create":
            raise StoreFull("no space")

    def work():
        with suppress(StoreFull):
            machine.change(1, 0, b"b" * 200_000) if method == "write" else machine.put(STRIP, b"b")

    monkeypatch.setattr(machine.store.engine, method, slow)
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    thread.join(60)
    stuck = thread.is_alive()
    journal.close(remove=False)

    assert not stuck


def test_the_end_of_an_unflushed_log_is_not_recorded(tmp_path):
    """A power loss under -n may cut the log short. A durable start must not take that for damage."""
    for synced in (True, False):
        log = SmallWriteLog(str(tmp_path), synced=synced, size_bytes=2 * MiB)
        log.ends.wanted = lambda synced=synced: synced
        log.get().meet_primary(1, 1)
        log.made.commit()
        log.made.close(remove=synced)
    os.truncate(file_paths(str(tmp_path), SMALL_WRITES)[0], 0)

    assert not read_entries(str(tmp_path), SMALL_WRITES, LogEnds(str(tmp_path), SMALL_WRITES, lambda: True))


class Killed(BaseException):
    """The process ends here."""


@pytest.mark.parametrize("occasion", ["log failure", "start with -j", "start without -j"])
def test_the_older_file_is_removed_first(tmp_path, monkeypatch, occasion):
    """After a crash between the two removals, a replay of the older file alone would undo acknowledged writes."""
    base, store, key = str(tmp_path), MemoryStore(OPTIONS, MemoryMedium()), ShardKey(OTHER.oid)
    name = JOURNAL if occasion == "start without -j" else SMALL_WRITES
    store.create(key, b"new", offset_bytes=0, size_bytes=MiB, sparse=False, durable=True)
    journal = Journal(base, 2 * MiB, name=name)
    journal.add(JournalKind.STORE, key, bytes(600_000))  # fills the first file, which the newest entry gets again
    journal.add(JournalKind.STORE, key, b"old" * 200_000, applying=True)  # its file is not emptied
    journal.add(JournalKind.STORE, key, b"new" * 200_000)
    journal.commit()
    if occasion != "log failure":
        journal.close(remove=False)
    unlink = os.unlink

    def unlink_and_die(path):
        unlink(path)
        raise Killed

    def refuse(*_):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(os, "unlink", unlink_and_die)
        if occasion == "log failure":
            patch.setattr(JournalFile, "append", refuse)
            journal.add(JournalKind.FORGET, OTHER)
            journal.commit()
        elif occasion == "start with -j":
            log = SmallWriteLog(base, synced=True)
            log.replay(store, block_size_shift=22)
            log.remove()
        else:
            start_journal(SheepConfig(base=base, disks=(base,)), store, block_size_shift=22)
    replay(base, store, block_size_shift=22, name=name)

    assert get(store, key)[:3] == b"new"


@pytest.mark.parametrize("length", [8192, 131_072])
def test_change_that_fills_the_disk_leaves_the_old_bytes(machine, monkeypatch, length):
    """The second piece finds no space. The other shards are rolled back, so this one must not keep the first piece.

    A replay may make the whole change again, but only with the record that rolls it back.
    """
    machine.put(STRIP, b"a" * 300_000)
    write, hole = machine.store.engine.write, 200_000
    pieces = (512, b"b" * length), (hole, b"b" * 512)
    record = Record(PRIMARY | 1, 5, 9, STRIP, tuple((at, b"a" * len(new)) for at, new in pieces), HOLDERS)

    def full(key, data, *, offset_bytes, durable):
        if offset_bytes >= hole:
            raise StoreFull("no space")
        write(key, data, offset_bytes=offset_bytes, durable=durable)

    monkeypatch.setattr(machine.store.engine, "write", full)

    (result,) = machine.store.log.write_coded([CodedChange(record, 1, pieces)])

    assert isinstance(result, StoreFull)
    assert set(machine.get(STRIP)) == set(b"a")
    machine.crash()
    assert set(machine.get(STRIP)) == set(b"a") or machine.log.undo().records[STRIP.oid].pieces == record.pieces


def test_a_change_that_is_too_large_for_the_log(machine):
    """A replay does not write an earlier, small change over it."""
    machine.put(STRIP, bytes(MiB))
    assert machine.change(1, 0, b"old") is None
    assert machine.change(2, 0, b"n" * (MiB - 1)) is None

    machine.crash()

    assert machine.get(STRIP)[:4] == b"nnnn"
