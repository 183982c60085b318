"""Reads the users of the HTTP service, for front ends."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from sheepdog.contracts.services import Volume, Volumes, completed
from sheepdog.errors import ProtocolError, VdiNotFound
from sheepdog.model.http_users import COPY_BYTES, HEAD_BYTES, READER, VOLUME_NAME, HttpUser, packed_bytes, unpack_users

FIRST_BYTES = 4096


async def read_http_users(volumes: Volumes) -> Sequence[HttpUser]:
    """Reads the current list of the users that ``dog http user add`` has added. It may be empty.

    :raises SheepdogError: the list cannot be read.
    """
    try:
        volume = await volumes.open(VOLUME_NAME, read_only=True, user=READER)
    except VdiNotFound:
        return ()
    try:
        return await _read_copy(volume, 0)
    except ProtocolError:  # while one copy is being written, the other one is intact
        return await _read_copy(volume, COPY_BYTES)
    finally:
        await volume.aclose()


async def _read_copy(volume: Volume, at: int) -> Sequence[HttpUser]:
    copy = await completed(partial(volume.read, at, FIRST_BYTES))
    if (length := packed_bytes(copy[:HEAD_BYTES])) > FIRST_BYTES:
        copy = await completed(partial(volume.read, at, length))
    return unpack_users(copy)
