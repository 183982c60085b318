"""Loads some volumes of a cluster snapshot into a cluster that has other volumes.

The other volumes stay unchanged, so the cluster is not formatted. The loaded volumes cannot keep their saved VDI ids,
which other volumes may have now. Each is therefore recreated snapshot by snapshot, by writing the changes from one to
the next. The caller deletes existing volumes with these names, once ``verify`` has found the saved ones intact.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from sheepdog.client import volume
from sheepdog.client.admin import Call
from sheepdog.client.closed_names import ClosedName
from sheepdog.client.cluster_snapshots.farm import Farm, FarmError
from sheepdog.client.cluster_snapshots.workers import Advance
from sheepdog.client.encryption_record import set_record
from sheepdog.model.farm import TrunkEntry
from sheepdog.model.ids import data_oid, inode_oid, vmstate_oid
from sheepdog.model.inode import (
    ENCRYPTION_OFFSET,
    InodeHeader,
    allocated,
    encryption_record,
    map_offset,
    map_view,
)
from sheepdog.wire.opcodes import Flag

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
        """The base of the snapshot at ``position``: its parent if that was saved, otherwise the previous snapshot."""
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

    def entries(self) -> list[TrunkEntry]:
        """The data objects that a merge stores."""
        changes = (one for position in range(len(self.headers)) for one in self.changed(position))
        oids = (data_oid(owner, index) for index, owner in changes if owner)
        return [self._entries[oid] for oid in oids if oid in self._entries]


def saved_volumes(farm: Farm, entries: Sequence[TrunkEntry], names: Collection[bytes]) -> list[SavedVdi]:
    """Those of the named volumes that the cluster snapshot has, by name.

    :raises FarmError: an inode is missing or damaged.
    """
    objects = {entry.oid: entry for entry in entries}
    headers = [header for header in farm.headers(entries).values() if header.name in names]
    return [
        SavedVdi(farm, name, [header for header in headers if header.name == name], objects)
        for name in sorted({header.name for header in headers})
    ]


def verify(saved: Sequence[SavedVdi]) -> int:
    """Reads everything that ``merge`` needs from the farm, and returns how many objects it will report as done.

    :raises FarmError: something is missing or damaged.
    """
    total = 0
    for vdi in saved:
        for position, header in enumerate(vdi.headers):
            for index, owner in vdi.changed(position):
                total += 1
                if owner:
                    vdi.load(data_oid(owner, index))
            for number in range(header.vmstate_objects):
                vdi.load(vmstate_oid(header.vdi_id, number))
    return total


def merge(call: Call, vdi: SavedVdi, discard: Callable[[bytes], None], advance: Advance = lambda count: None) -> None:
    """Restores the volume and its snapshots. Clients cannot open it until that is done.

    :param discard: is called with the name after any failure, while clients are still kept out, to delete what exists.
    :raises SheepdogError: the cluster refuses.
    """
    name = ClosedName(call, vdi.name)
    name.close(0, "is being loaded from a cluster snapshot; if that was interrupted, repeat the command")
    try:
        _load(call, vdi, name, advance)
    except BaseException:
        name.check()
        discard(vdi.name)
        name.open()
        raise
    name.open()


def _load(call: Call, vdi: SavedVdi, name: ClosedName, advance: Advance) -> None:
    made: dict[int, int] = {}  # saved VDI id -> the one that it has now
    inode: volume.Inode | None = None
    for position, header in enumerate(vdi.headers):
        base = vdi.base_of(position)
        inode = _next(call, header, inode, vdi.headers[position - 1], 0 if base is None else made[base.vdi_id])
        made[header.vdi_id] = inode.vid
        _fill(call, vdi, position, inode, advance)
        name.check()
    newest = vdi.headers[-1]
    _next(call, newest, inode, newest, made[newest.vdi_id])


def _next(
    call: Call, like: InodeHeader, working: volume.Inode | None, frozen: InodeHeader, base_vid: int
) -> volume.Inode:
    """A new working vdi on top of ``base_vid``. The former one becomes a snapshot with the tag of ``frozen``."""
    if working is not None:
        volume.set_tag(working, frozen.tag)
    created = volume.create_like(call, like.name, like, base_vid=base_vid, snapshot=working is not None)
    return volume.Inode.read(call, created.vid)


def _fill(call: Call, vdi: SavedVdi, position: int, inode: volume.Inode, advance: Advance) -> None:
    """Writes the content of that snapshot to the working volume."""
    header = vdi.headers[position]

    def store(oid: int, data: bytes) -> None:
        volume.write_object(
            call, oid, data, copies=header.nr_copies, policy=header.copy_policy, create=True,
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
        advance(1)
    if changed:
        # The entries between the changed ones are rewritten with the same values.
        first, last = changed[0], changed[-1] + 1
        inode.write(bytes(entries[first:last]), offset=map_offset(first), flags=Flag.DIRECT)
    for number in range(header.vmstate_objects):
        store(vmstate_oid(inode.vid, number), vdi.load(vmstate_oid(header.vdi_id, number)))
    if header.vm_state_size:
        inode.write(header.vm_clock_nsec.to_bytes(8, "little"), offset=VM_CLOCK_OFFSET)
        inode.write(header.vm_state_size.to_bytes(8, "little"), offset=VM_STATE_SIZE_OFFSET)
