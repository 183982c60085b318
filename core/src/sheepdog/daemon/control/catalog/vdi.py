"""Volumes: creation, snapshot, clone, rollback, deletion and lookup.

Each change runs under the cluster-wide lock (``ClusterLock``), and its last broadcast carries the result to
all members. The client is answered after a barrier, so an acknowledged change is visible through every gateway.

Making a child of a volume changes several objects, in a sequence that survives a crash after any step (``vdi_child``).
All members track unfinished children (``pending_children``), and a mark in the child's inode covers a crash of all
members. The next operation under the lock resolves these first.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Protocol

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.catalog.deletions import Deletions, to_delete
from sheepdog.daemon.control.catalog.lookups import Lookups
from sheepdog.daemon.control.catalog.map_leases import MapLeases
from sheepdog.daemon.control.catalog.pending_children import CREATED, PREPARE, PendingChildren
from sheepdog.daemon.control.catalog.vdi_child import ChildMaker
from sheepdog.daemon.control.catalog.vdi_reclaim import Reclaimer
from sheepdog.daemon.control.catalog.vdi_steps import ALTERED, CHANGED, SWITCH, VdiSteps
from sheepdog.daemon.control.catalog.volume_users import Users
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.absentees import Absentees
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.local_volumes import state_of
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.sequencer import ClusterLock, Sequencer
from sheepdog.daemon.control.jobs.runner import Runner
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.data.requests.client import ASKED_FROM, ASKED_OVER
from sheepdog.daemon.interfaces import Backend, Objects, PeerCaller, Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import (
    InvalidParameters,
    ObjectNotFound,
    ReadOnlyObject,
    RequestError,
    SheepdogError,
    VdiExists,
    VdiNotFound,
)
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import index_of, inode_oid, is_data, vid_of
from sheepdog.model.inode import (
    MAP_ENTRIES,
    MAP_ENTRY_BYTES,
    NAME_BYTES,
    NR_COPIES_OFFSET,
    TAG_OFFSET,
    VDI_SIZE_OFFSET,
    InodeHeader,
    map_offset,
    name_field,
)
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.vdi_lookup import LookupOutcome, LookupResult
from sheepdog.wire.header import Request, Response
from sheepdog.wire.payloads import VdiRequest, VdiResponse, unpack_names, unpack_new_vdi_name
from sheepdog.wire.results import Result


class PendingTags(Protocol):
    """The tags that classic clients have set for the snapshots that they are about to request."""

    def take(self, vid: int, connection: int = 0) -> bytes | None:
        """Removes and returns the newest tag for that volume, preferably one that was set over that connection."""


class Vdis(Lookups):
    """All operations on volumes but locks and attributes."""

    def __init__(
        self,
        state: SheepState,
        membership: Membership,
        sequencer: Sequencer,
        barrier: Barrier,
        objects: Objects,
        backend: Backend,
        peers: PeerCaller,
        clock: Clock,
        spawn: Spawn,
        bind: Callable[[int], Awaitable[object]],
        with_unit: Callable[[CopyPolicy], CopyPolicy],
        use_class: Callable[[str, int], Awaitable[None]],
        settings: Settings,
        jobs: Runner,
        tags: PendingTags,
        absentees: Absentees,
    ) -> None:
        """
        :param bind: records the plugin of a policy byte on every member, or raises.
        :param with_unit: adds the stripe unit that new volumes get.
        :param use_class: prepares a disk class for a volume that needs so many zones, or raises.
        """
        self.children = ChildMaker(state, objects, clock)
        half_done = PendingChildren(
            state, membership, sequencer, barrier, objects, self.children, absentees, spawn, self._retire
        )
        super().__init__(state, sequencer, objects, settings, half_done, absentees)
        self.jobs = jobs
        self.barrier = barrier
        self.membership = membership
        self._bind = bind
        self._with_unit = with_unit
        self._use_class = use_class
        self.map_leases = MapLeases(state, sequencer, membership)
        self._reclaimer = Reclaimer(objects, state.anchor_record)
        self.deletions = Deletions(state, membership, sequencer, barrier, objects, self._reclaimer, half_done, jobs)
        self.steps: VdiSteps = VdiSteps(self, membership, backend, self.map_leases, self.deletions)
        self.tags = tags
        self.users = Users(state, membership, settings, peers, lambda vid: self.steps.opened.users(vid))

    # ---- lookup

    def reply(self, vid: int, header: InodeHeader, attr_id: int = 0) -> Response:
        """The reply that names a volume."""
        known = self.state.vdis.scheme_of(vid)
        copies, shift = (known[0], known[2]) if known else (header.nr_copies, header.block_size_shift)
        return Response(variant=VdiResponse(vid, attr_id, copies, shift).pack())

    async def get_vdi_info(self, request: Request) -> Response:
        name, tag = unpack_names(request.body)
        vid, header = await self.find(name, tag, _variant(request).snapid)
        return self.reply(vid, header)

    # ---- creation

    async def new_vdi(self, request: Request) -> Response:
        """NEW_VDI: create, snapshot, clone or rollback."""
        header, snapshot = await self.make(unpack_new_vdi_name(request.body), _variant(request))
        return self.reply(header.vdi_id, header, snapshot)

    async def make(
        self,
        name: bytes,
        wanted: VdiRequest,
        tag: bytes | None = None,
        *,
        prepare: Callable[[ClusterLock], Awaitable[None]] | None = None,
        disk_class: str | None = None,
    ) -> tuple[InodeHeader, int]:
        """Creates the requested volume.

        Returns its header, and the vid of the snapshot that was taken for it if the client cannot know that vid.

        :param tag: of the snapshot, if not the one that a client has set.
        :param prepare: runs first under the lock, and may refuse by raising.
        :param disk_class: of a new volume or a clone. A clone inherits by default.
        """
        snapshot = 0
        async with self.sequencer.exclusive() as lock:
            if prepare is not None:
                await prepare(lock)
            if disk_class:
                await self._use_class(disk_class, wanted.copies or self.state.copies)
            result = await self.lookup(lock, name)
            if result.outcome is LookupOutcome.FULL or not result.free:
                raise RequestError("every vdi number is in use", result=Result.FULL_VDI)
            if wanted.snapid:
                working, now = result.found()
                tag = self.tags.take(wanted.base_vdi_id, ASKED_OVER.get()) if tag is None else tag
                if wanted.base_vdi_id != working and tag is not None:
                    # The client set the tag while its base was the working volume, so it means the working volume. That
                    # includes what was written since another client's snapshot.
                    wanted = replace(wanted, base_vdi_id=working, copies=now.nr_copies, copy_policy=now.copy_policy)
                    snapshot = working
                if wanted.base_vdi_id == working:
                    # It may have grown since the client read its inode.
                    wanted = replace(wanted, vdi_size=max(wanted.vdi_size, now.vdi_size))
                    if tag is not None:
                        await self.set_tag(lock, now, tag)
                else:
                    self.tags.take(working)  # the tag is already in the inode that becomes a snapshot
                header = await self._new_child(lock, wanted, name, result, working)
            elif result.outcome is LookupOutcome.FOUND:
                raise VdiExists(
                    f"a vdi of that name exists as vid={result.vid:x}"
                    + (", though no node that stores it is present" if result.unreadable else "")
                )
            elif wanted.base_vdi_id:
                disk_class = self.children.clone_class(wanted.base_vdi_id, name, disk_class)
                header = await self._new_child(lock, wanted, name, result, 0, disk_class=disk_class)
            else:
                if result.vid and self.state.flags & ClusterFlag.RECYCLE_VID:
                    raise VdiExists("snapshots of that name exist")
                header = await self._new_volume(lock, wanted, name, result, disk_class or "")
        await self.barrier.wait()
        return header, snapshot

    async def grow(self, lock: ClusterLock, vid: int, working: InodeHeader, size: int) -> None:
        """Grows the volume to at least that size, and tells its open devices."""
        if size > working.vdi_size:
            await self.objects.write(inode_oid(vid), VDI_SIZE_OFFSET, size.to_bytes(8, "little"))
            await lock.finish(CHANGED, vid=vid)

    async def set_tag(self, lock: ClusterLock, working: InodeHeader, tag: bytes) -> None:
        """Writes the tag that the volume will have as a snapshot, over any that another client has set meanwhile.

        :raises VdiExists: another snapshot of the volume has it.
        """
        taken = bool(tag) and (await self.lookup(lock, working.name, tag)).outcome is LookupOutcome.FOUND
        if working.tag != (b"" if taken else tag):
            field = name_field(b"" if taken else tag, "tag")
            await self.objects.write(inode_oid(working.vdi_id), TAG_OFFSET, field)
        if taken:
            raise VdiExists("a snapshot of the volume has that tag")

    async def _new_volume(
        self, lock: ClusterLock, wanted: VdiRequest, name: bytes, result: LookupResult, disk_class: str
    ) -> InodeHeader:
        self.refuse_renaming(name)
        header = self.children.new_header(wanted, name, result, None)
        await self._bind(header.copy_policy)
        state = replace(state_of(header.vdi_id, header, 0, disk_class), unit_shift=self._new_unit(header))
        await self.children.create_volume(header, state)
        await lock.finish(CREATED, vid=header.vdi_id, retired=0, state=messages.pack_state(state))
        return header

    def _new_unit(self, header: InodeHeader) -> int:
        return self._with_unit(CopyPolicy(header.nr_copies, header.copy_policy)).unit_shift

    def _retire(self, vid: int) -> None:
        self.steps.retire(vid)

    async def _new_child(
        self,
        lock: ClusterLock,
        wanted: VdiRequest,
        name: bytes,
        result: LookupResult,
        working: int,
        *,
        last: bool = True,
        disk_class: str | None = None,
        unit_shift: int | None = None,
    ) -> InodeHeader:
        """A child of the base volume.

        :param working: the volume that becomes a snapshot, 0 when there is none.
        :param last: the lock is released with it.
        :param unit_shift: of its stripe unit, if it is not to inherit that.
        """
        if not working:
            self.refuse_renaming(name)
        base = wanted.base_vdi_id
        base_header = await self.children.base_header(base)
        if base_header.is_deleted or base in self.state.vdis.deleted:
            raise VdiNotFound(f"the base vid={base:x} is deleted")
        if base != working and not base_header.is_snapshot:
            raise RequestError(f"the base vid={base:x} is not a snapshot", result=Result.INVALID_PARMS)
        header = self.children.new_header(wanted, name, result, base_header)
        await self.half_done.complete_children(lock, base)
        await self._bind(header.copy_policy)
        vid = header.vdi_id
        child = self.children.state_of(header, disk_class, self._new_unit(header))
        state = messages.pack_state(child if unit_shift is None else replace(child, unit_shift=unit_shift))
        await lock.change(PREPARE, vid=vid, base=base, retired=working, state=state)
        try:
            # From here on no gateway starts a write to the new snapshot's data, and those under way are over.
            await self.barrier.confirm(drain_vid=working)
            pending = await self.children.create_pending(header, base, working)
        except SheepdogError:
            # Nothing refers to the child yet, and its base is as it was.
            await self.half_done.undo(lock, vid, working)
            raise
        # A failure from here on leaves it unfinished. The next operation under the lock completes it.
        await self.children.complete(vid, pending)
        done = lock.finish if last else lock.change
        await done(CREATED, vid=vid, base=base, retired=working, state=state)
        return header

    async def roll_back(self, lock: ClusterLock, name: bytes, snapshot: InodeHeader) -> tuple[InodeHeader, int]:
        """Creates a new working volume of that name on top of the snapshot.

        Returns its header, and the vid of the former working volume, or 0 if there was none. That one is now a snapshot
        without a tag, which the caller must delete. So after an interruption at any point, the name has one working
        volume, and nothing is lost.
        """
        result = await self.lookup(lock, name)
        working = result.vid if result.outcome is LookupOutcome.FOUND else 0
        if working:
            # The snapshot ids continue as if the former working volume had never existed.
            result = await self.lookup(lock, name, without=working)
            # A client may have left a tag there, for a snapshot that never came about.
            await self.objects.write(inode_oid(working), TAG_OFFSET, bytes(NAME_BYTES))
        return await self.continue_from(lock, snapshot, result, working), working

    async def continue_from(
        self,
        lock: ClusterLock,
        base: InodeHeader,
        result: LookupResult,
        working: int = 0,
        *,
        unit_shift: int | None = None,
    ) -> InodeHeader:
        """Makes a working volume like ``base``, on top of it and with its name.

        :param result: of the lookup of that name.
        :param working: the volume that has the name now, and becomes a snapshot.
        :param unit_shift: of its stripe unit, if it is not to inherit that.
        """
        if result.outcome is LookupOutcome.FULL or not result.free:
            raise RequestError("every vdi number is in use", result=Result.FULL_VDI)
        return await self._new_child(
            lock, child_of(base), base.name, result, working, last=False, unit_shift=unit_shift
        )

    async def alter_copies(self, vid: int, copies: int, shift: int) -> None:
        """Changes the number of copies, in the inode and for placement and recovery.

        :raises ReadOnlyObject: the volume is a snapshot.
        """
        async with self.sequencer.exclusive() as lock:
            try:
                header = await self.header(vid)
            except ObjectNotFound:
                header = InodeHeader(vdi_id=vid)
            if header.is_snapshot:
                raise ReadOnlyObject(f"vid={vid:x} has become a snapshot")
            if header.name and header.nr_copies != copies:
                await self.objects.write(inode_oid(vid), NR_COPIES_OFFSET, bytes([copies]))
            state, known = self.state, self.state.vdis.get(vid)
            # Without a new epoch, a write can miss a replica that a faster node has just fetched.
            while state.thin and known and known.copies != copies:
                epoch = state.epoch
                try:
                    await lock.change(SWITCH, token="", epoch=epoch, copies=copies, policy=0, vids=[vid])
                except RequestError:
                    if state.epoch == epoch:
                        raise
                else:
                    await lock.finish(CHANGED, vid=vid)
                    break
            else:
                await lock.finish(ALTERED, vid=vid, copies=copies, shift=shift)
        if known and copies < known.copies:
            await self.barrier.wait()  # every member has noted the lower count, before another one can hide it

    # ---- deletion

    async def del_vdi(self, request: Request) -> Response:
        """DEL_VDI. What the client left in the map is freed, too, before the answer."""
        name, tag = unpack_names(request.body)
        async with self.sequencer.exclusive() as lock:
            result = await self.lookup(lock, name, tag, _variant(request).snapid)
            vid = to_delete(result)
            await self.users.refuse(vid, locks=False)
            await self.deletions.begin(lock, result)
        await self.deletions.finished(vid, or_postponed=True)
        return Response(variant=VdiResponse(vid).pack())

    async def discard_obj(self, request: Request) -> Response:
        """DISCARD_OBJ: frees one data object of a volume. It also succeeds if the object was not allocated."""
        oid = request.oid
        vid, index = vid_of(oid), index_of(oid)
        if not is_data(oid):
            raise InvalidParameters(f"oid={oid:016x} is not a data object")
        if self.state.vdis.readonly(vid):
            # A client that has not heard of the snapshot yet looks the name up again upon this, as after a write.
            raise ReadOnlyObject(f"vid={vid:x} is a snapshot")
        if (await self.header(vid)).is_hypervolume:
            await self._reclaimer.discard_from_tree(vid, index, ASKED_FROM.get())
            return Response()
        if index >= MAP_ENTRIES:
            raise InvalidParameters(f"oid={oid:016x} lies beyond the block map")
        owner = await self.objects.read(inode_oid(vid), map_offset(index), MAP_ENTRY_BYTES)
        if self.state.vdis.readonly(vid):
            raise ReadOnlyObject(f"vid={vid:x} has become a snapshot")
        if any(owner):
            await self.objects.write(inode_oid(vid), map_offset(index), bytes(MAP_ENTRY_BYTES), host=ASKED_FROM.get())
        return Response()


def child_of(base: InodeHeader) -> VdiRequest:
    """The request for a volume like ``base``, on top of it."""
    return VdiRequest(
        vdi_size=base.vdi_size,
        base_vdi_id=base.vdi_id,
        copies=base.nr_copies,
        copy_policy=base.copy_policy,
        store_policy=base.store_policy,
        block_size_shift=base.block_size_shift,
    )


def _variant(request: Request) -> VdiRequest:
    return VdiRequest.unpack(request.variant or b"")
