"""``dog cluster snapshot load`` of some vdis into a cluster that has others.

Those others stay as they are. So nothing is formatted, and what is loaded cannot have the VDI ids that it was saved
with, which may be somebody else's now: each vdi is made again as it came about, snapshot by snapshot, by writing what
changed from one to the next. Existing vdis of these names are deleted before, once everything that is to be loaded was
found whole.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence

from sheepdog.client import admin, orders, volume
from sheepdog.client.encryption_record import set_record
from sheepdog.errors import ProtocolError, RequestError
from sheepdog.model.farm import TrunkEntry
from sheepdog.model.ids import data_oid, inode_oid, vmstate_oid
from sheepdog.model.inode import (
    ENCRYPTION_OFFSET,
    InodeHeader,
    allocated,
    encryption_record,
    map_offset,
    map_view,
    object_count,
)
from sheepdog.model.plural import plural
from sheepdog.wire.opcodes import Flag
from sheepdog_cli.dog.cluster.farm import Farm, FarmError
from sheepdog_cli.dog.output import QUESTION, Progress, confirm
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, complain, fail, name_text
from sheepdog_cli.dog.termination import cleaning_up_on_signals
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.dog.vdi.closed_names import ClosedName
from sheepdog_cli.dog.vdi.common import create_like
from sheepdog_cli.dog.vdi.delete import NotOpened, delete
from sheepdog_cli.dog.vdi.walk import walk

VM_CLOCK_OFFSET = 528
VM_STATE_SIZE_OFFSET = 544


class SavedVdi:
    """The snapshots of one name, oldest first, and the objects that they consist of."""

    def __init__(
        self, farm: Farm, name: bytes, headers: Sequence[InodeHeader], entries: Mapping[int, TrunkEntry]
    ) -> None:
        self.name = name
        self.headers = sorted(headers, key=lambda header: (header.snap_id, header.vdi_id))
        self._farm = farm
        self._entries = entries

    def load(self, oid: int) -> bytes:
        """:raises FarmError: it is not there, or damaged."""
        if oid not in self._entries:
            raise FarmError(f"object {oid:016x} was not saved")
        return self._farm.load_object(self._entries[oid].digest)

    def map_of(self, header: InodeHeader) -> memoryview:
        """:raises FarmError: as ``load``."""
        return map_view(self.load(inode_oid(header.vdi_id)))

    def base_of(self, position: int) -> InodeHeader | None:
        """What the snapshot at ``position`` is made from: its parent, else the one before it."""
        if not position:
            return None
        parent = self.headers[position].parent_vdi_id
        return next((one for one in self.headers[:position] if one.vdi_id == parent), self.headers[position - 1])

    def changed(self, position: int) -> Iterator[tuple[int, int]]:
        """(index, saved owner or 0) of every object in which that snapshot differs from its base."""
        base = self.base_of(position)
        before = {} if base is None else dict(allocated(self.map_of(base)))
        after = dict(allocated(self.map_of(self.headers[position])))
        return (
            (index, after.get(index, 0))
            for index in sorted(before.keys() | after)
            if before.get(index) != after.get(index)
        )

    def vm_state(self, header: InodeHeader) -> range:
        """The numbers of its vm state objects."""
        return range(object_count(header.vm_state_size, header.block_size_shift) if header.vm_state_size else 0)


def load_some(session: Session, farm: Farm, entries: Sequence[TrunkEntry], headers: Sequence[InodeHeader]) -> None:
    """The vdis that the headers are of are as they were saved, and the cluster's others as they are.

    :param headers: of the snapshots to load.
    :raises Quit: declined, or somebody uses what would be replaced; said.
    :raises FarmError: something is missing or damaged; nothing has changed.
    :raises SheepdogError: the cluster refuses; vdis before that one are loaded, and of this one nothing is left.
    """
    objects = {entry.oid: entry for entry in entries}
    saved = [
        SavedVdi(farm, name, [header for header in headers if header.name == name], objects)
        for name in sorted({header.name for header in headers})
    ]
    total = 0
    for vdi in saved:
        for position, header in enumerate(vdi.headers):
            for index, owner in vdi.changed(position):
                total += 1
                if owner:
                    vdi.load(data_oid(owner, index))
            for number in vdi.vm_state(header):
                vdi.load(vmstate_oid(header.vdi_id, number))
    _make_room(session, {vdi.name for vdi in saved})
    with cleaning_up_on_signals():
        _load_all(session, saved, Progress(total, count=True))


def _load_all(session: Session, saved: Sequence[SavedVdi], progress: Progress) -> None:
    for vdi in saved:
        name = ClosedName(session.call, vdi.name)
        name.close(0, "is being loaded from a cluster snapshot; if that was interrupted, repeat the command")
        try:
            _load(session, vdi, progress)
        except BaseException:
            complain(f"{name_text(vdi.name)} was not loaded completely; the partial volume is removed")
            _remove(
                session, [walked.header for walked in walk(session, name=vdi.name) if walked.header.name == vdi.name]
            )
            name.open()
            raise
        name.open()


def _make_room(session: Session, names: set[bytes]) -> None:
    there = [walked.header for walked in walk(session) if walked.header.name in names]
    if not there:
        return
    for header in there:
        selector = _selector(header)
        found = orders.users(session.call, header.name, snap_id=selector.snap_id)
        if found:
            fail(f"{name_text(header.name)} is in use by {', '.join(found)}. Close it first.", EXIT_SYSTEM)
    lines = ["These volumes and all their snapshots will be deleted and replaced by the saved ones:"]
    for name in sorted({header.name for header in there}):
        snapshots = sum(header.is_snapshot for header in there if header.name == name)
        lines.append(f"  {name_text(name)} ({plural(snapshots, 'snapshot')})")
    confirm("\n".join([*lines, QUESTION]))
    _remove(session, there)


def _remove(session: Session, headers: Sequence[InodeHeader]) -> None:
    for header in headers:
        try:
            delete(session, os.fsdecode(header.name), _selector(header))
        except NotOpened:
            raise Quit(EXIT_SYSTEM) from None


def _selector(header: InodeHeader) -> Selector:
    return Selector(snap_id=header.snap_id) if header.is_snapshot else NO_SELECTOR


def _load(session: Session, vdi: SavedVdi, progress: Progress) -> None:
    made: dict[int, int] = {}  # saved VDI id -> the one that it has now
    inode: volume.Inode | None = None
    for position, header in enumerate(vdi.headers):
        base = vdi.base_of(position)
        inode = _next(session, header, inode, vdi.headers[position - 1], 0 if base is None else made[base.vdi_id])
        made[header.vdi_id] = inode.vid
        _fill(session, vdi, position, inode, progress)
    newest = vdi.headers[-1]
    _next(session, newest, inode, newest, made[newest.vdi_id])


def _next(
    session: Session, like: InodeHeader, working: volume.Inode | None, frozen: InodeHeader, base_vid: int
) -> volume.Inode:
    """A new working vdi on top of ``base_vid``. The former one becomes a snapshot with the tag of ``frozen``."""
    if working is not None:
        volume.set_tag(working, frozen.tag)
    created = create_like(session, like.name, like, base_vid=base_vid, snapshot=working is not None)
    return volume.Inode.read(session.call, created.vid)


def _fill(session: Session, vdi: SavedVdi, position: int, inode: volume.Inode, progress: Progress) -> None:
    """The working vdi has the content of that snapshot."""
    header = vdi.headers[position]

    def store(oid: int, data: bytes) -> None:
        volume.write_object(
            session.call, oid, data, copies=header.nr_copies, policy=header.copy_policy, create=True,
            flags=Flag.DIRECT,
        )  # fmt: skip

    saved = memoryview(vdi.load(inode_oid(header.vdi_id)))
    set_record(inode, encryption_record(saved[ENCRYPTION_OFFSET:]))
    entries = map_view(inode.buffer)
    changed = []
    for index, owner in vdi.changed(position):
        if owner:
            store(data_oid(inode.vid, index), vdi.load(data_oid(owner, index)))
        entries[index] = inode.vid if owner else 0
        changed.append(index)
        progress.advance(1)
    if changed:
        # What is between them stays what it is.
        first, last = changed[0], changed[-1] + 1
        inode.write(bytes(entries[first:last]), offset=map_offset(first), flags=Flag.DIRECT)
    for number in vdi.vm_state(header):
        store(vmstate_oid(inode.vid, number), vdi.load(vmstate_oid(header.vdi_id, number)))
    if header.vm_state_size:
        inode.write(header.vm_clock_nsec.to_bytes(8, "little"), offset=VM_CLOCK_OFFSET)
        inode.write(header.vm_state_size.to_bytes(8, "little"), offset=VM_STATE_SIZE_OFFSET)


def has_vdis(session: Session) -> bool:
    """Whether there is anything in the cluster.

    :raises Quit: it cannot be asked; said on stderr.
    """
    try:
        return admin.any_vid(session.call) and bool(admin.used_vids(session.call))
    except (RequestError, ProtocolError) as error:
        fail(str(error), EXIT_SYSTEM)
