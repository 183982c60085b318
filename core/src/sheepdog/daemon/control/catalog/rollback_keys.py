"""A rollback of an encrypted volume keeps the passphrases that are in force.

They are in the LUKS2 header, which is part of the volume's data, so the snapshot has those of its own time. Where both
headers protect the same key, the sheep copies the current one into the volume that the rollback has made.
"""

from __future__ import annotations

import logging
from array import array
from enum import StrEnum

from sheepdog.daemon.interfaces import Objects
from sheepdog.encryption.luks import HEAD_BYTES, Header
from sheepdog.encryption.mark import HEADER_BYTES_MIN
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import (
    ENCRYPTION_BYTES,
    ENCRYPTION_OFFSET,
    MAP_ENTRY_BYTES,
    MAP_OFFSET,
    PLAIN,
    InodeHeader,
    object_count,
)

logger = logging.getLogger(__name__)

PART_BYTES = 1 << 20


class Keys(StrEnum):
    """Whose passphrases open a volume after a rollback."""

    NONE = ""
    CURRENT = "current"
    SNAPSHOT = "snapshot"


async def keep_keys(objects: Objects, former: InodeHeader | None, new: InodeHeader) -> Keys:
    """Gives the new working volume the passphrases of the former one, where that is possible.

    The header's map entries change in one write at the end, so a failure leaves the snapshot's header whole.
    """
    try:
        theirs = await _header(objects, new)
    except SheepdogError as error:
        logger.warning("vid=%x: its first object cannot be read after the rollback: %s", new.vdi_id, error)
        return Keys.NONE
    if theirs is None:
        return Keys.NONE
    if former is None or former.block_size_shift != new.block_size_shift:
        return Keys.SNAPSHOT
    try:
        ours = await _header(objects, former)
        if ours is None or (ours.mark, ours.payload_offset) != (theirs.mark, theirs.payload_offset):
            return Keys.SNAPSHOT
        await _copy(objects, former, new, min(ours.payload_offset, former.vdi_size, new.vdi_size))
    except SheepdogError as error:
        logger.warning("vid=%x has the passphrases of the snapshot after the rollback: %s", new.vdi_id, error)
        return Keys.SNAPSHOT
    return Keys.CURRENT


async def _owners(objects: Objects, volume: InodeHeader, count: int) -> array[int]:
    return array("I", bytes(await objects.read(inode_oid(volume.vdi_id), MAP_OFFSET, count * MAP_ENTRY_BYTES)))


async def _header(objects: Objects, volume: InodeHeader) -> Header | None:
    if volume.is_hypervolume or volume.vdi_size <= HEADER_BYTES_MIN:
        return None
    if bytes(await objects.read(inode_oid(volume.vdi_id), ENCRYPTION_OFFSET, ENCRYPTION_BYTES)) == PLAIN:
        return None
    (owner,) = await _owners(objects, volume, 1)
    return Header.read(await objects.read(data_oid(owner, 0), 0, HEAD_BYTES)) if owner else None


async def _copy(objects: Objects, source: InodeHeader, target: InodeHeader, length: int) -> None:
    """Copies the first ``length`` bytes of the source to the target."""
    size, count = 1 << target.block_size_shift, object_count(length, target.block_size_shift)
    wanted, before = await _owners(objects, source, count), await _owners(objects, target, count)
    after = array("I", before)
    for index in range(count):
        if wanted[index] == before[index]:
            continue
        oid, end = data_oid(target.vdi_id, index), min(size, length - index * size)
        for offset in range(0, end, PART_BYTES):
            part = min(PART_BYTES, end - offset)
            data = await objects.read(data_oid(wanted[index], index), offset, part) if wanted[index] else bytes(part)
            if offset:
                await objects.write(oid, offset, data)
            else:
                below = data_oid(before[index], index) if before[index] and end < size else 0
                await objects.create(oid, 0, data, below, target.nr_copies, target.copy_policy)
        after[index] = target.vdi_id
    if after != before:
        await objects.write(inode_oid(target.vdi_id), MAP_OFFSET, after.tobytes())
