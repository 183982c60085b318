"""Finds out which objects a volume still uses, so that recovery does not revive old versions of released objects."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from sheepdog.contracts.store import Buffer
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.repair.recovery.decide.answers import LIVE
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.state import SheepState
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import index_of, inode_oid, is_attribute, is_data, is_inode, is_ledger, vid_of
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.model.overlays import owner_of
from sheepdog.wire.results import Result

STORE_POLICY_OFFSET = 553  # in the inode; not 0 for a hypervolume


@dataclass(eq=False, repr=False)
class ReferenceChecker:
    """Answers from the volume table and from inodes."""

    _shared: SharedState
    _state: SheepState
    _batcher: Batcher
    gateway: Callable[[], Gateway]

    def deleted(self, vid: int) -> bool:
        """Whether the volume is known to be deleted."""
        state = self._state.vdis.get(vid)
        return vid in self._state.vdis.spent if state is None else state.deleted

    def _is_spent(self, oid: int) -> bool:
        """Whether it is an object of a spent vid. The number in the id of an attribute is not a vid."""
        return not is_attribute(oid) and vid_of(oid) in self._state.vdis.spent

    def heirless(self, oid: int) -> bool:
        """Whether it is a data object or ledger of a deleted volume without existing descendants. Reads nothing.

        A node that was absent during the deletion still has such objects, which must not be recovered. Neither
        must any object of a spent vid.
        """
        if self._is_spent(oid):
            return True
        if not (is_data(oid) or is_ledger(oid)):
            return False
        vid = vid_of(oid)
        return self.deleted(vid) and not self._state.vdis.may_live_on(vid)

    async def again(self, oid: int, version: int) -> bool:
        """Whether a found version may be live again: the object was not removed since, and a volume may use it.

        :param version: the epoch of that version, or ``LIVE`` for a live shard.
        """
        if self._shared.removed_in(oid) >= min(version, self._state.epoch):
            return False
        return version == LIVE or self.may_be_new(oid, version) or await self.referenced(oid)

    def may_be_new(self, oid: int, version: int) -> bool:
        """Whether the object may be so new that the block map does not reference it yet.

        An object is created before its map entry. The map is not needed to rule out a removal, because nodes record the
        removals since the last clean epoch, and the search has asked for them.
        """
        volume = self._state.vdis.get(vid_of(oid))
        writable = volume is not None and not volume.snapshot and not volume.deleted
        return writable and version >= self._shared.progress.clean_epoch

    async def in_use(self, oid: int) -> bool:
        """Whether the object was not removed in this epoch, and some volume uses it."""
        return not self._shared.removed_here(oid) and await self.referenced(oid)

    async def referenced(self, oid: int) -> bool:
        """Whether any live volume uses this object; True when that cannot be ruled out."""
        vid = vid_of(oid)
        if self._state.vdis.get(vid) is None:
            # If the cluster reuses vids, an unknown volume was reclaimed.
            return not (self._state.flags & ClusterFlag.RECYCLE_VID or self._is_spent(oid))
        if is_inode(oid):
            return True  # a tombstone keeps its vid in use
        if is_attribute(oid) and self.deleted(vid):  # its vid is the hash of a name, which may still be in use
            return any(vdi_hash(name) == vid for name in self._state.vdis.names())
        if not is_data(oid):
            return not self.deleted(vid) or (is_ledger(oid) and self._state.vdis.may_live_on(vid))
        past: set[int] = set()
        for heir in self._state.vdis.living(vid, past):
            try:
                if await self._names(heir, oid, past):
                    return True
            except SheepdogError:
                return True
        return False

    async def named(self, oid: int) -> bool:
        """Whether the object certainly should exist: it is the inode of an existing volume, or in the map of one.

        :raises RequestError: a map cannot be read now.
        """
        known = self._state.vdis.get(vid_of(oid))
        if known is None or self._shared.removed_in(oid):
            return False
        if is_inode(oid):
            return not known.deleted
        if not is_data(oid):
            return False
        past: set[int] = set()
        for heir in self._state.vdis.living(known.vid, past):
            try:
                if await self._names(heir, oid, past, hyper=False):
                    return True
            except RequestError as error:
                if error.result == Result.NO_OBJ and heir in self._state.vdis.half_done:
                    continue  # it is being created from another descendant, and will have the same references
                if error.result == Result.NO_OBJ:
                    # It is the inode that is missing. The caller must not conclude that this object was removed.
                    raise RequestError(str(error), result=Result.EIO) from error
                raise
        return False

    async def _names(self, volume: int, oid: int, past: set[int], *, hyper: bool = True) -> bool:
        """Whether the map of ``volume`` has this object. For a hypervolume it returns ``hyper`` without a search.

        :param past: gets a snapshot that has another object in its place, since its children began with that map.
            An empty entry says nothing about them. The original dog clears the map before it deletes the snapshot,
            and after an outage the table may take a deleted snapshot for a living one.
        """
        if any(await self._read(inode_oid(volume), STORE_POLICY_OFFSET, 1)):
            past.add(volume)  # its descendants are hypervolumes too
            return hyper
        entry = int.from_bytes(await self._read(inode_oid(volume), MAP_OFFSET + 4 * index_of(oid), 4), "little")
        if entry and volume in self._state.vdis.snapshots:
            past.add(volume)
        return entry == owner_of(oid)

    async def _read(self, oid: int, offset: int, length: int) -> Buffer:
        parts: list[Buffer] = []

        def start(done: Callable[[int], None]) -> None:
            def ended(result: int, data: Buffer) -> None:
                parts.append(data)
                done(result)

            self.gateway().submit_read(oid, offset, length, ended)

        if result := await result_of(self._batcher, start):
            raise RequestError(f"oid={oid:016x} cannot be read", result=result)
        return parts[0]
