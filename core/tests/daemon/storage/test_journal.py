"""The write journal: a store behind it keeps the contract, and what it made durable survives whatever happens."""

import errno
import os
import random
import threading

import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.data.storage.journal import Journal
from sheepdog.daemon.data.storage.journal_files import JournalFile, file_paths, replay
from sheepdog.errors import ConfigError, StoreDeviceError, StoreFull
from sheepdog.testing.kits.store import StoreKit
from sheepdog.testing.kits.store_tools import KEY, OTHER, get, put
from sheepdog_store_plain import sheepdog_object_store as plain_store

from .logs import with_journal

MiB = 1 << 20
OPTIONS = StoreOptions(("/d",))
STRIP = ShardKey(0x0012345600000001, 3)


@pytest.mark.slow  # ./check runs the kit on a journal with checksums, in test_checksums.py
class TestJournaledStore(StoreKit):
    several_disks = False

    @pytest.fixture
    def store_factory(self, tmp_path):
        made = []

        def make(options):
            number = len(made)
            directory = tmp_path / f"journal{number}"
            directory.mkdir()
            made.append(Journal(str(directory), 64 * MiB))
            return with_journal(plain_store(options), made[-1])

        yield make
        for journal in made:
            journal.finish()


class Machine:
    """A disk that forgets, a journal that does not, and a daemon that can be started again on both."""

    def __init__(self, directory, size=2 * MiB):
        self.directory = str(directory)
        self.size = size
        self.medium = MemoryMedium()
        self.start()

    def start(self):
        inner = MemoryStore(OPTIONS, self.medium)
        self.replayed = replay(self.directory, inner, block_size_shift=22)
        self.journal = Journal(self.directory, self.size)
        self.store = with_journal(inner, self.journal)

    def lose_power(self, chance=None):
        """The journal files keep what was written to them, the disk what was flushed."""
        self.journal.close(remove=False)
        self.medium.lose_power(chance)
        self.start()


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    yield made
    made.journal.close(remove=True)


def test_durable_changes_survive(machine):
    """A durable create, write or removal is there after power loss although no shard was flushed."""
    put(machine.store, KEY, b"a" * 1000, durable=True)
    put(machine.store, OTHER, b"b" * 1000, durable=True)
    put(machine.store, STRIP, b"c" * 1000, durable=True)
    machine.store.write(KEY, b"new", offset_bytes=100, durable=True)
    machine.store.write(STRIP, b"strip", offset_bytes=0, durable=True)
    machine.store.remove(OTHER)
    machine.store.sync([OTHER])
    assert machine.medium.flush_count == 0

    machine.lose_power()

    assert list(machine.store.keys()) == [KEY, STRIP] or set(machine.store.keys()) == {KEY, STRIP}
    assert get(machine.store, KEY) == b"a" * 100 + b"new" + b"a" * 897
    assert get(machine.store, STRIP) == b"strip" + b"c" * 995


def test_group_commit(machine):
    """Writes that were not durable by themselves become durable together, with one write to the journal."""
    put(machine.store, KEY, bytes(100_000), durable=True)
    calls = []
    real = JournalFile.append

    def counting(self, buffers, length):
        calls.append(length)
        real(self, buffers, length)

    JournalFile.append = counting
    try:
        for number in range(50):
            machine.store.write(KEY, bytes([number + 1]) * 1000, offset_bytes=number * 1000, durable=False)
        machine.store.sync([KEY])
    finally:
        JournalFile.append = real

    machine.lose_power()

    assert len(calls) == 1
    assert get(machine.store, KEY, 50_000) == b"".join(bytes([number + 1]) * 1000 for number in range(50))


def test_lent_buffers(machine):
    """A buffer that is reused after a write was accepted does not change what the journal says."""
    put(machine.store, KEY, bytes(1000), durable=True)
    buffer = bytearray(b"x" * 1000)
    machine.store.write(KEY, buffer, offset_bytes=0, durable=False)
    buffer[:] = b"y" * 1000
    machine.store.sync([KEY])

    machine.lose_power()

    assert get(machine.store, KEY) == b"x" * 1000


