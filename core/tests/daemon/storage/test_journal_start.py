"""How the write journal starts and ends, and which files of earlier runs and of the original it replays."""

import errno
import hashlib
import os
import threading
import time
from pathlib import Path

import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore
from tests.support.vectors import store_facts, store_files

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.config import JournalConfig, SheepConfig
from sheepdog.daemon.data.storage.journal import Journal
from sheepdog.daemon.data.storage.journal_files import SMALL_WRITES, JournalFile, Left, file_paths, replay
from sheepdog.daemon.data.storage.journal_start import start_journal
from sheepdog.errors import ConfigError
from sheepdog.model.journal_entry import JournalEntry, JournalKind, scan
from sheepdog.testing.kits.store_tools import KEY, get, put
from sheepdog_store_plain import sheepdog_object_store as plain_store
from sheepdog_store_tree import sheepdog_object_store as tree_store

from .test_journal import OPTIONS, Machine, MiB


def config(tmp_path, **options):
    return SheepConfig(str(tmp_path), (str(tmp_path / "obj"),), journal=JournalConfig(64 * MiB, **options))


def test_clean_end(tmp_path):
    """After a clean end there is no journal file and nothing is missing."""
    machine = Machine(tmp_path)
    put(machine.store, KEY, b"a" * 1000, durable=True)
    machine.journal.finish()

    machine.medium.lose_power()

    assert not any(os.path.exists(path) for path in file_paths(machine.directory))
    assert get(MemoryStore(OPTIONS, machine.medium), KEY) == b"a" * 1000


def test_skip_and_without(tmp_path, caplog):
    """``skip`` replays nothing, and a start without -j replays a journal anyway."""
    for options, expected in (({"skip": True}, []), (None, [KEY])):
        machine = Machine(tmp_path)
        put(machine.store, KEY, b"a" * 1000, durable=True)
        machine.journal.close(remove=False)
        machine.medium.lose_power()
        store = MemoryStore(OPTIONS, machine.medium)
        started = config(tmp_path, **options) if options else SheepConfig(str(tmp_path), (str(tmp_path / "obj"),))
        journal = start_journal(started, store, block_size_shift=22)
        assert list(store.keys()) == expected
        if journal is not None:
            journal.finish()
        assert not any(os.path.exists(path) for path in file_paths(str(tmp_path)))


def test_a_journal_with_unreadable_inodes_is_not_skipped(tmp_path, monkeypatch):
    """A node without -j must replay it too, or the acknowledged writes in it are lost."""
    machine = Machine(tmp_path)
    put(machine.store, KEY, b"a" * 1000, durable=True)
    machine.journal.close(remove=False)
    machine.medium.lose_power()
    stat, started = os.stat, SheepConfig(str(tmp_path), (str(tmp_path / "obj"),))

    def failing(path, **options):
        if path in file_paths(str(tmp_path)):
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", failing)

    with pytest.raises(ConfigError, match="cannot read the journal file"):
        start_journal(started, MemoryStore(OPTIONS, machine.medium), block_size_shift=22)


def test_start_errors(tmp_path, monkeypatch):
    """A missing directory and a full file system are told in one line."""
    store = MemoryStore(OPTIONS, MemoryMedium())
    with pytest.raises(ConfigError, match="does not exist"):
        start_journal(config(tmp_path, directory=str(tmp_path / "none")), store, block_size_shift=22)

    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full)
    with pytest.raises(ConfigError, match=r"cannot reserve .*No space left"):
        start_journal(config(tmp_path), store, block_size_shift=22)
    assert not any(os.path.exists(path) for path in file_paths(str(tmp_path)))

    calls = []

    def full_later(fd, *rest):
        calls.append(fd)
        if len(calls) > 1:
            full()

    monkeypatch.setattr(os, "posix_fallocate", full_later)
    with pytest.raises(ConfigError, match=r"cannot reserve .*file1.*No space left"):
        start_journal(config(tmp_path), store, block_size_shift=22)
    assert not any(os.path.exists(path) for path in file_paths(str(tmp_path))), "space that nobody gives back"


@pytest.mark.parametrize("skip", [False, True])
def test_journal_of_a_running_sheep(tmp_path, skip):
    """A second sheep that names the same directory is refused before it replays or empties anything."""
    machine = Machine(tmp_path)
    put(machine.store, KEY, b"a" * 1000, durable=True)
    before = [Path(path).read_bytes() for path in file_paths(machine.directory)]
    other = MemoryStore(OPTIONS, MemoryMedium())

    with pytest.raises(ConfigError, match="is used by another sheep"):
        start_journal(config(tmp_path, skip=skip), other, block_size_shift=22)

    assert list(other.keys()) == []
    assert [Path(path).read_bytes() for path in file_paths(machine.directory)] == before
    machine.journal.finish()


