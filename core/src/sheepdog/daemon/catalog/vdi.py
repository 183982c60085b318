"""Volumes: creation, snapshot, clone, rollback, deletion and lookup.

Every change runs under the cluster-wide lock (an exclusive ``Section``), and its last broadcast carries the result to
all members. The client is answered after a barrier, so an acknowledged change is visible through every gateway.

Making a child of a volume changes several objects, in an order that survives a crash after any step (``vdi_child``).
All members track unfinished children (``pending_children``), and a mark in the child's inode covers a crash of all of
them. The next operation under the lock resolves these first.

Lookups are optimistic: they run without the lock, and trust only a hit while no child is unfinished. Otherwise they
are repeated under the lock, so a lookup never falls between the two halves of a snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from sheepdog.contracts.services import Clock
from sheepdog.daemon.catalog.deletions import DELETED, DELETING, Deletions, to_delete
from sheepdog.daemon.catalog.interface import VolumeListener
from sheepdog.daemon.catalog.map_leases import MapLeases
from sheepdog.daemon.catalog.pending_children import CREATED, PREPARE, UNDONE, PendingChildren, number_lists
from sheepdog.daemon.catalog.pending_tags import SentTags
from sheepdog.daemon.catalog.snapshot_names import SnapshotNames
from sheepdog.daemon.catalog.succession import present_vid
from sheepdog.daemon.catalog.unavailable_volumes import find_volume
from sheepdog.daemon.catalog.vdi_child import ChildMaker, PendingChild, read_pending
from sheepdog.daemon.catalog.vdi_reclaim import Reclaimer, forget_locally
from sheepdog.daemon.catalog.volume_users import Users
from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.barrier import Barrier
from sheepdog.daemon.cluster.local_volumes import state_of
from sheepdog.daemon.cluster.membership import Membership
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.cluster.sections import Section, Sections
from sheepdog.daemon.interfaces import Backend, Objects, PeerCaller, Spawn
from sheepdog.daemon.jobs.runner import Runner
from sheepdog.daemon.metadata.settings import Settings
from sheepdog.daemon.requests.client import ASKED_FROM, ASKED_OVER
from sheepdog.daemon.state import SheepState
from sheepdog.errors import (
    InvalidParameters,
    ObjectNotFound,
    ProtocolError,
    ReadOnlyObject,
    RequestError,
    SheepdogError,
    VdiExists,
    VdiLocked,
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
    InodeHeader,
    map_offset,
    name_field,
)
from sheepdog.model.node import NodeId
from sheepdog.model.settings import DETAILS, INCOMPLETE
from sheepdog.model.vdi_lookup import LookupResult, Outcome
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.header import Request, Response
from sheepdog.wire.payloads import VdiRequest, VdiResponse, unpack_names, unpack_new_vdi_name
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

ADDED = "vdi.added"  # NOTIFY_VDI_ADD
ALTERED = "vdi.altered"
CHANGED = "vdi.changed"  # the header of a volume: each sheep that caches it reads it again


class HalfDone(Exception):
    """A lookup met the inode of a child that is not complete."""

    def __init__(self, vid: int, pending: PendingChild) -> None:
        super().__init__(vid)
        self.vid = vid
        self.pending = pending


class Vdis:
    """All operations on volumes but locks and attributes."""

    def __init__(
        self,
        state: SheepState,
        membership: Membership,
        sections: Sections,
        barrier: Barrier,
        objects: Objects,
        backend: Backend,
        peers: PeerCaller,
        clock: Clock,
        spawn: Spawn,
        bind: Callable[[int], Awaitable[object]],
        settings: Settings,
        jobs: Runner,
    ) -> None:
        """:param bind: ``await bind(policy)``: every member knows what that policy byte means; or it raises."""
        self.state = state
        self.settings = settings
        self.jobs = jobs
        self._bind = bind
        self.sections = sections
        self.barrier = barrier
        self.objects = objects
        self._settling = False
        self.moved_locks: dict[int, int] = {}  # a snapshot whose lock went to the working volume -> that volume
        self.membership = membership
        self.settlers: dict[str, Callable[[Section], Awaitable[None]]] = {}
        """The subject of settings that record an intent -> what finishes the operations that they name."""
        self.use_class: Callable[[str, int], Awaitable[None]] | None = None  # with the zones that are needed
        self._backend = backend
        self._spawn = spawn
        self.map_leases = MapLeases(state, sections, membership)
        self.opened = VolumeListener()  # those of this sheep's front ends
        self.snapshot_names = SnapshotNames()
        self.children = ChildMaker(state, objects, clock)
        self.half_done = PendingChildren(state, membership, sections, objects, self.children, spawn, self._retire)
        self._reclaimer = Reclaimer(objects, state.anchor_record)
        self.deletions = Deletions(state, membership, sections, barrier, objects, self._reclaimer, jobs)
        self.tags = SentTags(clock)
        self.users = Users(state, membership, settings, peers, lambda vid: self.opened.users(vid))
        membership.extra("moved_locks", self._export_moved, self._restore_moved)
        membership.known.tell = self._make_known
        for name, applier in (
            (PREPARE, self._apply_prepare),
            (CREATED, self._apply_created),
            (UNDONE, self._apply_undone),
            (DELETING, self._apply_deleting),
            (DELETED, self._apply_deleted),
            (ADDED, self._apply_added),
            (ALTERED, self._apply_altered),
            (CHANGED, self._apply_changed),
        ):
            sections.register(name, applier)
        settings.record_after(CREATED, UNDONE, DELETING, DELETED, ADDED, ALTERED)

    # ---- lookup

    async def header(self, vid: int) -> InodeHeader:
        """The header of a volume that is complete; one without a name for a deleted volume.

        :raises HalfDone: it is not complete.
        :raises SheepdogError: it cannot be read.
        """
        if vid in self.state.vdis.deleted:
            return InodeHeader(vdi_id=vid)
        header, pending = await read_pending(self.objects, vid)
        if pending is not None:
            raise HalfDone(vid, pending)
        return header

    async def stored_header(self, vid: int) -> InodeHeader:
        """The header as it is stored, which for a deleted volume still has its snapshot id and its parent."""
        return (await read_pending(self.objects, vid))[0]

    async def complete_header(self, vid: int) -> InodeHeader | None:
        """As ``header``; ``None`` while the volume is not complete."""
        try:
            return await self.header(vid)
        except HalfDone:
            return None

    async def _lookup(self, name: bytes, tag: bytes, snap_id: int, without: int = 0) -> LookupResult:
        names = self.snapshot_names

        async def read(vid: int) -> InodeHeader:
            if vid == without:
                return InodeHeader(vdi_id=vid)
            changes = names.changes
            header = await self.header(vid)
            names.learn(self.state.vdis, vid, header, changes)
            return header

        while True:
            result = await find_volume(self.state, read, name, tag, snap_id, known=names.headers)
            known = names.headers.get(result.vid)
            if result.header is None or result.header is not known:
                return result
            try:
                header = await self.header(result.vid)
                if (header.name, header.tag, header.snap_id) == (known.name, known.tag, known.snap_id):
                    return replace(result, header=header)
            except SheepdogError as error:
                logger.debug("vid=%x was known, and cannot be read now: %s", result.vid, error)
            names.forget(result.vid)

    async def lookup(
        self, section: Section, name: bytes, tag: bytes = b"", snap_id: int = 0, *, without: int = 0
    ) -> LookupResult:
        """What the name means, under the cluster-wide lock. Unfinished children are resolved first.

        :param without: as if the volume of this number were deleted.
        """
        await self.half_done.settle(section)
        for subject, settle in self.settlers.items():
            if self.settings.of(subject) and not self._settling:
                self._settling = True
                try:
                    await settle(section)
                finally:
                    self._settling = False
        while True:
            try:
                return await self._lookup(name, tag, snap_id, without)
            except HalfDone as half:
                await self.half_done.complete(section, half.vid, half.pending)

    def _in_between(self) -> bool:
        """Names may mean what they will not mean in a moment."""
        return bool(self.half_done.known) or any(map(self.settings.of, self.settlers))

    async def find(self, name: bytes, tag: bytes, snap_id: int, *, incomplete: bool = False) -> tuple[int, InodeHeader]:
        """The volume or snapshot meant, by an optimistic lookup.

        :param incomplete: also one that is being filled.
        :raises VdiNotFound: no such name.
        :raises TagNotFound: no such snapshot.
        :raises VdiLocked: what the volume has to contain is still on its way.
        :raises SheepdogError: an inode cannot be read.
        """
        if not incomplete:
            self.refuse_incomplete(name, tag, snap_id)
        if not self._in_between():
            try:
                result = await self._lookup(name, tag, snap_id)
                if result.outcome is Outcome.FOUND and not self._in_between():
                    return result.found()
            except (HalfDone, SheepdogError) as error:
                logger.debug("repeating the lookup of %r under the cluster-wide lock: %r", name, error)
        async with self.sections.exclusive() as section:
            return (await self.lookup(section, name, tag, snap_id)).found()

    def refuse_incomplete(self, name: bytes, tag: bytes, snap_id: int) -> None:
        """No client is shown a volume that is being filled. Its snapshots are complete.

        :raises VdiLocked: this is one; the message says why.
        """
        why = None if tag or snap_id else self.settings.text(INCOMPLETE, name)
        if why is not None:
            raise VdiLocked(f"volume {name.decode(errors='replace')} {why.partition(DETAILS)[0]}")

    def reply(self, vid: int, header: InodeHeader, attr_id: int = 0) -> Response:
        """The reply that names a volume."""
        known = self.state.vdis.scheme_of(vid)
        copies, shift = (known[0], known[2]) if known else (header.nr_copies, header.block_size_shift)
        return Response(variant=VdiResponse(vid, attr_id, copies, shift).pack())

    async def present(self, vid: int) -> int:
        """The vid that a working volume has now.

        :raises VdiNotFound: it was deleted.
        """

        async def read(number: int) -> InodeHeader:
            return (await read_pending(self.objects, number))[0]

        return await present_vid(vid, self.state.vdis, read, lambda name: self.find(name, b"", 0))

    async def get_vdi_info(self, request: Request) -> Response:
        """GET_VDI_INFO."""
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
        prepare: Callable[[Section], Awaitable[None]] | None = None,
        disk_class: str | None = None,
    ) -> tuple[InodeHeader, int]:
        """The volume that is wanted exists. Returns its header, and the number of the snapshot that was made on the way
        if the client cannot know it.

        :param tag: of the snapshot, if not the one that a client has set.
        :param prepare: runs first in the section, and may refuse by raising.
        :param disk_class: of a new volume or a clone. A clone inherits by default.
        """
        snapshot = 0
        async with self.sections.exclusive() as section:
            if prepare is not None:
                await prepare(section)
            if disk_class and self.use_class is not None:
                await self.use_class(disk_class, wanted.copies or self.state.copies)
            result = await self.lookup(section, name)
            if result.outcome is Outcome.FULL or not result.free:
                raise RequestError("every vdi number is in use", result=Result.FULL_VDI)
            if wanted.snapid:
                working, now = result.found()
                tag = self.tags.take(wanted.base_vdi_id, ASKED_OVER.get()) if tag is None else tag
                if wanted.base_vdi_id != working and tag is not None:
                    # The client set the tag when its base was the working volume, which it means: what was written
                    # since another client's snapshot belongs to the volume, too.
                    wanted = replace(wanted, base_vdi_id=working, copies=now.nr_copies, copy_policy=now.copy_policy)
                    snapshot = working
                if wanted.base_vdi_id == working:
                    # It may have grown since the client looked.
                    wanted = replace(wanted, vdi_size=max(wanted.vdi_size, now.vdi_size))
                    if tag is not None:
                        await self.set_tag(section, now, tag)
                else:
                    self.tags.take(working)  # it stands in the inode of what becomes a snapshot now
                header = await self._new_child(section, wanted, name, result, working)
            elif result.outcome is Outcome.FOUND:
                raise VdiExists(
                    f"a vdi of that name exists as vid={result.vid:x}"
                    + (", though no node that stores it is present" if result.unreadable else "")
                )
            elif wanted.base_vdi_id:
                disk_class = self.children.clone_class(wanted.base_vdi_id, name, disk_class)
                header = await self._new_child(section, wanted, name, result, 0, disk_class=disk_class)
            else:
                if result.vid and self.state.flags & ClusterFlag.RECYCLE_VID:
                    raise VdiExists("snapshots of that name exist")
                header = await self._new_volume(section, wanted, name, result, disk_class or "")
        await self.barrier.wait()
        return header, snapshot

    async def set_tag(self, section: Section, working: InodeHeader, tag: bytes) -> None:
        """The volume has the tag that it is to have as a snapshot, whatever others wrote there meanwhile.

        :raises VdiExists: another snapshot of the volume has it.
        """
        taken = bool(tag) and (await self.lookup(section, working.name, tag)).outcome is Outcome.FOUND
        if working.tag != (b"" if taken else tag):
            field = name_field(b"" if taken else tag, "tag")
            await self.objects.write(inode_oid(working.vdi_id), TAG_OFFSET, field)
        if taken:
            raise VdiExists("a snapshot of the volume has that tag")

    async def _new_volume(
        self, section: Section, wanted: VdiRequest, name: bytes, result: LookupResult, disk_class: str
    ) -> InodeHeader:
        header = self.children.new_header(wanted, name, result, None)
        await self._bind(header.copy_policy)
        await self.children.create_volume(header, disk_class)
        state = messages.pack_state(state_of(header.vdi_id, header, 0, disk_class))
        await section.finish(CREATED, vid=header.vdi_id, retired=0, state=state)
        return header

    async def _new_child(
        self,
        section: Section,
        wanted: VdiRequest,
        name: bytes,
        result: LookupResult,
        working: int,
        *,
        last: bool = True,
        disk_class: str | None = None,
    ) -> InodeHeader:
        """A child of the base volume.

        :param working: the volume that becomes a snapshot, 0 when there is none.
        :param last: the section ends with it.
        """
        base = wanted.base_vdi_id
        base_header = await self.children.base_header(base)
        if base_header.is_deleted or base in self.state.vdis.deleted:
            raise VdiNotFound(f"the base vid={base:x} is deleted")
        if base != working and not base_header.is_snapshot:
            raise RequestError(f"the base vid={base:x} is not a snapshot", result=Result.INVALID_PARMS)
        header = self.children.new_header(wanted, name, result, base_header)
        await self._bind(header.copy_policy)
        vid = header.vdi_id
        state = messages.pack_state(self.children.state_of(header, disk_class))
        await section.change(PREPARE, vid=vid, base=base, retired=working, state=state)
        try:
            # From here on no gateway starts a write to the new snapshot's data, and those under way are over.
            await self.barrier.wait(drain_vid=working)
            pending = await self.children.create_pending(header, base, working)
        except SheepdogError:
            # Nothing refers to the child yet, and its base is as it was.
            await self.half_done.undo(section, vid, working)
            raise
        # A failure from here on leaves it half done: the next section completes it.
        await self.children.complete(vid, pending)
        done = section.finish if last else section.change
        await done(CREATED, vid=vid, base=base, retired=working, state=state)
        return header

    async def roll_back(self, section: Section, name: bytes, snapshot: InodeHeader) -> tuple[InodeHeader, int]:
        """The name has a new working volume on top of that snapshot. Returns its header, and the number of the former
        working volume, 0 if there was none.

        The former one is a snapshot without a tag, and the caller's to delete. So whatever happens in between, the name
        has one working volume, and nothing is lost.
        """
        result = await self.lookup(section, name)
        working = result.vid if result.outcome is Outcome.FOUND else 0
        if working:
            # Numbers go on as if it had never been.
            result = await self.lookup(section, name, without=working)
            # A client may have left a tag there, for a snapshot that never came about.
            await self.objects.write(inode_oid(working), TAG_OFFSET, bytes(NAME_BYTES))
        return await self.continue_from(section, snapshot, result, working), working

    async def renew(self, section: Section, found: LookupResult) -> InodeHeader:
        """The working volume goes on under a new number, which fences every writer of the old one.

        The old one is a snapshot, and the caller's to delete.
        """
        vid, header = found.found()
        return await self.continue_from(section, header, found, vid)

    async def continue_from(
        self, section: Section, base: InodeHeader, result: LookupResult, working: int = 0
    ) -> InodeHeader:
        """Makes a working volume like ``base``, on top of it and with its name.

        :param result: of the lookup of that name.
        :param working: the volume that has the name now, and becomes a snapshot.
        """
        if result.outcome is Outcome.FULL or not result.free:
            raise RequestError("every vdi number is in use", result=Result.FULL_VDI)
        return await self._new_child(section, child_of(base), base.name, result, working, last=False)

    async def alter_copies(self, vid: int, copies: int, shift: int) -> None:
        """Placement and recovery use another number of copies from now on, and the inode says so.

        :raises ReadOnlyObject: the volume is a snapshot.
        """
        async with self.sections.exclusive() as section:
            try:
                header = await self.header(vid)
            except ObjectNotFound:
                header = InodeHeader(vdi_id=vid)
            if header.is_snapshot:
                raise ReadOnlyObject(f"vid={vid:x} has become a snapshot")
            if header.name and header.nr_copies != copies:
                await self.objects.write(inode_oid(vid), NR_COPIES_OFFSET, bytes([copies]))
            await section.finish(ALTERED, vid=vid, copies=copies, shift=shift)

    # ---- deletion

    async def del_vdi(self, request: Request) -> Response:
        """DEL_VDI. What the client left in the map is freed, too, before the answer."""
        name, tag = unpack_names(request.body)
        async with self.sections.exclusive() as section:
            result = await self.lookup(section, name, tag, _variant(request).snapid)
            vid = to_delete(result)
            await self.users.refuse(vid, locks=False)
            await self.deletions.begin(section, result)
        await self.deletions.finished(vid, or_postponed=True)
        return Response(variant=VdiResponse(vid).pack())

    async def discard_obj(self, request: Request) -> Response:
        """DISCARD_OBJ: one data object is given up by its volume. Also SUCCESS when it was not allocated."""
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

    # ---- steps on every member

    async def _apply_prepare(self, fields: Fields, sender: NodeId) -> None:
        vid, base, retired = _vid(fields, "vid"), _vid(fields, "base"), messages.integer(fields, "retired")
        vdis = self.state.vdis
        self.snapshot_names.forget(vid)
        vdis.put(messages.unpack_state(fields.get("state")))
        vdis.make(vid)
        if retired:
            self._retire(retired)
        group = number_lists([fields.get("group", [])])[0]
        self.half_done.prepared(vid, base, retired, group)

    async def _apply_created(self, fields: Fields, sender: NodeId) -> None:
        vid, retired = _vid(fields, "vid"), messages.integer(fields, "retired")
        vdis = self.state.vdis
        self.snapshot_names.forget(vid)
        if "state" in fields:
            made = messages.unpack_state(fields["state"])
            vdis.put(made)
            self.settings.volume_made(made.name)
        vdis.deleted.discard(vid)
        vdis.make(vid)
        if retired:
            self._retire(retired)
            # What is made on top of an older snapshot has other content: open devices do not follow it.
            if messages.integer(fields, "base", retired) == retired:
                self._move_lock(retired, vid)
                self.opened.continued(retired, vid)
                self.map_leases.retired(retired, vid)
            else:
                self.map_leases.deleted(retired)
                self.opened.deleted(retired)
        self.half_done.ended(vid)

    async def _apply_undone(self, fields: Fields, sender: NodeId) -> None:
        vid, retired = _vid(fields, "vid"), messages.integer(fields, "retired")
        if not self.half_done.ended(vid):
            return
        self.state.vdis.forget(vid)
        self.snapshot_names.forget(vid)
        self.snapshot_names.forget(retired)
        known = self.state.vdis.get(retired)
        if known is not None:
            self.state.vdis.put(replace(known, snapshot=False))

    async def _apply_deleting(self, fields: Fields, sender: NodeId) -> None:
        vid = _vid(fields, "vid")
        self._gone(vid, messages.octets(fields, "free"))
        self.deletions.began(vid, fields, sender)

    def _gone(self, vid: int, name: bytes) -> None:
        """The volume does not exist any more, also for clients that have it open or locked.

        :param name: that no volume has any more, if there is one.
        """
        self.state.vdis.mark_deleted(vid)
        self.close(vid, name)

    def close(self, vid: int, name: bytes) -> None:
        """Ends the opens, locks and leases of a volume, and removes the settings of ``name`` unless that is empty."""
        if name:
            self.settings.volume_gone(name)
        vdis = self.state.vdis
        self.snapshot_names.forget(vid)
        self.map_leases.deleted(vid)
        self.opened.deleted(vid)
        known = vdis.get(vid)
        if known is not None:
            vdis.put(known.unlocked())
        vdis.abandoned.pop(vid, None)
        self.moved_locks.pop(vid, None)

    async def _apply_deleted(self, fields: Fields, sender: NodeId) -> None:
        vid = _vid(fields, "vid")
        vdis = self.state.vdis
        self._gone(vid, messages.octets(fields, "free"))
        self.deletions.ended(vid)
        self._backend.recovery.volume_deleted()
        if self.state.flags & ClusterFlag.RECYCLE_VID:
            dead = vdis.dead_families()
            if dead and self._backend.store is not None:
                await self._backend.use(partial(forget_locally, vids=frozenset(dead)))
            for member in dead:
                vdis.forget(member)
                self.snapshot_names.forget(member)

    async def _apply_added(self, fields: Fields, sender: NodeId) -> None:
        old = messages.integer(fields, "old")
        state = messages.unpack_state(fields.get("state"))
        if old and old != state.vid:
            self._retire(old)
        self.snapshot_names.forget(state.vid)
        self.state.vdis.put(state)
        if messages.integer(fields, "used"):
            self.state.vdis.use(state.vid)

    async def _apply_altered(self, fields: Fields, sender: NodeId) -> None:
        vid = _vid(fields, "vid")
        known = self.state.vdis.get(vid) or VdiState(vid=vid)
        copies = messages.integer(fields, "copies")
        self.state.vdis.put(
            replace(
                known,
                copies=copies,
                copy_policy=0,
                block_size_shift=messages.integer(fields, "shift") or known.block_size_shift,
            )
        )
        self._backend.recovery.copies_changed(vid, known.copies or self.state.copies, copies)
        self.opened.changed(vid)

    async def _apply_changed(self, fields: Fields, sender: NodeId) -> None:
        self.snapshot_names.forget(_vid(fields, "vid"))
        self.opened.changed(_vid(fields, "vid"))

    def _retire(self, vid: int) -> None:
        known = self.state.vdis.get(vid)
        if known is None:
            known = VdiState(
                vid=vid,
                copies=self.state.copies,
                copy_policy=self.state.copy_policy,
                block_size_shift=self.state.block_size_shift,
            )
        self.state.vdis.put(replace(known, snapshot=True))
        self.opened.retiring(vid)

    def _move_lock(self, source: int, target: int) -> None:
        """A client that holds a normal lock goes on with the working volume, so its lock does too.

        Shared locks stay: their users lock the new volume themselves when they learn of the snapshot.
        """
        if self.state.vdis.move_lock(source, target):
            self.moved_locks[source] = target

    # ---- state transfer

    async def _make_known(self, states: Sequence[VdiState]) -> None:
        """The cluster knows these volumes, too. Only this sheep has heard of them, of all that are there."""
        if self.state.flags & ClusterFlag.RECYCLE_VID:
            return  # it may have given their numbers back in our absence
        for state in states:
            async with self.sections.exclusive() as section:
                if state.vid not in self.state.vdis.in_use:
                    logger.info("vid=%x is known to this sheep, but no longer to the cluster", state.vid)
                    await section.finish(ADDED, old=0, used=1, state=messages.pack_state(state))

    def _export_moved(self) -> list[list[int]]:
        return [list(pair) for pair in sorted(self.moved_locks.items())]

    def _restore_moved(self, value: Any) -> None:
        self.snapshot_names.clear()  # much may have changed in our absence
        self.moved_locks = {entry[0]: entry[1] for entry in number_lists(value, 2)}

    def reset(self) -> None:
        """The cluster was formatted."""
        self.half_done.reset()
        self.snapshot_names.clear()
        self.moved_locks = {}
        self.deletions.reset()
        self.map_leases.reset()
        self.opened.formatted()


def child_of(base: InodeHeader, *, snapid: int = 0) -> VdiRequest:
    """The request for a volume like ``base``, on top of it."""
    return VdiRequest(
        vdi_size=base.vdi_size,
        base_vdi_id=base.vdi_id,
        copies=base.nr_copies,
        copy_policy=base.copy_policy,
        store_policy=base.store_policy,
        block_size_shift=base.block_size_shift,
        snapid=snapid,
    )


def _vid(fields: Fields, key: str) -> int:
    vid = messages.integer(fields, key)
    if not 0 < vid < 1 << 24:
        raise ProtocolError(f"field {key!r} is not a vid: {vid:x}")
    return vid


def _variant(request: Request) -> VdiRequest:
    return VdiRequest.unpack(request.variant or b"")
