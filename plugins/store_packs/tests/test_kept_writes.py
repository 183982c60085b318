"""The cached writes of write-back volumes outlive their process, and never replace later changes."""

import os

import pytest

from sheepdog_store_packs import kept_writes
from sheepdog_store_packs.kept_writes import KeptWrites

from .helpers import BLOCK, create, key, thin_store

ONE, SIZE = key(1), 1 << 20


class Node:
    """``restart`` drops all that the store has only in its own memory, as ``kill -9`` does."""

    def __init__(self, disk):
        self.disk, self.store = disk, thin_store(disk)
        create(self.store, ONE, b"0" * (SIZE // 2), SIZE, durable=True)

    def cache(self, data, offset=0):
        self.store.write(ONE, data, offset_bytes=offset, durable=False)
        return self.store.keep(ONE, data, offset)

    def restart(self):
        self.store._disks.close()
        self.store = thin_store(self.disk)

    def read(self, offset=0, length=1):
        self.store.read_into(ONE, found := memoryview(bytearray(length)), offset_bytes=offset)
        return bytes(found)


@pytest.fixture
def memory(tmp_path, monkeypatch):
    (path := tmp_path / "shm").mkdir()
    monkeypatch.setattr(kept_writes, "DIRECTORY", str(path))
    return path


@pytest.fixture
def node(tmp_path, memory):
    (tmp_path / "disk").mkdir()
    made = Node(tmp_path / "disk")
    yield made
    made.store.close()


def test_writes_outlive_the_process(node, memory):
    """That holds for overwrites, parts of blocks and holes, in their order. A reboot loses them."""
    writes = [(b"a" * BLOCK, 0), (b"b", 1), (b"c" * (128 << 10), SIZE // 2)]
    assert all(node.cache(*write) for write in writes)
    node.restart()
    assert (node.read(0, 3), node.read(SIZE // 2, 128 << 10)) == (b"aba", writes[2][0])

    assert node.cache(b"d")
    os.unlink(*memory.iterdir())
    node.restart()

    assert node.read(0, 3) == b"aba"


@pytest.mark.parametrize("dies_after_the_append", [False, True])
def test_later_change_wins(node, monkeypatch, dies_after_the_append):
    """A write that the log has is not repeated, also if the process could not note that any more."""
    assert node.cache(b"a")
    with monkeypatch.context() as patch:
        if dies_after_the_append:
            patch.setattr(KeptWrites, "appended", lambda _: None)
        node.store.write(ONE, b"b", offset_bytes=0, durable=True)
    assert node.cache(b"c", 1)
    node.restart()

    assert node.read(0, 2) == b"bc"


def test_file_of_an_earlier_state_is_ignored(node, memory):
    """A release that does not know the file may have used the disk since."""
    assert node.cache(b"a")
    (file,) = memory.iterdir()
    former = file.read_bytes()
    for data in (b"b", b"c"):
        node.store.write(ONE, data, offset_bytes=0, durable=True)
    node.store._disks.close()
    file.write_bytes(former)
    node.restart()

    assert node.read() == b"c" and not file.exists()


def test_ring_fills_and_wraps(node, monkeypatch):
    """A write without room is refused, and a flush makes room."""
    monkeypatch.setattr(kept_writes, "RING_BYTES", 10_000)
    for value in range(7):
        node.store.sync([ONE])
        assert node.cache(bytes([value]) * BLOCK) and node.cache(bytes([value]) * BLOCK, BLOCK)
        assert not node.cache(bytes([value]) * BLOCK, 2 * BLOCK)
    node.restart()

    assert node.read(0, 2 * BLOCK) == b"\6" * 2 * BLOCK


def test_writes_that_cannot_be_kept(node, memory):
    """Core flushes a large overwrite, and any write on a host without shared memory."""
    assert not node.cache(b"a" * (128 << 10))
    node.store.sync([ONE])
    memory.rmdir()

    assert not node.cache(b"a")


def test_memory_is_freed(node, memory):
    """The file goes when the disk has had no cached write for a while, and at a clean stop."""
    assert node.cache(b"a")
    node.store.upkeep()
    node.store.upkeep()
    assert not list(memory.iterdir())

    assert node.cache(b"b")
    node.store.close()

    assert not list(memory.iterdir())
