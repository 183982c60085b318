"""Lists the ranges that differ between two snapshots of a volume, without reading its data (docs/changed-blocks.md)."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.client.admin import FLAG_THIN, Call, cluster_info
from sheepdog.client.changed_ranges import changed_ranges
from sheepdog.client.plain import read_header
from sheepdog.client.volume import Inode, open_vdi
from sheepdog.errors import InvalidParameters, TagNotFound
from sheepdog.model.inode import map_view
from sheepdog.model.snapshot_diff import ChangedRange, SnapshotDiff, SnapshotMap, extend_merged
from sheepdog.toolkit.volume_info import decode_name, encode_name

__all__ = ["ChangedRange", "SnapshotChanges", "changed_blocks"]


@dataclass(frozen=True, slots=True)
class SnapshotChanges:
    """How a snapshot differs from a base. Sizes and offsets are those that a guest sees.

    :param ranges: disjoint, in ascending order. Outside them, the two snapshots have the same bytes.
    """

    size_bytes: int
    base_size_bytes: int
    ranges: tuple[ChangedRange, ...]

    @property
    def changed_bytes(self) -> int:
        """The total length of the ranges."""
        return sum(one.length for one in self.ranges)


def changed_blocks(call: Call, name: str, *, base: str | int, snapshot: str | int) -> SnapshotChanges:
    """The ranges of ``snapshot`` that may differ from ``base``. A string is a tag, and a number is a snapshot id.

    Any two snapshots of the volume can be compared, and an encrypted volume needs no passphrase.

    :param call: ``request`` of a ``Connection``, or ``call`` of ``Gateways``.
    :raises OpenError: the volume or one of the snapshots does not exist, or cannot be read.
    :raises TagNotFound: one of the snapshots was deleted meanwhile.
    :raises InvalidParameters: the tag is empty or the id is out of range, or the volume is a hypervolume.
    :raises RequestError: the cluster refuses a request.
    :raises TransportError: the node does not answer.
    """
    old, new = (_open(call, name, selector) for selector in (base, snapshot))
    old_map, new_map = _map_of(old), _map_of(new)
    diff = SnapshotDiff(new_map, old_map)
    thin = cluster_info(call).flags & FLAG_THIN
    whole = [(0, new.object_bytes)]
    ranges: list[ChangedRange] = []
    for index in diff.indexes(0, diff.size_bytes):
        question = diff.question(index)
        answer = () if question is None else changed_ranges(call, *question, new.object_bytes) if thin else whole
        extend_merged(ranges, diff.changes(index, answer))
    for selector, inode in ((base, old), (snapshot, new)):  # a deletion clears the map, which would hide changes
        header = Inode.read(call, inode.vid, header_only=True).header
        if header.is_deleted or header.create_time != inode.header.create_time:
            raise TagNotFound(f"the snapshot {selector} of {name} was deleted while it was compared")
    return SnapshotChanges(new_map.size_bytes, old_map.size_bytes, tuple(ranges))


def _open(call: Call, name: str, selector: str | int) -> Inode:
    tag, snap_id = (b"", selector) if isinstance(selector, int) else (encode_name(selector), 0)
    if not tag and not 0 < snap_id < 1 << 32:
        raise InvalidParameters(f"{selector!r} names no snapshot; give a tag, or an id from 1")
    inode = open_vdi(call, encode_name(name), snap_id=snap_id, tag=tag)
    if not inode.header.is_snapshot:
        raise InvalidParameters(f"{selector!r} is the working volume {name}; take a snapshot of it first")
    return inode


def _map_of(inode: Inode) -> SnapshotMap:
    header = inode.header
    if header.is_hypervolume:
        raise InvalidParameters(f"{decode_name(header.name)} is a hypervolume, whose snapshots cannot be compared")
    owners = map_view(inode.buffer)
    luks = read_header(inode)
    if luks is None:
        return SnapshotMap(header.vdi_size, inode.object_bytes, owners)
    return SnapshotMap(luks.payload_bytes(header.vdi_size), inode.object_bytes, owners, luks.payload_offset, luks.mark)
