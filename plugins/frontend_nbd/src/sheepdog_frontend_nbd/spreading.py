"""Spreads the volumes over the nodes of a host, with all connections of a volume on one of them.

When a client chooses an export, its connection moves to the node that the volume's name selects. That node continues
the negotiation with the same option. It first tries to open the export, so a volume whose key only this node has stays
here. So do connections with TLS, and those of a volume that this node is serving already.
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

import anyio

from sheepdog.api import SheepdogError, Volumes
from sheepdog_frontend_nbd.exports import RECONNECT, decode, encode, open_requested

_HEAD = Struct("<??II")


class Choice(NamedTuple):
    """The state of a negotiation, and the option with which the client has named an export."""

    zeroes: bool
    structured: bool
    code: int
    name: bytes
    data: bytes

    def pack(self) -> bytes:
        return _HEAD.pack(self.zeroes, self.structured, self.code, len(self.name)) + self.name + self.data

    @classmethod
    def unpack(cls, note: bytes) -> Choice:
        zeroes, structured, code, length = _HEAD.unpack_from(note)
        return cls(zeroes, structured, code, note[_HEAD.size : _HEAD.size + length], note[_HEAD.size + length :])


def key_of(name: bytes) -> bytes:
    """The same for all export names of a volume and its snapshots."""
    return name.removesuffix(encode(RECONNECT)).partition(b"@")[0]


async def can_open(volumes: Volumes, name: bytes) -> bool:
    """Whether this node can serve the export now."""
    try:
        volume, _ = await open_requested(volumes, decode(name), read_only=True, user="nbd")
        with anyio.CancelScope(shield=True):
            await volume.aclose()
    except SheepdogError:
        return False
    return True