def test_readable_by_the_original(tmp_path):
    """Every entry of ours has the original's head and marker, and lies where it looks for it."""
    machine = Machine(tmp_path)
    put(machine.store, KEY, b"a" * 1000, durable=True)
    machine.store.write(KEY, b"b" * 600, offset_bytes=7, durable=True)
    machine.store.remove(KEY)
    machine.store.sync([KEY])
    with open(file_paths(machine.directory)[0], "rb") as file:
        content = file.read()
    placed = list(scan(content))

    assert [(one.entry.kind, one.entry.create, one.entry.offset, len(one.entry.data)) for one in placed] == [
        (JournalKind.STORE, True, 0, 1000), (JournalKind.STORE, False, 7, 600), (JournalKind.REMOVE, False, 0, 0),
    ]  # fmt: skip
    for at, entry in placed:
        theirs = JournalEntry(entry.kind, entry.oid, entry.offset, entry.data, entry.create, checked=False).pack()
        ours = content[at : at + len(entry)]
        assert ours[:33] == theirs[:33] and ours[508:] == theirs[508:]
    machine.journal.close(remove=True)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "make"), [("killed", tree_store), ("lost-writes", plain_store)])
def test_journal_of_the_original(tmp_path, end, make):
    """Objects come back from the original's journal alone, byte for byte, in either layout."""
    (tmp_path / "disk").mkdir()
    name = f"one-node-journal-{end}"
    facts = store_facts(name)
    for path, content in store_files(name, lambda path: "/journal_file" in path):
        (tmp_path / path.rsplit("/", 1)[-1]).write_bytes(content)
        os.utime(tmp_path / path.rsplit("/", 1)[-1], ns=(len(content), 2 if path.endswith("1") else 1))
    store = make(StoreOptions((str(tmp_path / "disk"),)))

    replay(str(tmp_path), store, block_size_shift=22)

    whole = {
        entry["path"].rsplit("/", 1)[-1]: entry
        for entry in store_facts("one-node-journal-killed")["files"]
        if "/obj/" in entry["path"] and "sha256" in entry and "." not in entry["path"].rsplit("/", 1)[-1]
    }
    assert whole and facts["journal_entries"]
    assert {f"{key.oid:016x}" for key in store.keys()} == set(whole)  # noqa: SIM118
    if end == "killed":
        for key in store.keys():  # noqa: SIM118
            entry = whole[f"{key.oid:016x}"]
            assert store.size(key) == entry["size"]
            assert hashlib.sha256(get(store, key)).hexdigest() == entry["sha256"]


def test_strip_of_the_original(tmp_path):
    """The original logs no shard index, so its entry goes to the only shard that the node has of the object."""
    store = MemoryStore(OPTIONS, MemoryMedium())
    put(store, ShardKey(9, 2), bytes(2000))
    entry = JournalEntry(JournalKind.STORE, 9, 100, b"strip", checked=False)
    (tmp_path / "journal_file0").write_bytes(entry.pack())

    assert replay(str(tmp_path), store, block_size_shift=22) == 1
    assert list(store.keys()) == [ShardKey(9, 2)]
    assert get(store, ShardKey(9, 2), 5, 100) == b"strip"


def test_number_order(tmp_path):
    """The file with the older entries comes first, whatever the clock said."""
    store = MemoryStore(OPTIONS, MemoryMedium())
    first = JournalEntry(JournalKind.STORE, 9, 0, b"old", create=True, size_bytes=3, number=5)
    second = JournalEntry(JournalKind.STORE, 9, 0, b"new", number=6)
    (tmp_path / "journal_file1").write_bytes(first.pack())
    (tmp_path / "journal_file0").write_bytes(second.pack())
    os.utime(tmp_path / "journal_file1", ns=(9, 9))
    os.utime(tmp_path / "journal_file0", ns=(1, 1))

    replay(str(tmp_path), store, block_size_shift=22)

    assert get(store, ShardKey(9)) == b"new"


