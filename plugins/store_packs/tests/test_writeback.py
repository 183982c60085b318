"""A checkpoint sends its pages to the disk in small steps."""

import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from sheepdog.toolkit.filestore import io
from sheepdog_store_packs import writeback

from .helpers import BLOCK, create, key, thin_store

KEYS = [key(1, index) for index in range(12)]


@pytest.fixture
def store(tmp_path):
    made = thin_store(tmp_path)
    for one in KEYS:
        create(made, one, b"a" * 2 * BLOCK, 16 * BLOCK)
    made.sync(KEYS)
    yield made
    made.close()


@pytest.fixture
def steps(monkeypatch):
    """The ranges of each step."""
    seen, real = [], io.write_out

    def write_out(ranges):
        seen.append([one for its in ranges.values() for one in its])
        real(ranges)

    monkeypatch.setattr(io, "write_out", write_out)
    monkeypatch.setattr(writeback, "STEPS", 5)
    return seen


def write_out(store, hurried=lambda: False):
    (disk,) = store._disks.open
    writeback.write_gradually(disk.files, disk.blocks.changed_slots(), hurried)


def test_each_shard_goes_out_once(store, steps):
    """The steps are even, and have only the changed part of each shard."""
    write_out(store)

    assert [len(step) for step in steps] == [3, 3, 3, 3]
    assert len({one for step in steps for one in step}) == len(KEYS)
    assert {length for step in steps for _, length in step} == {2 * BLOCK}


def test_a_hurry_leaves_the_rest_to_the_flush(store, steps):
    """A writer must not wait for the pauses."""
    write_out(store, lambda: len(steps) == 2)

    assert len(steps) == 2


def test_a_slow_step_is_followed_by_a_pause(store, steps, monkeypatch):
    """It lasts as long as the step, within limits."""
    clock = Mock(monotonic=Mock(side_effect=[0, 0.004, 0, 0.00001, 0, 3, 0, 0]))
    monkeypatch.setattr(writeback, "time", clock)

    write_out(store)

    assert [call.args[0] for call in clock.sleep.call_args_list] == [0.004, writeback.PAUSE_MAX_S]


def test_the_flush_still_hears_of_errors(store, monkeypatch):
    """Linux tells each descriptor of a failed writeback once, so the steps must not use the one that flushes."""
    waited, flushed = set(), set()
    with monkeypatch.context() as patch:
        patch.setattr(io, "_libc", Mock(sync_file_range=lambda fd, *_: waited.add(fd)))
        write_out(store)
    monkeypatch.setattr("os.fdatasync", flushed.add)
    store._disks.open[0].checkpoint()

    assert waited and flushed and not waited & flushed


def test_flushed_packs_are_left_alone(store, steps):
    """No descriptor would be open to hear of an error."""
    store._disks.open[0].commit()

    write_out(store)

    assert not any(steps)


def test_a_large_write_leaves_the_page_cache(tmp_path, monkeypatch):
    """That happens after its flush, and not for a small write."""
    dropped, size = [], 1 << 20
    with closing(thin_store(tmp_path)) as store:
        create(store, key(1), b"o" * size)
        store.upkeep()
        monkeypatch.setattr(os, "posix_fadvise", lambda *call: dropped.append(call[2:]))

        store.write(key(1), b"n" * size, offset_bytes=0, durable=False)
        store.write(key(1), b"s" * 4096, offset_bytes=0, durable=False)
        assert not dropped
        store.upkeep()

    assert dropped == [(size, os.POSIX_FADV_DONTNEED)]
