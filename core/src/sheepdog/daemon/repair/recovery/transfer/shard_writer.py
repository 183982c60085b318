"""Stores recovered shards. Each is written in its shard's queue, and replaces no shard that has appeared meanwhile."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.shards import Done, Shards
from sheepdog.daemon.repair.recovery.decide.answers import BadBlocks
from sheepdog.daemon.repair.recovery.transfer import bad_blocks
from sheepdog.daemon.repair.recovery.transfer.patch import Patch, unpack_patch
from sheepdog.daemon.state import SheepState
from sheepdog.errors import RequestError, ShardCorrupt, StoreDeviceError
from sheepdog.wire.results import Result

RETRY_WITHOUT_DISKS_S = 0.5


class PieceWriter:
    """Writes the pieces of one shard as they arrive. One job of a worker thread writes all that are ready."""

    def __init__(self, incoming: Incoming, executor: Executor, spare: list[bytearray]) -> None:
        """:param spare: receives the buffers that have been written."""
        self._incoming = incoming
        self._executor = executor
        self._spare = spare
        self._ready: deque[tuple[memoryview, int]] = deque()
        self._ready_bytes = 0
        self._writing = False
        self._error: Exception | None = None
        self._ended = anyio.Event()

    def add(self, piece: memoryview, offset: int, at_least: int) -> None:
        """Queues the piece. The writer takes over its whole buffer.

        :param at_least: the number of queued bytes that justifies a job for a worker thread.
        """
        self._ready.append((piece, offset))
        self._ready_bytes += len(piece)
        if self._ready_bytes >= at_least:
            self._start()

    async def all_written(self) -> None:
        """Waits until every piece is written.

        :raises SheepdogError: a piece could not be written.
        """
        if self._ready:
            self._start()
        if self._writing:
            self._ended = anyio.Event()
            await self._ended.wait()
        if self._error is not None:
            raise self._error

    def _start(self) -> None:
        if not self._writing and self._error is None:
            self._writing = True
            self._ready_bytes = 0
            self._executor.submit(self._write, self._written)

    def _write(self) -> None:
        while self._ready:
            piece, offset = self._ready.popleft()
            self._incoming.write(piece, offset_bytes=offset)
            assert isinstance(piece.obj, bytearray), "a buffer of ours"
            self._spare.append(piece.obj)

    def _written(self, error: Exception | None, _: object) -> None:
        self._writing = False
        self._error = error
        if self._ready and error is None:
            self._start()
        else:
            self._ended.set()


class ShardWriter:
    """Makes the changes of recovery in the local store."""

    def __init__(self, state: SheepState, shards: Shards, batcher: Batcher) -> None:
        self._state, self.shards, self._batcher = state, shards, batcher

    async def store(self, key: ShardKey, patch: Patch, *, replace: bool = False) -> int:
        """Stores the shard, unless one has appeared meanwhile and ``replace`` is false."""
        return await self.in_queue(key, self._creation(key, patch, replace=replace))

    async def store_standby(self, key: ShardKey, patch: Patch) -> None:
        """As ``store``, but it does not count as a change of the object, which other standby shards would follow.

        :raises RequestError: the shard cannot be stored.
        """
        work = self._creation(key, patch, replace=False)
        await self.in_queues([key], lambda keys: keys and work())

    def _creation(self, key: ShardKey, patch: Patch, *, replace: bool) -> Callable[[], None]:
        store, durable, sparse = (
            self.shards.store,
            self.shards.durable,
            self._state.sparse(key.oid, reserve=patch.reserved),
        )

        def work() -> None:
            if replace or not store.exists(key):
                patch.apply(store, key, sparse=sparse, durable=durable)
            elif patch.incoming is not None:
                patch.incoming.discard()

        return work

    def patch(self, key: ShardKey, base: int, body: Buffer, done: Done, *, size: int, replace: bool = True) -> None:
        """Creates the live shard of ``size`` bytes from a patch in its form on the wire (``patch``).

        If blocks stay bad (``bad_blocks``), the scrub gets to know.
        """
        shards, ctime, sparse = self.shards, self._state.ctime, self._state.sparse(key.oid)
        store, durable = shards.store, shards.durable

        def work() -> BadBlocks:
            if durable:
                shards.before_flush()
            if base != bad_blocks.WITH_BAD_BLOCKS:
                unpack_patch(store, key, base, body, size=size, ctime=ctime).apply(
                    store, key, sparse=sparse, durable=durable
                )
            elif replace or not store.exists(key):
                return bad_blocks.create(store, key, body, durable=durable)
            return {}

        def created(result: int, bad: BadBlocks) -> None:
            if not result and bad:
                shards.corrupt(ShardCorrupt(*key, f"no node has the block at {min(bad) << 12} intact"))
            done(result, None)

        if shards.is_gated(key):
            done(Result.NETWORK_ERROR, None)
        else:
            shards.created(key)
            shards.run(key, work, created)

    async def revive(self, key: ShardKey, epoch: int) -> int:
        """Makes a stale version live, and moves it to where a new shard would be stored.

        The version may lie on another disk, or in a file from before a conversion. The running recovery has already
        listed the misplaced shards, so nothing else would move it.
        """
        store = self.shards.store

        def work() -> None:
            store.revive(key, epoch)
            store.sync_stale()
            store.relocate(key)

        return await self.in_queue(key, work)

    async def in_queue(self, key: ShardKey, work: Callable[[], Any]) -> int:  # Any: the value is ignored
        """Runs ``work()`` in the shard's queue, and returns the result code."""
        shards = self.shards
        return await result_of(self._batcher, lambda done: shards.run(key, work, done))

    async def in_queues(self, keys: list[ShardKey], work: Callable[[list[ShardKey]], object]) -> None:
        """As ``Shards.run_each``.

        :raises RequestError: the work has failed for one shard, and may not have run for others.
        """
        if result := await result_of(self._batcher, partial(self.shards.run_each, keys, work)):
            raise RequestError(f"the batch of oid={keys[0].oid:016x} cannot be changed", result=result)

    async def disk_failed(self, error: StoreDeviceError) -> None:
        """Removes the disk from the store. If the node stops because of that, this call never returns."""
        shards = self.shards
        with self._batcher:
            left = shards.disk_failed(error)
        if not left:
            await anyio.sleep(RETRY_WITHOUT_DISKS_S if self._state.lacks_disks else math.inf)
