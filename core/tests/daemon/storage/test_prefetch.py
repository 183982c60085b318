"""Reads that miss the page cache wait in the io_uring queue, and are checked like cached ones."""

import os
from contextlib import asynccontextmanager

import anyio
import pytest

from sheepdog.daemon.data.runtime import ring
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.executor import ThreadExecutor
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.testing.kits.store_tools import put
from sheepdog.testing.kits.transport import ASYNCIO, UVLOOP
from sheepdog.toolkit.filestore.disk import file_name
from sheepdog.wire.results import Result

from .checksummed import BLOCK, KEY, flip, open_store

pytestmark = pytest.mark.anyio

DATA = os.urandom(64 * BLOCK)


@pytest.fixture(params=[ASYNCIO, UVLOOP])
def anyio_backend(request):
    return request.param


class Reader:
    """A store whose every first attempt at a read misses, however fast the disk is."""

    def __init__(self, tmp_path, executor, monkeypatch):
        self.store = store = open_store(tmp_path)
        self.path = tmp_path / "disk" / file_name(KEY)
        put(store, KEY, DATA)
        attempt, submit = store.checked.try_read_into, executor.submit
        if attempt(KEY, memoryview(bytearray(BLOCK)), offset_bytes=0) is None:
            pytest.skip("this file system has no RWF_NOWAIT")
        self.misses, self.on_threads = 0, 0

        def try_read_into(key, buffer, *, offset_bytes):
            self.misses -= 1
            return None if self.misses >= 0 else attempt(key, buffer, offset_bytes=offset_bytes)

        def counted(work, done):
            self.on_threads += 1
            submit(work, done)

        monkeypatch.setattr(store.checked, "try_read_into", try_read_into)
        monkeypatch.setattr(executor, "submit", counted)
        self.shards = Shards(store, executor, Batcher(), SystemClock(), None, Notes(), ShardObservers(), durable=True)

    async def read(self, offset, length, *, misses=1, meanwhile=lambda: None):
        self.store.sync([KEY])
        with self.path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self.misses, results, ended = misses, [], anyio.Event()
        self.shards.read(KEY, offset, length, lambda *result: (results.append(result), ended.set()))
        assert not results
        meanwhile()
        await ended.wait()
        (result,) = results
        return result


@pytest.fixture
def reading(tmp_path, monkeypatch):
    @asynccontextmanager
    async def reading():
        async with ThreadExecutor(2) as executor:
            if executor.ring is None:
                pytest.skip("no io_uring here")
            yield Reader(tmp_path, executor, monkeypatch), executor

    return reading


@pytest.mark.parametrize(("offset", "length"), [(BLOCK, BLOCK), (8 * BLOCK, 2 * BLOCK), (0, 32 * BLOCK)])
async def test_no_thread(reading, offset, length):
    """The bytes arrive without a worker thread, and the wait counts as work, so that a disk that hangs is noticed."""
    async with reading() as (reader, executor):
        seen = []

        def look():
            seen.append((executor.outstanding, executor.working_s() > 0))

        assert await reader.read(offset, length, meanwhile=look) == (0, DATA[offset : offset + length])
        assert (reader.on_threads, seen, executor.outstanding) == (0, [(1, True)], 0)


async def test_still_uncached(reading):
    """After a prefetch that did not help, such as a failed one, a worker thread reads."""
    async with reading() as (reader, _):
        assert await reader.read(0, BLOCK, misses=2) == (0, DATA[:BLOCK])
        assert reader.on_threads == 1


async def test_full_ring(reading, monkeypatch):
    """Worker threads take the reads for which the ring has no room."""
    async with reading() as (reader, _):
        monkeypatch.setattr(ring, "ENTRIES", 0)

        assert await reader.read(0, BLOCK) == (0, DATA[:BLOCK])
        assert reader.on_threads == 1


@pytest.mark.parametrize("length", [BLOCK, 2 * BLOCK])
async def test_corrupt(reading, length):
    """What comes from the disk is compared with its checksums."""
    async with reading() as (reader, _):
        flip(reader.store, KEY, length - 1)

        assert await reader.read(0, length) == (Result.EIO, None)


async def test_changes_meanwhile(reading):
    """A read sees the shard as it is when the wait ends: replaced, closed by recovery, or removed."""
    async with reading() as (reader, _):

        def close_gate():
            reader.shards.gate = lambda _: True

        assert await reader.read(0, BLOCK, meanwhile=close_gate) == (Result.NETWORK_ERROR, None)
        reader.shards.gate = None
        new = b"n" * BLOCK
        assert await reader.read(0, BLOCK, meanwhile=lambda: put(reader.store, KEY, new)) == (0, new)
        assert await reader.read(0, BLOCK, meanwhile=lambda: reader.store.remove(KEY)) == (Result.NO_OBJ, None)


async def test_end_waits(reading):
    """The executor's end waits for the transfers in its ring."""
    results = []
    async with reading() as (reader, _):
        reader.misses = 1
        reader.shards.read(KEY, 0, BLOCK, lambda *result: results.append(result))

    assert results == [(0, DATA[:BLOCK])]
