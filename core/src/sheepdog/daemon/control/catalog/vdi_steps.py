"""Applies the broadcasts about volumes on every member, in the cluster's order."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from typing import Any

from sheepdog.daemon.control.catalog.deletions import DELETING, Deletions
from sheepdog.daemon.control.catalog.interface import VolumeListener
from sheepdog.daemon.control.catalog.lookups import Lookups
from sheepdog.daemon.control.catalog.map_leases import MapLeases
from sheepdog.daemon.control.catalog.pending_children import CREATED, DELETED, PREPARE, UNDONE, number_lists
from sheepdog.daemon.control.catalog.vdi_reclaim import forget_locally
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.interfaces import Backend
from sheepdog.errors import ProtocolError, RequestError
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.node import NodeId
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

ADDED = "vdi.added"  # NOTIFY_VDI_ADD
ALTERED = "vdi.altered"
SWITCH = "vdi.switched"  # as ALTERED, with a new epoch (``management.scheme_switch``)
CHANGED = "vdi.changed"  # the header of a volume: each sheep that caches it reads it again


class VdiSteps:
    """Updates the volume table, and tells the open volumes of this node about each change."""

    def __init__(
        self, lookups: Lookups, membership: Membership, backend: Backend, map_leases: MapLeases, deletions: Deletions
    ) -> None:
        self._state = lookups.state
        self._sequencer = sequencer = lookups.sequencer
        self._settings = settings = lookups.settings
        self._half_done = lookups.half_done
        self._names = lookups.snapshot_names
        self._backend = backend
        self._map_leases = map_leases
        self._deletions = deletions
        self.opened = VolumeListener()  # those of this sheep's front ends
        self.moved_locks: dict[int, int] = {}  # a snapshot whose lock went to the working volume -> that volume
        membership.extra("moved_locks", self._export_moved, self._restore_moved)
        sequencer.register(PREPARE, self._apply_prepare)
        sequencer.register(CREATED, self._apply_created)
        sequencer.register(UNDONE, self._apply_undone)
        sequencer.register(DELETING, self._apply_deleting)
        sequencer.register(DELETED, self._apply_deleted)
        sequencer.register(ADDED, self._apply_added)
        sequencer.register(ALTERED, self._apply_altered)
        sequencer.register(CHANGED, self._apply_changed)
        settings.record_after(CREATED, UNDONE, DELETING, DELETED, ADDED, ALTERED)

    def _announced(self, volume: VdiState) -> None:
        """Recovery may have met the volume's first objects on faster nodes, and fetched some that belong elsewhere."""
        vdis = self._state.vdis
        vdis.put(volume)
        if volume.vid in vdis.guessed:
            vdis.guessed.remove(volume.vid)
            self._backend.recovery.copies_changed(volume.vid, self._state.copies, volume.copies)

    async def _apply_prepare(self, fields: Fields, sender: NodeId) -> None:
        vid, base, retired = _vid(fields, "vid"), _vid(fields, "base"), messages.integer(fields, "retired")
        vdis = self._state.vdis
        self._names.forget(vid)
        self._announced(messages.unpack_state(fields.get("state")))
        vdis.make(vid)
        if retired:
            self.retire(retired)
        group = number_lists([fields.get("group", [])])[0]
        self._half_done.prepared(vid, base, retired, group)

    async def _apply_created(self, fields: Fields, sender: NodeId) -> None:
        vid, retired = _vid(fields, "vid"), messages.integer(fields, "retired")
        vdis = self._state.vdis
        self._names.forget(vid)
        if "state" in fields:
            made = messages.unpack_state(fields["state"])
            self._announced(made)
            self._settings.volume_made(made.name)
        vdis.deleted.discard(vid)
        vdis.make(vid)
        if retired:
            self.retire(retired)
            # What is made on top of an older snapshot has other content: open devices do not follow it.
            if messages.integer(fields, "base", retired) == retired:
                self._move_lock(retired, vid)
                self.opened.continued(retired, vid)
                self._map_leases.retired(retired, vid)
            else:
                self._map_leases.deleted(retired)
                self.opened.deleted(retired)
        self._half_done.ended(vid)

    async def _apply_undone(self, fields: Fields, sender: NodeId) -> None:
        vid, retired = _vid(fields, "vid"), messages.integer(fields, "retired")
        if not self._half_done.ended(vid):
            return
        self._state.vdis.forget(vid)
        self._names.forget(vid)
        self._names.forget(retired)
        known = self._state.vdis.get(retired)
        if known is not None:
            self._state.vdis.put(replace(known, snapshot=False))

    async def _apply_deleting(self, fields: Fields, sender: NodeId) -> None:
        vid = _vid(fields, "vid")
        self._gone(vid, messages.octets(fields, "free"))
        self._deletions.began(vid, fields, sender)

    def _gone(self, vid: int, name: bytes) -> None:
        """Marks the volume as deleted, and closes it for the clients that have it open or locked.

        :param name: the name that no volume has any more, or empty.
        """
        self._state.vdis.mark_deleted(vid)
        self.close(vid, name, was_snapshot=self._state.vdis.readonly(vid))

    def close(self, vid: int, name: bytes, *, was_snapshot: bool = False) -> None:
        """Ends the opens, locks and leases of a volume, and removes the settings of ``name`` unless that is empty."""
        if name:
            self._settings.volume_gone(name)
        vdis = self._state.vdis
        self._names.forget(vid)
        self._map_leases.deleted(vid)
        self.opened.deleted(vid, was_snapshot=was_snapshot)
        known = vdis.get(vid)
        if known is not None:
            vdis.put(known.unlocked())
        vdis.abandoned.pop(vid, None)
        self.moved_locks.pop(vid, None)

    async def _apply_deleted(self, fields: Fields, sender: NodeId) -> None:
        vid = _vid(fields, "vid")
        vdis = self._state.vdis
        self._gone(vid, messages.octets(fields, "free"))
        self._deletions.ended(vid)
        self._backend.recovery.volume_deleted()
        if self._state.flags & ClusterFlag.RECYCLE_VID:
            dead = vdis.dead_families()
            if dead and self._backend.store is not None:
                await self._backend.use(partial(forget_locally, vids=frozenset(dead)))
            for member in dead:
                vdis.forget(member)
                self._names.forget(member)

    async def _apply_added(self, fields: Fields, sender: NodeId) -> None:
        old = messages.integer(fields, "old")
        state = messages.unpack_state(fields.get("state"))
        if state.vid in self._state.vdis.spent:  # the nodes would remove its objects
            raise RequestError(f"vid={state.vid:x} was deleted, and cannot be used again", result=Result.VDI_EXIST)
        if old and old != state.vid:
            self.retire(old)
        self._names.forget(state.vid)
        self._announced(state)
        if messages.integer(fields, "used"):
            self._state.vdis.use(state.vid)

    async def _apply_altered(self, fields: Fields, sender: NodeId) -> None:
        vid = _vid(fields, "vid")
        known = self._state.vdis.get(vid) or VdiState(vid=vid)
        copies = messages.integer(fields, "copies")
        shift = messages.integer(fields, "shift") or known.block_size_shift
        self._state.vdis.put(replace(known, copies=copies, copy_policy=0, unit_shift=0, block_size_shift=shift))
        self._backend.recovery.copies_changed(vid, before := known.copies or self._state.copies, copies)
        self.opened.changed(vid)
        if copies < before:
            await self._backend.recovery.note_lowered({vid: copies})

    async def _apply_changed(self, fields: Fields, sender: NodeId) -> None:
        self._names.forget(_vid(fields, "vid"))
        self.opened.changed(_vid(fields, "vid"))

    def retire(self, vid: int) -> None:
        state = self._state
        known = state.vdis.get(vid) or VdiState(
            vid=vid, copies=state.copies, copy_policy=state.copy_policy, block_size_shift=state.block_size_shift
        )
        state.vdis.put(replace(known, snapshot=True))
        self.opened.retiring(vid)

    def _move_lock(self, source: int, target: int) -> None:
        """Moves a normal lock to the new working volume, with which its client continues.

        Shared locks stay: their users lock the new volume themselves when they learn of the snapshot.
        """
        if self._state.vdis.move_lock(source, target):
            self.moved_locks[source] = target

    # ---- state transfer

    def _export_moved(self) -> list[list[int]]:
        return [list(pair) for pair in sorted(self.moved_locks.items())]

    def _restore_moved(self, value: Any) -> None:
        self._names.clear()  # much may have changed in our absence
        self.moved_locks = {entry[0]: entry[1] for entry in number_lists(value, 2)}

    def reset(self) -> None:
        """The cluster was formatted."""
        self._half_done.reset()
        self._names.clear()
        self.moved_locks = {}
        self._deletions.reset()
        self._map_leases.reset()
        self.opened.formatted()


def _vid(fields: Fields, key: str) -> int:
    vid = messages.integer(fields, key)
    if not 0 < vid < 1 << 24:
        raise ProtocolError(f"field {key!r} is not a vid: {vid:x}")
    return vid