@pytest.mark.parametrize("seed", range(3))
def test_more_than_both_halves(tmp_path, seed):
    """Whatever the journal wrapped over, and whatever the disk kept by chance, every acknowledged byte is there."""
    machine = Machine(tmp_path, size=MiB)
    rng = random.Random(seed)
    expected = {}
    for _ in range(3):
        for _ in range(150):
            key = ShardKey(rng.randrange(1, 6), rng.choice((-1, 2)))
            action = rng.random()
            if key not in expected or action < 0.1:
                content = rng.randbytes(20_000)
                put(machine.store, key, content, durable=True)
                expected[key] = bytearray(content)
            elif action < 0.15:
                machine.store.remove(key)
                machine.store.sync([key])
                del expected[key]
            else:
                offset = rng.randrange(15_000)
                data = rng.randbytes(rng.randrange(1, 5000))
                machine.store.write(key, data, offset_bytes=offset, durable=True)
                expected[key][offset : offset + len(data)] = data
        machine.lose_power(rng if rng.random() < 0.5 else None)

        assert set(machine.store.keys()) == set(expected), f"seed {seed}"
        for key, content in expected.items():
            assert get(machine.store, key) == content, f"seed {seed} {key}"
    machine.journal.finish()


def test_next_file_is_full_at_once(tmp_path, monkeypatch):
    """Each full file is emptied, also when it got full before the thread that emptied the last one was gone."""
    go = threading.Event()

    def clean(journal, real=Journal._clean):
        real(journal)
        go.wait(120)

    monkeypatch.setattr(Journal, "_clean", clean)
    machine = Machine(tmp_path, 1 * MiB)
    put(machine.store, KEY, bytes(1000), durable=True)

    def fill():
        for _ in range(30):  # each file takes seven
            machine.store.write(KEY, bytes(64 << 10), offset_bytes=0, durable=True)

    writer = threading.Thread(target=fill, daemon=True)
    writer.start()
    writer.join(60)
    stuck = writer.is_alive()
    go.set()

    assert not stuck
    machine.journal.close(remove=True)


def test_concurrent_writers(machine):
    """Writers on many threads, over several switches of the halves, lose nothing."""
    expected = {}

    def work(number):
        key = ShardKey(number + 1)
        rng = random.Random(number)
        content = bytearray(rng.randbytes(8000))
        put(machine.store, key, bytes(content), durable=True)
        for _ in range(80):
            data = rng.randbytes(4000)
            offset = rng.randrange(4000)
            machine.store.write(key, data, offset_bytes=offset, durable=True)
            content[offset : offset + 4000] = data
        expected[key] = content

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)

    machine.lose_power()

    assert len(expected) == 8
    assert {key: get(machine.store, key) for key in expected} == expected


def test_set_aside(machine):
    """A replay does not revive a shard that was marked stale after it was journaled."""
    put(machine.store, KEY, b"old" * 100, durable=True)
    machine.store.retire(KEY, 3)
    machine.store.sync([])
    machine.medium.disk("/d").flush((KEY, 3))
    machine.medium.disk("/d").flush((KEY, -1))

    machine.lose_power()

    assert list(machine.store.keys()) == []
    assert list(machine.store.stale_keys()) == [(KEY, 3)]


def test_wiped(machine):
    """After a format nothing of before comes back."""
    put(machine.store, KEY, b"old" * 100, durable=True)
    machine.store.wipe()

    machine.lose_power()

    assert list(machine.store.keys()) == []


def test_refused_create_does_not_come_true(tmp_path):
    """A create that the disk refused is not made by a replay, and what was there before is unharmed."""
    machine = Machine(tmp_path)
    machine.medium.capacity_bytes = 10_000
    put(machine.store, KEY, b"k" * 1000, durable=True)
    with pytest.raises(StoreFull):
        put(machine.store, OTHER, bytes(20_000), durable=True)

    machine.lose_power()

    assert list(machine.store.keys()) == [KEY]
    assert get(machine.store, KEY) == b"k" * 1000