def test_more_creations_at_once_than_the_journal_holds(tmp_path):
    """Creations that together exceed the journal do not wait for each other for ever: all end, all survive."""
    machine = Machine(tmp_path, 1 * MiB)
    keys = [ShardKey(0x0012345600000000 + number) for number in range(10)]
    threads = [
        threading.Thread(target=put, args=(machine.store, key, bytes([number + 1]) * 200_000), kwargs={"durable": True})
        for number, key in enumerate(keys)
    ]
    with machine.journal._io:  # until all of them have their entry on the way
        for thread in threads:
            thread.daemon = True
            thread.start()
        deadline = time.monotonic() + 30
        while machine.journal.pending < len(keys):
            assert time.monotonic() < deadline, "a creation did not begin"
            time.sleep(0.001)
    for thread in threads:
        thread.join(30)
    assert not any(thread.is_alive() for thread in threads), "creations wait for each other"

    machine.lose_power()

    assert [get(machine.store, key) for key in keys] == [bytes([number + 1]) * 200_000 for number in range(10)]
    machine.journal.close(remove=True)


def test_first_appends_write_ahead(tmp_path):
    """What is written for the first time is written with zeros behind it, and the next append finds its blocks in use.

    Without that, each append to reserved space costs a commit of the file system's own journal.
    """
    path = str(tmp_path / "journal_file0")
    file = JournalFile(path, 4 * MiB)
    written = []
    real = os.pwritev

    def noting(fd, buffers, at, *flags):
        written.append((at, sum(map(len, buffers))))
        return real(fd, buffers, at, *flags)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "pwritev", noting)
        for _ in range(3):
            file.append([b"x" * 512], 512)
        file.clear()
        file.append([b"y" * 512], 512)
    assert written == [(0, 512 + MiB), (512, 512), (1024, 512), (0, 512)]
    file.append([bytes(4 * MiB - 512)], 4 * MiB - 512)
    assert os.path.getsize(path) == 4 * MiB, "nothing is written behind the end"
    file.close()


@pytest.mark.parametrize("zeroed", [True, False], ids=["journal", "log"])
def test_emptied_file_cut_short(tmp_path, zeroed):
    """Of a file that was being emptied when the power went nothing is replayed, whatever of it was overwritten.

    With the newer one of two entries gone, the older one would bring back what it replaced.
    """
    path = tmp_path / "journal_file0"
    file = JournalFile(str(path), 1 * MiB, zeroed=zeroed)
    entries = [JournalEntry(JournalKind.STORE, 9, 0, bytes([number]) * 600, number=number) for number in (1, 2, 3)]
    whole = b"".join(entry.pack(1) for entry in entries)
    file.append([whole], len(whole))
    file.clear()
    file.close()
    emptied = path.read_bytes()
    assert any(emptied) is not zeroed
    for lost in range(512, len(whole), 512):  # of what came after the first sector, each one may have been overwritten
        path.write_bytes(bytes(512) + whole[512:lost] + bytes(512) + whole[lost + 512 :])
        store = MemoryStore(OPTIONS, MemoryMedium())
        put(store, ShardKey(9), b"z" * 600)

        assert replay(str(tmp_path), store, block_size_shift=22) == 0
        assert get(store, ShardKey(9)) == b"z" * 600


def test_left_of_an_earlier_use(tmp_path):
    """Entries that lie behind the last one since the file was emptied do not count, be that one whole or not."""
    path = tmp_path / "strip_log0"
    file = JournalFile(str(path), 1 * MiB, zeroed=False)
    for number in range(1, 9):
        if number == 7:
            file.clear()
        entry = JournalEntry(JournalKind.STORE, 9, 0, bytes([number]) * 600, number=number)
        file.append([entry.pack(file.use)], len(entry))
    file.close()
    whole = path.read_bytes()
    for content, applied in ((whole, 2), (whole[:2200] + b"\0" + whole[2201:], 1), (b"\0" + whole[1:], 0)):
        path.write_bytes(content)
        store = MemoryStore(OPTIONS, MemoryMedium())
        put(store, ShardKey(9), b"z" * 600)

        assert replay(str(tmp_path), store, block_size_shift=22, name=SMALL_WRITES) == applied
        assert get(store, ShardKey(9)) == (bytes([6 + applied]) * 600 if applied else b"z" * 600)


def test_a_start_that_fails_can_be_repeated(tmp_path):
    """The second file cannot be made. The first keeps the undo state, and is not locked against the next attempt."""
    left, (first, second) = Left(), file_paths(str(tmp_path), SMALL_WRITES)
    left.undo.mark(1, 0)
    os.mkdir(second)
    with pytest.raises(ConfigError):
        Journal(str(tmp_path), MiB, name=SMALL_WRITES, left=left)

    assert os.path.exists(first)
    os.rmdir(second)
    Journal(str(tmp_path), MiB, name=SMALL_WRITES, left=left).close(remove=True)
