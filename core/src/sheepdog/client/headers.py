"""Fetches the headers of many volumes with one request. The original does not support this."""

from __future__ import annotations

from typing import NamedTuple

from sheepdog.client.admin import Call
from sheepdog.errors import ProtocolError
from sheepdog.model.inode import InodeHeader
from sheepdog.wire.extensions import COUNTS_UNKNOWN, VID_RANGE, VOLUME_HEADER, VOLUME_HEADERS
from sheepdog.wire.results import Result


class VolumeHeader(NamedTuple):
    """A volume without its map.

    :param counts: the numbers of its own objects and of its ancestors' objects; ``None`` for a hypervolume.
    :param first: the vid that owns its first object, 0 if there is none; ``None`` for a hypervolume.
    """

    header: InodeHeader
    counts: tuple[int, int] | None
    first: int | None = None


def volume_headers(call: Call, first: int, last: int, *, room: int) -> dict[int, VolumeHeader] | None:
    """The headers that the sheep can supply for the vids from ``first`` to ``last``, by vid.

    Returns ``None`` if it refuses the request, as an original sheep does.

    :param room: the most volumes in the answer.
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
