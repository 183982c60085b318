"""Small reads that core makes itself with io_uring return what the store would, and fail as it would."""

import os
import tempfile
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import Mock

import anyio
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.executor import ThreadExecutor
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.testing.kits.store import get
from sheepdog.wire.results import Result

from .helpers import BLOCK, corrupt, create, key, packs, snapshot, use_small_files
from .test_new_replicas import Node

SIZE = 16 * BLOCK + 100
DATA = os.urandom(SIZE)
KEY = key(1)

small_files = pytest.fixture(use_small_files, autouse=True)


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Reader(Node):
    """A node with one shard, whose checksums are in the side file."""

    def __init__(self, root, executor):
        with closing(Node(root)) as before:
            create(before.store, KEY, DATA, durable=True)
        super().__init__(root)
        get(self.store, KEY)  # opens its files
        self.batcher, self.ring = Batcher(), executor.ring
        self.shards = Shards(
            self.store, executor, self.batcher, SystemClock(), None, Notes(), ShardObservers(), durable=True
        )
        self.attempts = self.packs.try_read_into = Mock(wraps=self.packs.try_read_into)
        self.starts = self.ring._start_reads = Mock(wraps=self.ring._start_reads)

    async def read(self, requests, meanwhile=lambda: None):
        """The result and the data of each request. ``meanwhile`` runs after the reads are located."""
        answers, ended = {}, anyio.Event()

        def done(number, *answer):
            assert answers.setdefault(number, answer) is answer
            if len(answers) == len(requests):
                ended.set()

        with self.batcher:
            for number, request in enumerate(requests):
                self.shards.read(*request, lambda *answer, number=number: done(number, *answer))
            meanwhile()
        await ended.wait()
        return [answers[number] for number in range(len(requests))]

    def evict(self):
        for path in self.disk.glob("packs/*"):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@asynccontextmanager
async def reading(root):
    async with ThreadExecutor(2) as executor:
        if executor.ring is None:
            pytest.skip("no io_uring here")
        with closing(Reader(root, executor)) as reader:
            if reader.packs.locate(KEY, 0, BLOCK) is None:
                pytest.skip("files do not stay open here")
            yield reader


@pytest.mark.anyio
async def test_one_system_call(tmp_path):
    """The reads of a pass start together, and none is made twice."""
    async with reading(tmp_path) as node:
        node.evict()
        answers = await node.read([(KEY, at * BLOCK, 2 * BLOCK) for at in range(15)])

        assert answers == [(0, DATA[at * BLOCK : (at + 2) * BLOCK]) for at in range(15)]
        assert (node.starts.call_count, node.attempts.call_count) == (1, 0)


@pytest.mark.anyio
@pytest.mark.parametrize(
    "damage",
    [
        lambda node: corrupt(node.packs, KEY, 2 * BLOCK - 3),
        lambda node: [os.truncate(path, BLOCK) for path in packs(node.disk)],
        lambda node: [path.unlink() for path in packs(node.disk)],
    ],
    ids=["corrupt", "short", "removed"],
)
async def test_damage_is_not_served(tmp_path, damage):
    """Although the files are still open."""
    async with reading(tmp_path) as node:
        damage(node)
        ((result, data),) = await node.read([(KEY, 0, 2 * BLOCK)])

        assert result and data is None


@pytest.mark.anyio
async def test_parts_of_blocks(tmp_path):
    """They need no worker thread either. A small read of an erasure-coded volume is such a part in each shard."""
    async with reading(tmp_path) as node:
        ranges = [(0, 512), (BLOCK - 1, 2), (BLOCK + 2048, 2048), (3 * BLOCK + 5, 2 * BLOCK)]
        answers = await node.read([(KEY, *one) for one in ranges])

        assert answers == [(0, DATA[at : at + length]) for at, length in ranges]
        assert not node.attempts.called


