"""Tracks the shards that are missing on this node, and fetches each. One that a request waits for comes first.

A fetched shard never replaces one that has appeared meanwhile: a write that missed this node was not acknowledged, and
its primary resyncs the object. A removal wins over the old versions, whether it arrives during the fetch or after the
shard was marked stale.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Found
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.run.pace import PIECE_BYTES_MIN, Pace
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.bad_blocks import WITH_BAD_BLOCKS
from sheepdog.daemon.repair.recovery.transfer.coded import StandbyShards
from sheepdog.daemon.repair.recovery.transfer.differences import content_of
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder, search_elsewhere
from sheepdog.daemon.repair.recovery.transfer.patch import Patch
from sheepdog.daemon.repair.recovery.transfer.salvage import Salvage
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, ShardCorrupt, SheepdogError, StoreDeviceError, TransportError
from sheepdog.model.node import NodeId
from sheepdog.toolkit.held import digest
from sheepdog.wire.peer_messages import Resync
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

COMPARE_BYTES_MIN = 64 << 10  # from this size on, asking for a digest is cheaper than fetching what we may have already
ROOM_RETRY_S = 5.0  # between attempts to store a shard that has found no space

# After these results the shard stays on the list. Otherwise the cluster would count on a shard that does not exist.
_AGAIN = RETRYABLE | {Result.NO_SPACE}

Fetched: TypeAlias = Callable[[int], None]


@dataclass(eq=False, repr=False)
class Missing:
    """The shards that this node lacks.

    :param _all_tried: is called when nothing is left to be recovered.
    :param _none_in_vain: is called when the last shard that could not be recovered is here after all, or is not needed.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _peers: PeerPool
    _executor: Executor
    _batcher: Batcher
    _spawn: Spawn
    _index: StaleIndex
    _writer: ShardWriter
    _pace: Pace
    _references: ReferenceChecker
    _finder: Finder
    _salvage: Salvage
    _standby_shards: StandbyShards
    _all_tried: Callable[[], None]
    _none_in_vain: Callable[[], None]

    def __post_init__(self) -> None:
        self.todo: dict[ShardKey, None] = {}
        """The shards that are still to be recovered."""
        self.misplaced: set[ShardKey] = set()
        """Those of them that are here, but on the wrong disk, or in a file although the cluster is thin."""
        self.in_vain: dict[ShardKey, None] = {}
        """The shards that should exist, but could not be recovered."""
        self.no_room: dict[ShardKey, None] = {}
        """The shards whose last attempt has failed for lack of space."""
        self._fetching: dict[ShardKey, list[Fetched]] = {}

    def has_no_room(self, key: ShardKey) -> bool:
        """Whether the shard is missing for lack of space, so that another fetch would fail too."""
        return key in self.no_room

    def fetch(self, oid: int, index: int, done: Fetched) -> None:
        """Fetches the shard urgently, and calls ``done(result)``. The result is NO_OBJ if no node has it."""
        key = ShardKey(oid, index)
        done = self._pace.hurried(oid, done)
        waiting = self._fetching.get(key)
        if waiting is not None:
            waiting.append(done)
            return
        self._fetching[key] = [done]
        self._spawn(self._fetch_task, key)

    def read_remote(self, oid: int, done: Callable[[int, Buffer | None], None]) -> None:
        """Reads a replicated object that does not fit here from other nodes, and calls ``done(result, content)``."""
        self._spawn(self._read_remote, oid, done)

    async def _read_remote(self, oid: int, done: Callable[[int, Buffer | None], None]) -> None:
        result: int = Result.NETWORK_ERROR
        content: Buffer | None = None
        try:
            found = await self._finder.find(oid, self._placer.placement(oid), 1, skip_own=True)
            if found.parts and await self._references.again(oid, found.version):
                result, content = 0, found.parts[REPLICA]
            else:
                result = Result.EIO if found.doubtful else Result.NO_OBJ
        except SheepdogError as error:
            result = error.result
        finally:
            with self._batcher:
                done(result, content)

    def under_way(self, key: ShardKey) -> bool:
        """Whether the shard is being fetched."""
        return key in self._fetching

    async def fetched(self, oid: int, index: int) -> int:
        """As ``fetch``, awaited."""
        return await result_of(self._batcher, lambda done: self.fetch(oid, index, done))

    async def bring(self, key: ShardKey) -> None:
        """As ``fetched``, but not urgent, and in the caller's own task."""
        if key in self._fetching:
            await result_of(self._batcher, self._fetching[key].append)
        else:
            self._fetching[key] = []
            await self._fetch_task(key)

    def arrived(self, keys: Iterable[ShardKey]) -> None:
        """Takes the shards that a batch has recovered off the list."""
        for key in keys:
            self._shared.standby.copied(key)
            self.forget(key)
        if not self.todo:
            self._all_tried()

    def forget(self, key: ShardKey) -> None:
        """The shard is here, or no node needs it."""
        self.todo.pop(key, None)
        self.no_room.pop(key, None)
        if self.in_vain.pop(key, self) is not self and not self.in_vain:
            self._none_in_vain()

    def request_resync(self, oid: int, done: Fetched) -> None:
        """Has the object's primary rebuild its missing shards, and calls ``done(result)``."""
        placement = self._placer.placement(oid)
        if placement.primary is None:
            done(Result.HALT)
        elif placement.here:
            self._references.gateway().primary.resync_here(oid, done)
        else:
            link = self._peers.link(placement.primary)
            link.request(Resync(oid, divergent=False), self._state.epoch, lambda response: done(response.result))

    # ---- one shard

    async def _fetch_task(self, key: ShardKey) -> None:
        result: int = Result.NETWORK_ERROR
        try:
            result = await self._fetch(key)
        except StoreDeviceError as error:
            await self._writer.disk_failed(error)
        except SheepdogError as error:
            logger.warning("cannot recover oid=%016x: %s", key.oid, error)
            result = error.result
        finally:
            with self._batcher:
                if not result:
                    self._shared.standby.copied(key)
                self.no_room.pop(key, None)
                if result == Result.NO_SPACE:
                    self.no_room[key] = None
                if result not in _AGAIN:
                    if result in (0, Result.NO_OBJ):
                        self.forget(key)
                    else:  # the shard exists and is missing here, so no node may delete stale versions yet
                        self.in_vain[key] = None
                        self.todo.pop(key, None)
                    if not self.todo:
                        self._all_tried()
                for done in self._fetching.pop(key, ()):
                    done(result)
                if not self._fetching:
                    self._finder.rest()

    async def _fetch(self, key: ShardKey) -> int:
        store = self._shards.store
        if key in self.misplaced:
            # In the shard's queue, so that no write from before the change of disks still goes to the old place.
            self.misplaced.discard(key)
            await self._writer.in_queue(key, partial(store.relocate, key))
        if key.oid in self._shards.rolled_back:  # until the rollback ends, the primary would find the shard live
            await self._writer.in_queue(key, lambda: None)
        here, newest = await self._executor.run(lambda: (store.exists(key), self._index.newest(key)))
        if here and (key.oid not in self._shards.rolled_back or self._shared.takes(key)):
            return 0
        generation = self._shared.generation
        oid = key.oid
        placement = self._placer.placement(oid)
        if self._shared.removed_here(oid):
            return Result.NO_OBJ
        is_standby = self._shared.takes(key)
        if not placement.local and not is_standby:
            return Result.OLD_NODE_VER
        if not placement.identical and is_standby:
            return await self._standby_shards.make(key, placement, newest)
        if not placement.identical:
            return await self._fetch_shard(key, placement)
        key = ShardKey(oid)
        if newest and placement.object_bytes >= COMPARE_BYTES_MIN and await self._revive(key, placement, newest):
            return 0

        def base() -> bytearray | None:
            if newest:
                return content_of(store, key, newest)
            closest = store.closest(key)
            return None if closest is None else content_of(store, closest)

        receive = partial(self._receive, key, placement.object_bytes)
        found = await self._finder.find(oid, placement, 1, skip_own=True, receive=receive, base=base)
        if not found.parts:
            found = await search_elsewhere(oid, placement, 1, found, self._finder, self._shared, self._references)
        if not found.parts and found.corrupt and (shard := await self._salvage.fetch(oid, placement)):
            store_it = partial(self._writer.patch, key, WITH_BAD_BLOCKS, shard.pack(), size=0, replace=False)
            return self._refusal(key, generation) or await result_of(self._batcher, store_it)
        if not found.parts and found.corrupt and self._state.thin and not await self._references.referenced(oid):
            return Result.NO_OBJ  # it was removed, and its corrupt version must not keep recovery from ending
        if not found.parts and found.doubtful and not found.corrupt and newest >= self._state.epoch:
            found = Found(version=newest, own=newest)  # it may lack writes, but no other node has the object
        elif not found.parts:
            return self._not_found(key, found)
        try:
            return await self._take(key, found, placement, generation)
        finally:
            self._finder.drop(found.incoming)

    async def _take(self, key: ShardKey, found: Found, placement: Placement, generation: int) -> int:
        """Stores the shard that was found, if it still belongs here."""
        assert placement.identical, "only the primary may put an erasure-coded shard together"
        assert not found.removed and (found.parts or found.own), f"no version of oid={key.oid:016x} was found"
        if not await self._references.again(key.oid, found.version):
            return Result.NO_OBJ
        if refusal := self._refusal(key, generation):
            return refusal
        if found.own:
            return await self._writer.revive(key, found.own)
        patch = Patch(placement.object_bytes, reserved=found.reserved, verified=found.vouched, sums=found.sums)
        patch.incoming, found.incoming = found.incoming, None
        if patch.incoming is None:
            patch.blocks = [(0, content := found.parts[REPLICA])]
            if PIECE_BYTES_MIN < len(content) <= patch.size:
                patch.incoming = self._receive(key, patch.size, found.reserved)
        return await self._writer.store(key, patch)

    def _receive(self, key: ShardKey, size: int, reserved: bool) -> Incoming:
        return self._shards.store.receive(key, size, sparse=self._state.sparse(key.oid, reserve=reserved))

    def _refusal(self, key: ShardKey, generation: int) -> int:
        """Why a fetched shard must not be stored, or 0.

        The caller must not await between this check and the shard's queue, where a later removal waits.
        """
        if self._shared.generation != generation:
            return Result.OLD_NODE_VER
        return Result.NO_OBJ if self._shared.removed_here(key.oid) else 0

    def _not_found(self, key: ShardKey, found: Found) -> int:
        if not found.doubtful or self._references.heirless(key.oid):
            return Result.NO_OBJ
        if key not in self.in_vain:
            absent = "the nodes that may have its newest version are absent, or have lost data"
            why = "its remaining data is corrupt" if found.corrupt else absent
            logger.warning("cannot recover oid=%016x: %s", key.oid, why)
        self.in_vain[key] = None
        return Result.EIO

    async def _fetch_shard(self, key: ShardKey, placement: Placement) -> int:
        """Has the primary rebuild the erasure-coded shard."""
        result = await result_of(self._batcher, partial(self.request_resync, key.oid))
        if result == Result.EIO:
            self.in_vain[ShardKey(key.oid, placement.index)] = None
        return result

    async def _revive(self, key: ShardKey, placement: Placement, newest: int) -> bool:
        """Makes the stale version of epoch ``newest`` live again, if it equals a current replica."""
        generation, store = self._shared.generation, self._shards.store
        for node in placement.others:
            theirs = await self._finder.digest(node, key.oid) if await self._is_current(node, key, placement) else None
            if theirs is None:
                continue
            try:
                without_zeros = bool(theirs.without_zeros)
                ours = await self._executor.run(partial(digest, store, key, epoch=newest, without_zeros=without_zeros))
            except (ObjectNotFound, ShardCorrupt):
                return False
            if ours != theirs.digest or self._shared.generation != generation or self._shared.removed_here(key.oid):
                return False
            return not await self._writer.revive(key, newest)
        return False

    async def _is_current(self, node: NodeId, key: ShardKey, placement: Placement) -> bool:
        """Whether ``node`` serves its replica in this epoch. It returns a digest even for one that may be outdated."""
        try:
            return (await self._finder.ask(node, key, placement, self._state.epoch, length=0)).version == LIVE
        except TransportError:
            return False
