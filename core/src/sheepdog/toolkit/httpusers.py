"""The list of those who may use the cluster over HTTP, as front ends read it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from sheepdog.contracts.services import Volumes, completed
from sheepdog.errors import ProtocolError, VdiNotFound
from sheepdog.model.http_users import COPY_BYTES, HEAD_BYTES, VOLUME_NAME, HttpUser, packed_bytes, unpack_users

FIRST_BYTES = 4096


async def read_http_users(volumes: Volumes) -> Sequence[HttpUser]:
    """Reads the current list of the users that ``dog http user add`` has added. It may be empty.

    :raises SheepdogError: the list cannot be read.
    """
    try:
        volume = await volumes.open(VOLUME_NAME, read_only=True, user="http")
    except VdiNotFound:
        return ()
    try:
        error: ProtocolError | None = None
        for at in (0, COPY_BYTES):  # while one copy is being written the other one is whole
            try:
                copy = await completed(partial(volume.read, at, FIRST_BYTES))
                length = packed_bytes(copy[:HEAD_BYTES])
                if length > FIRST_BYTES:
                    copy = await completed(partial(volume.read, at, length))
                return unpack_users(copy)
            except ProtocolError as damaged:
                error = damaged
        assert error is not None
        raise error
    finally:
        await volume.aclose()
