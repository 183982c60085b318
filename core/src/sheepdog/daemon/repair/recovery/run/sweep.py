"""Removes the orphaned objects of deleted volumes.

A reference count is decremented at most once (``references``). The decrement is lost if a replica node has no space for
the block map write that drops the reference, if the responsible node is killed, or if an epoch begins at that moment.
The object then stays although no block map references it. So when an epoch becomes clean, and shortly after a deletion,
each node checks whether any existing volume references its objects of deleted volumes. This is not left to the
primaries, because a refused creation may have reached only the other replica nodes, and recovery does not copy such
objects.

These rules protect objects that are in use, or were created again:

* The sweep considers only objects of deleted volumes. No node creates such objects, and the vid is not given out again.
  (A cluster that reuses vids removes whole families at once, and does not sweep.)
* It considers only volumes that were created while this node was a member. An older one may have unknown descendants,
  whose inodes are all on absent nodes. When those return, the objects that they reference must still exist.
* A volume counts as deleted if the cluster's volume table says so, and every replica of its inode is a tombstone.
* Only its descendants can reference its objects. The sweep reads all replicas of their block maps, even those that a
  write in flight has not reached, because any of them may be the one that lasts. A replica that cannot be read may
  reference the object.
* A block map gains such a reference only when its volume is created, from a parent that already has it. All nodes know
  the child before its map is filled (``vdi.PREPARE``). So if no descendant was added while the maps were read, no
  reference can have been copied to a map that the sweep has missed.

The sweep also removes this node's objects of spent vids: their tombstones, and whatever it had kept during an absence.
No volume refers to those (``catalog.spending``).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.objects.queues import Done
from sheepdog.daemon.data.requests.retries import collect
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.run.lister import Lister
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, RequestError, SheepdogError, StoreDeviceError
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import index_of, inode_oid, is_attribute, is_data, is_inode, is_ledger, vid_of
from sheepdog.model.inode import FIELDS_BYTES, MAP_ENTRIES, MAP_ENTRY_BYTES, MAP_OFFSET, InodeHeader
from sheepdog.model.overlays import owner_of
from sheepdog.wire.peer_messages import REMOVALS_MAX, ShardRead
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

DELAY_S = 3.0  # so that several deletions in a row cause one sweep


@dataclass(eq=False, repr=False)
class Sweeper:
    """Sweeps the objects of one node.

    :param _whole: returns whether the current epoch is clean.
    :param _confirm: returns when all members have stored the metadata that this node has, or raises.
    """

    _state: SheepState
    _shards: Shards
    _placer: Placer
    _executor: Executor
    _batcher: Batcher
    _spawn: Spawn
    _whole: Callable[[], bool]
    _references: ReferenceChecker
    _finder: Finder
    _lister: Lister
    _confirm: Callable[[], Awaitable[None]]

    def __post_init__(self) -> None:
        self._due = False
        self._running = False
        self._hurried = anyio.Event()

    def hurry(self) -> None:
        """Begins the sweep that is scheduled without the delay."""
        self._hurried.set()

    def soon(self) -> None:
        """Schedules a sweep."""
        self._due = True
        if not self._running:
            self._running = True
            self._spawn(self._run)

    async def _run(self) -> None:
        try:
            while self._due:
                with anyio.move_on_after(DELAY_S):
                    await self._hurried.wait()
                self._due, self._hurried = False, anyio.Event()
                try:
                    # No sweep runs during a recovery, whose end schedules another one.
                    if self._whole():
                        await self._remove_spent()
                        await self.sweep()
                except StoreDeviceError as error:
                    self._shards.disk_failed(error)
                except SheepdogError as error:
                    logger.warning("cannot search for orphaned objects of deleted volumes: %s", error)
        finally:
            self._running = False

    async def _remove_spent(self) -> None:
        """Removes the local shards of spent vids. Attributes stay, because the number in their ids is not a vid."""
        table, ctime = self._state.vdis, self._state.ctime
        if not table.spent:
            return
        keys = await self._lister.own_shards(lambda vid: vid not in table.schemes and vid in table.spent)
        if keys := [key for key in keys if not is_attribute(key.oid)]:
            await self._confirm()  # else an outage could leave a cluster that has neither the record nor the inode
        for first in range(0, len(keys), REMOVALS_MAX):
            if self._state.vdis is not table or self._state.ctime != ctime or not self._whole():
                return
            some = keys[first : first + REMOVALS_MAX]
            if result := await result_of(self._batcher, partial(self._shards.remove_many, some)):
                raise RequestError(f"oid={some[0].oid:016x} of a spent vid cannot be removed", result=result)

    async def sweep(self) -> int:
        """Removes the orphans that this node has from all their nodes, and returns their number.

        If the state of a volume cannot be determined, its objects stay until the next sweep.

        :raises StoreError: the local objects cannot be listed.
        """
        state = self._state
        epoch = state.epoch
        if state.flags & ClusterFlag.RECYCLE_VID:
            return 0
        # A deletion that is still releasing its objects schedules another sweep when it ends.
        deleted = {vid for vid in state.vdis.born if self._references.deleted(vid) and vid not in state.vdis.going}
        if not deleted:
            return 0
        candidates: dict[int, set[int]] = {}
        for oid in await self._lister.own(self._shards.store, deleted):
            if not is_inode(oid) and not is_attribute(oid):
                candidates.setdefault(vid_of(oid), set()).add(oid)
        for vid in sorted(candidates):
            try:
                if await self._wiped(vid):
                    continue
                logger.warning("vid=%x is deleted, but a replica of its inode is not wiped; keeping its objects", vid)
            except SheepdogError as error:
                logger.info("keeping the orphaned objects of vid=%x for now: %s", vid, error)
            del candidates[vid]
        await self._leave_named(candidates)
        count, orphans = 0, sorted(oid for oids in candidates.values() for oid in oids)
        for first in range(0, len(orphans), REMOVALS_MAX):
            count += await self._remove(orphans[first : first + REMOVALS_MAX], epoch)
        if count:
            logger.info("removing orphaned objects of deleted volumes: %d", count)
        return count

    async def _remove(self, oids: Sequence[int], epoch: int) -> int:
        """Removes them in one batch, and returns how many are gone."""
        removals, results = self._references.gateway().changes.references.removals, list[int]()

        def unneeded(oid: int) -> bool:
            return self._state.epoch == epoch and self._references.deleted(vid_of(oid))

        def start(done: Done) -> None:
            ended = collect(len(oids), done)

            def removed(result: int) -> None:
                results.append(result)
                ended(result)

            for oid in oids:
                removals.submit(oid, removed, partial(unneeded, oid))

        await result_of(self._batcher, start)
        return results.count(0)

    async def _wiped(self, vid: int) -> bool:
        """Whether every replica of the inode is a tombstone. A single one that a crash has damaged looks the same."""
        copies = await self._copies(inode_oid(vid), 0, FIELDS_BYTES)
        return bool(copies) and all(InodeHeader.unpack(copy).is_deleted for copy in copies)

    async def _leave_named(self, candidates: dict[int, set[int]]) -> None:
        """Drops the candidates that an existing volume references, or may reference."""
        heirs: dict[int, list[int]] = {}
        of: dict[int, list[int]] = {}  # for each existing volume, its deleted ancestors
        for vid in candidates:
            await checkpoint()  # there may be many, of large families
            heirs[vid] = list(self._state.vdis.living(vid))
            for heir in heirs[vid]:
                of.setdefault(heir, []).append(vid)
        for heir, vids in sorted(of.items()):
            try:
                maps = await self._maps(heir, max(_index(oid) for vid in vids for oid in candidates[vid] or (0,)))
            except SheepdogError as error:
                logger.info("keeping the orphaned objects of the ancestors of vid=%x for now: %s", heir, error)
                for vid in vids:
                    candidates[vid] = set()
                continue
            for map_ in maps:
                for vid in vids:
                    candidates[vid] -= {
                        oid
                        for oid in candidates[vid]
                        if (is_data(oid) or is_ledger(oid))
                        and index_of(oid) < len(map_)
                        and map_[index_of(oid)] == owner_of(oid)
                    }
        for vid in sorted(candidates):
            await checkpoint()
            if list(self._state.vdis.living(vid)) != heirs[vid]:
                del candidates[vid]  # some map was not read, so the next sweep retries

    async def _maps(self, vid: int, index_max: int) -> list[memoryview]:
        """All replicas of the block map, each with at least the entries up to ``index_max``.

        :raises ObjectNotFound: the inode should exist, but has no replica.
        """
        length = MAP_ENTRY_BYTES * min(index_max + 1, MAP_ENTRIES)
        copies = await self._copies(inode_oid(vid), MAP_OFFSET, length)
        if not copies:
            raise ObjectNotFound(f"vid={vid:x} has no inode")
        return [memoryview(bytes(copy).ljust(length, b"\0")).cast("I") for copy in copies]

    async def _copies(self, oid: int, offset: int, length: int) -> list[Buffer]:
        """This range of each live replica.

        :raises SheepdogError: a replica node does not return it.
        """
        found: list[Buffer] = []
        for node in self._placer.placement(oid).replica_nodes:
            if node == self._state.me.id:
                with suppress(ObjectNotFound):
                    view, read = memoryview(bytearray(length)), self._shards.store.read_into
                    await self._executor.run(partial(read, ShardKey(oid), view, offset_bytes=offset))
                    found.append(view)
                continue
            response = await self._finder.request(node, ShardRead(oid, offset, length))
            if not response.result:
                found.append(response.body)
            elif response.result != Result.NO_OBJ:
                raise RequestError(
                    f"node={node.text} did not return its replica of oid={oid:016x}", result=response.result
                )
        return found


def _index(oid: int) -> int:
    """The index of the map entry that would reference the object, or 0 for a kind that no map references."""
    return index_of(oid) if is_data(oid) or is_ledger(oid) else 0