def test_replay_twice(machine):
    """A crash during the replay is no harm: it is repeated."""
    put(machine.store, KEY, b"a" * 1000, durable=True)
    machine.store.write(KEY, b"b" * 10, offset_bytes=5, durable=True)
    machine.store.remove(KEY)
    put(machine.store, KEY, b"c" * 500, durable=True)
    machine.journal.close(remove=False)
    machine.medium.lose_power()
    store = MemoryStore(OPTIONS, machine.medium)

    for _ in range(3):
        replay(machine.directory, store, block_size_shift=22)
        assert get(store, KEY) == b"c" * 500
    machine.start()


@pytest.mark.parametrize("cut", [1, 4, 508, 600, 4000])
def test_torn_end(machine, cut):
    """The last record, cut short, is ignored; those before it are replayed."""
    put(machine.store, KEY, b"a" * 4000, durable=True)
    machine.store.write(KEY, b"b" * 4000, offset_bytes=0, durable=True)
    end = machine.journal._files[0].end
    machine.journal.close(remove=False)
    machine.medium.lose_power()
    os.truncate(file_paths(machine.directory)[0], end - cut)

    machine.start()

    assert machine.replayed == 1
    assert get(machine.store, KEY) == b"a" * 4000


def test_write_error(machine, caplog):
    """If the journal cannot be written, all shards are flushed, its files are removed, and writes stay durable."""
    put(machine.store, KEY, b"a" * 1000, durable=True)

    def broken(*_):
        raise OSError(errno.EIO, "input/output error")

    for file in machine.journal._files:
        file.append = broken
    machine.store.write(KEY, b"b" * 10, offset_bytes=0, durable=True)
    put(machine.store, OTHER, b"o" * 10, durable=True)
    machine.store.write(KEY, b"c" * 10, offset_bytes=20, durable=True)

    assert "continuing without a journal" in caplog.text
    assert not any(os.path.exists(path) for path in file_paths(machine.directory))
    machine.medium.lose_power()
    store = MemoryStore(OPTIONS, machine.medium)
    assert get(store, KEY) == b"b" * 10 + b"a" * 10 + b"c" * 10 + b"a" * 970
    assert get(store, OTHER) == b"o" * 10
    machine.start()


def test_disk_fails_while_a_half_is_emptied(tmp_path):
    """A failed flush is reported to a writer, which can continue once the disk is removed. Nothing hangs."""
    machine = Machine(tmp_path, size=MiB)
    put(machine.store, KEY, bytes(100_000), durable=True)
    refusing = threading.Event()
    real = machine.store.engine.sync

    def flush(keys):
        if refusing.is_set():
            raise StoreDeviceError("disk /d failed", path="/d")
        real(keys)

    machine.journal.serve(flush)
    refusing.set()
    with pytest.raises(StoreDeviceError):
        for number in range(40):
            machine.store.write(KEY, bytes([number]) * 50_000, offset_bytes=0, durable=True)
    refusing.clear()
    for number in range(40):
        machine.store.write(KEY, bytes([number]) * 50_000, offset_bytes=0, durable=True)

    machine.lose_power()
    assert get(machine.store, KEY, 50_000) == bytes([39]) * 50_000
    machine.journal.finish()


def test_a_checkpoint_writes_out_before_it_flushes(tmp_path, monkeypatch):
    """The store may take its time until the other file is half full, and no write waits for it meanwhile."""
    machine = Machine(tmp_path, size=MiB)
    put(machine.store, KEY, bytes(50_000), durable=True)
    calls, began, go_on = [], threading.Event(), threading.Event()

    def write_out(keys, hurried):
        calls.append((list(keys), hurried))
        began.set()
        assert go_on.wait(30)

    def write_until(condition):
        for _ in range(12):
            machine.store.write(KEY, b"x" * 50_000, offset_bytes=0, durable=True)
            if condition():
                return
        pytest.fail("a whole file of the journal was written")

    monkeypatch.setattr(machine.store.engine, "write_out", write_out)
    write_until(lambda: began.wait(0.1))
    keys, hurried = calls[0]
    assert keys == [KEY] and not hurried()
    write_until(hurried)
    go_on.set()

    machine.journal.finish()
    machine.lose_power()
    assert get(machine.store, KEY) == b"x" * 50_000
    machine.journal.finish()


