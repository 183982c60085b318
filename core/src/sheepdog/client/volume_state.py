"""What backups and mirrors know of one working volume or snapshot."""

from __future__ import annotations

from typing import NamedTuple

from sheepdog.client.headers import VolumeHeader
from sheepdog.model.policy import redundancy_text
from sheepdog.model.stable_ids import stable_id
from sheepdog.model.temporary_snapshots import is_temporary as is_temporary
from sheepdog.toolkit.volume_info import decode_name


class VolumeState(NamedTuple):
    """A working volume, whose ``tag`` is empty, or a snapshot.

    :param parent: the vid of its parent; 0 for none.
    :param redundancy: ``2``, or ``4:2`` for an erasure code.
    :param objects: the number of objects with data, of which ``own`` do not belong to an ancestor.
    :param hyper: it is a hypervolume, which cannot have snapshots.
    :param created: the creation time in its inode.
    """

    name: str
    tag: str
    snapshot: bool
    snap_id: int
    vid: int
    parent: int
    size_bytes: int
    object_bytes: int
    redundancy: str
    objects: int
    own: int
    hyper: bool
    created: int = 0

    @property
    def identity(self) -> str:
        """Its stable id, which survives renames and is unique in the cluster, even where vids are recycled."""
        return stable_id(self.vid, self.created)

    @property
    def span(self) -> int:
        """How many objects its size covers."""
        return -(-self.size_bytes // self.object_bytes)


def state_of(told: VolumeHeader) -> VolumeState:
    """The state with that header."""
    header = told.header
    own, shared = told.counts or (0, 0)
    return VolumeState(
        decode_name(header.name),
        decode_name(header.tag) if header.is_snapshot else "",
        header.is_snapshot,
        header.snap_id,
        header.vdi_id,
        header.parent_vdi_id,
        header.vdi_size,
        1 << header.block_size_shift,
        redundancy_text(header.nr_copies, header.copy_policy),
        own + shared,
        own,
        header.is_hypervolume,
        header.create_time,
    )