def test_the_event_loop_reads_no_file(tmp_path):
    """Not even cached bytes: Linux may read ahead or read an extent tree, and waits for the disk to take that."""
    with closing(Node(tmp_path)) as node:
        create(node.store, KEY, DATA, durable=True)
    with closing(Node(tmp_path)) as node:
        assert get(node.store, KEY) == DATA

        assert node.packs.try_read_into(KEY, memoryview(bytearray(BLOCK)), offset_bytes=0) is None
        assert node.packs.try_summary(KEY) is None
        assert not node.packs.try_write(KEY, b"a part of a block", offset_bytes=0)


@pytest.mark.anyio
async def test_lost_checksums(tmp_path):
    """A short read of the side file leaves the decision to the store, which serves the blocks unverified."""
    async with reading(tmp_path) as node:
        for path in node.disk.glob("packs/*.sums"):
            os.truncate(path, 0)

        assert await node.read([(KEY, 0, BLOCK)]) == [(0, DATA[:BLOCK])]
        assert node.attempts.called


@pytest.mark.anyio
async def test_gate_closes_meanwhile(tmp_path):
    """A shard that may have become outdated while the read waited is not served."""
    async with reading(tmp_path) as node:
        answers = await node.read([(KEY, 0, BLOCK)], lambda: setattr(node.shards, "gate", bool))

        assert answers == [(Result.NETWORK_ERROR, None)]


@pytest.mark.anyio
async def test_abandoned_buffer_is_not_served(tmp_path):
    """The kernel may still write to the buffer of a read that was given up."""
    async with reading(tmp_path) as node:
        ((result, data),) = await node.read([(KEY, 0, BLOCK)], node.ring.abandon)

        assert (result, data) == (0, DATA[:BLOCK])
        assert all(data is not buffer for _, buffer, *_ in node.starts.call_args.args[1])


@pytest.mark.anyio
@pytest.mark.parametrize("taken", [0, 1, 3])
async def test_kernel_takes_only_some(tmp_path, taken):
    """The store makes the other reads, also one of which only the first part has started."""
    async with reading(tmp_path) as node:
        node.ring._start_reads = lambda ring, reads: node.starts(ring, reads[:taken])
        answers = await node.read([(KEY, at * BLOCK, BLOCK) for at in range(3)])

        assert answers == [(0, DATA[at * BLOCK : (at + 1) * BLOCK]) for at in range(3)]
        assert not node.ring.in_flight


RANGES = st.tuples(st.integers(0, 16), st.integers(1, 4), st.sampled_from([0, 0, 0, 512])).map(
    lambda drawn: (at := drawn[0] * BLOCK, min(drawn[1] * BLOCK - drawn[2], SIZE - at))
)
ACTIONS = st.sampled_from(["write", "write", "discard", "sync", "checkpoint", "snapshot", "evict"])


@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.tuples(ACTIONS, RANGES, st.lists(RANGES, min_size=1, max_size=5)), max_size=12))
def test_same_as_the_store(steps):
    """Whatever happens during a read, each block is as the store has had it before or after that."""

    async def run(root):
        async with reading(root) as node:
            names = [KEY]

            def act(action, offset, length):
                if action == "write":
                    node.store.write(names[-1], os.urandom(length), offset_bytes=offset, durable=False)
                elif action == "discard":
                    node.store.discard(names[-1], offset_bytes=offset, length_bytes=length, durable=False)
                elif action == "sync":
                    node.store.sync(names)
                elif action == "checkpoint":
                    node.packs._disks.open[0].checkpoint()
                elif action == "snapshot":
                    names.append(key(len(names) + 1))
                    snapshot(node.store, *names[-2:])
                    node.store.remove(names[-2])
                    node.store.upkeep()
                else:
                    node.evict()

            for action, span, ranges in steps:
                name = names[-1]
                before = get(node.store, name)
                answers = await node.read([(name, *one) for one in ranges], lambda: act(action, *span))  # noqa: B023
                after = get(node.store, names[-1])
                for (offset, length), (result, data) in zip(ranges, answers, strict=True):
                    assert result == 0 or (result, action) == (Result.NO_OBJ, "snapshot")
                    assert result or data in (before[offset : offset + length], after[offset : offset + length])

    with tempfile.TemporaryDirectory() as root:
        anyio.run(run, Path(root))
