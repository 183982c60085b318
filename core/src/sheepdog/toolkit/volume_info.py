"""An inode's header and its names, as front ends and their clients know a volume."""

from __future__ import annotations

from sheepdog.contracts.services import VolumeInfo
from sheepdog.errors import InvalidParameters
from sheepdog.model.inode import InodeHeader, check_name
from sheepdog.model.policy import redundancy_text
from sheepdog.model.timestamps import unix_time


def decode_name(name: bytes) -> str:
    """Decodes a VDI name or tag. Bytes that are not UTF-8 survive the round trip through ``encode_name``."""
    return name.decode("utf-8", "surrogateescape")


def encode_name(name: str) -> bytes:
    """The bytes of a VDI name or tag.

    :raises InvalidParameters: too long, a NUL inside, or no possible name.
    """
    try:
        return check_name(name.encode("utf-8", "surrogateescape"))
    except UnicodeEncodeError as error:
        raise InvalidParameters(f"no VDI can have the name {name!r}") from error


def info_of(header: InodeHeader, own: int | None = None) -> VolumeInfo:
    """A volume as front ends list it.

    :param own: objects that it does not share.
    """
    return VolumeInfo(
        name=decode_name(header.name),
        vid=header.vdi_id,
        size_bytes=header.vdi_size,
        object_bytes=1 << header.block_size_shift,
        snapshot=header.is_snapshot,
        tag=decode_name(header.tag),
        snap_id=header.snap_id,
        since=unix_time(header.snap_ctime or header.create_time),
        parent_vid=header.parent_vdi_id,
        copies=redundancy_text(header.nr_copies, header.copy_policy),
        own_bytes=None if own is None else own << header.block_size_shift,
    )