def _written_until_refused(machine):
    """Writes until one is refused because the disk has lost something; returns what was acknowledged last."""
    last = b""
    with pytest.raises(StoreDeviceError):
        for number in range(1, 100):
            data = bytes([number]) * 50_000
            machine.store.write(KEY, data, offset_bytes=0, durable=True)
            last = data
    return last


def test_disk_that_lost_what_it_was_given(tmp_path):
    """After a flush that failed the journal keeps what the disk may not have, until the next start replays it; a later
    flush, which would succeed, proves nothing."""
    machine = Machine(tmp_path, size=MiB)
    put(machine.store, KEY, bytes(100_000), durable=True)
    machine.store.engine.sync([KEY])
    machine.medium.fail_flush("/d")

    last = _written_until_refused(machine)
    machine.journal.finish()
    machine.start()

    found = get(machine.store, KEY, 50_000)
    assert last and found in (last, bytes([last[0] + 1]) * 50_000)  # what was refused may be there
    machine.journal.finish()


def test_disk_fails_during_the_replay(tmp_path):
    """A journal that the only disk does not take stays: the start is refused, and the next one has everything."""
    machine = Machine(tmp_path, size=MiB)
    put(machine.store, KEY, b"a" * 1000, durable=True)
    machine.journal.close(remove=False)
    machine.medium.lose_power()
    store = MemoryStore(OPTIONS, machine.medium)
    machine.medium.fail_flush("/d")
    with pytest.raises(ConfigError, match="cannot replay the journal"):
        replay(machine.directory, store, block_size_shift=22)

    machine.start()

    assert get(machine.store, KEY) == b"a" * 1000
    machine.journal.finish()


def test_one_of_two_disks_fails_during_the_replay(tmp_path):
    """A node that will use the disk again must keep the journal. Another one continues without those writes."""
    machine = Machine(tmp_path, size=MiB)
    put(machine.store, KEY, b"a" * 1000, durable=True)
    machine.journal.close(remove=False)
    machine.medium.lose_power()
    store = MemoryStore(StoreOptions(("/d", "/e")), machine.medium)

    def fail():
        machine.medium.fail_flush("/d")
        machine.medium.fail_flush("/e")

    fail()
    with pytest.raises(StoreDeviceError):
        replay(machine.directory, store, block_size_shift=22, needs_all_disks=True)
    fail()
    replay(machine.directory, store, block_size_shift=22)


def test_journal_and_disk_fail_together(tmp_path):
    """A journal that cannot be written is given up only after the disk has flushed everything.

    Until then no write is acknowledged, and the files stay for the next start.
    """
    machine = Machine(tmp_path, size=MiB)
    put(machine.store, KEY, b"a" * 1000, durable=True)
    machine.store.engine.sync([KEY])
    machine.store.write(KEY, b"b" * 1000, offset_bytes=0, durable=True)

    def broken(*_):
        raise OSError(errno.EIO, "input/output error")

    for file in machine.journal._files:
        file.append = broken
    machine.medium.fail_flush("/d")
    for _ in range(2):
        with pytest.raises(StoreDeviceError):
            machine.store.write(KEY, b"c", offset_bytes=0, durable=True)
    machine.journal.finish()
    machine.start()

    assert get(machine.store, KEY)[1:] == b"b" * 999
    machine.journal.finish()


def test_larger_than_the_journal(tmp_path):
    """A change that fits no journal file is durable by itself, and nothing older is replayed over it."""
    machine = Machine(tmp_path, size=MiB)
    put(machine.store, KEY, b"a" * 1000, durable=True)
    put(machine.store, KEY, b"b" * MiB, durable=True)
    machine.store.write(KEY, b"c" * (MiB - 1), offset_bytes=0, durable=True)

    machine.lose_power()

    assert get(machine.store, KEY) == b"c" * (MiB - 1) + b"b"
    machine.journal.finish()
