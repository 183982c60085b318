"""Headers of many volumes at once, as sheep of this project tell them."""

from __future__ import annotations

from typing import NamedTuple

from sheepdog.client.admin import Call
from sheepdog.errors import ProtocolError
from sheepdog.model.inode import InodeHeader
from sheepdog.wire.extensions import COUNTS_UNKNOWN, VID_RANGE, VOLUME_HEADER, VOLUME_HEADERS
from sheepdog.wire.results import Result


class VolumeHeader(NamedTuple):
    """A volume without its map.

    :param counts: how many objects of its own it has, and how many of its ancestors; ``None`` for a hypervolume.
    :param first: the volume whose its first object is, 0 if there is none; ``None`` for a hypervolume.
    """

    header: InodeHeader
    counts: tuple[int, int] | None
    first: int | None = None


def volume_headers(call: Call, first: int, last: int, *, room: int) -> dict[int, VolumeHeader] | None:
    """By vid, those volumes from ``first`` to ``last`` that the sheep can tell of.

    ``None``: it can tell of none. So it is with an original sheep, and with one of 0.1.0.

    :param room: for so many volumes.
    :raises TransportError: it does not answer.
    :raises ProtocolError: the answer is malformed.
    """
    response = call(VOLUME_HEADERS, data_length=room * VOLUME_HEADER.size, variant=VID_RANGE.pack(first, last))
    if response.result != Result.SUCCESS:
        return None
    if len(response.body) % VOLUME_HEADER.size:
        raise ProtocolError(f"{len(response.body)} bytes are not a valid list of volumes")
    found: dict[int, VolumeHeader] = {}
    for own, shared, first, fields in VOLUME_HEADER.iter_unpack(response.body):
        header = InodeHeader.unpack(fields)
        known = own != COUNTS_UNKNOWN
        found[header.vdi_id] = VolumeHeader(header, (own, shared) if known else None, first if known else None)
    return found
