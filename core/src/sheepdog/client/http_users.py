"""Reads and changes the list of S3 and Swift users. ``sheepdog.model.http_users`` describes how it is stored."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from sheepdog.client import orders, volume
from sheepdog.client.admin import Call
from sheepdog.errors import ProtocolError, RequestError, SheepdogError
from sheepdog.model.attribute import Attribute
from sheepdog.model.http_users import (
    ACCOUNT_DEFAULT,
    COPY_BYTES,
    HEAD_BYTES,
    VOLUME_BYTES,
    VOLUME_NAME,
    HttpUser,
    pack_users,
    packed_bytes,
    unpack_users,
)
from sheepdog.model.ownership import is_made_by_tenant
from sheepdog.model.settings import IDENTITY, TENANT_BYTES
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result, describe

__all__ = ["ACCOUNT_DEFAULT", "TooManyUsers", "editing_users", "read_users"]

VOLUME = VOLUME_NAME.encode()
EDITING = b"editing"  # an attribute that exists while a program changes the list, and so acts as a lock
EDITING_S_MAX = 15.0  # after this time, the program that holds the lock counts as dead


class TooManyUsers(SheepdogError):
    """The list does not fit into its volume."""


def read_users(call: Call) -> list[HttpUser]:
    """The users; none if the list was never written.

    :raises ProtocolError: both copies are damaged, or another volume has the name.
    """
    try:
        opened = volume.Volume.open(call, VOLUME)
    except RequestError as error:
        if error.result == Result.NO_VDI:
            return []
        raise
    if opened.size != VOLUME_BYTES or _is_tenants(call):
        raise ProtocolError(f"the volume {VOLUME_NAME} is not a list of users; rename it with 'dog vdi rename'")
    damaged: ProtocolError | None = None
    for at in (0, COPY_BYTES):
        try:
            length = packed_bytes(opened.read(at, HEAD_BYTES))
            return unpack_users(opened.read(at, length or HEAD_BYTES))
        except ProtocolError as error:
            damaged = error
    assert damaged is not None
    raise damaged


def _is_tenants(call: Call) -> bool:
    identity = orders.settings(call, IDENTITY, VOLUME).get(VOLUME, (0, ""))[1].encode()
    return is_made_by_tenant(orders.settings(call, TENANT_BYTES, identity).get(identity, (0, ""))[1])


@contextmanager
def editing_users(call: Call) -> Iterator[list[HttpUser]]:
    """Locks and yields the list of users, and stores it at the end of the block.

    :raises TooManyUsers: nothing was stored.
    """
    try:
        volume.create_vdi(call, VOLUME, size=VOLUME_BYTES)
    except RequestError as error:
        if error.result != Result.VDI_EXIST:
            raise
    deadline = time.monotonic() + EDITING_S_MAX
    while result := _attribute(call, Flag.CREAT | Flag.EXCL):
        if result != Result.VDI_EXIST:
            raise RequestError(f"the list of users cannot be locked: {describe(result)}", result=result)
        if time.monotonic() > deadline:
            _attribute(call, Flag.DEL)
        time.sleep(0.1)
    try:
        users = read_users(call)
        yield users
        try:
            packed = pack_users(users)
        except ValueError as error:
            raise TooManyUsers(str(error)) from None
        opened = volume.Volume.open(call, VOLUME)
        for at in (COPY_BYTES, 0):  # readers use the first intact copy
            opened.write(at, packed)
    finally:
        _attribute(call, Flag.DEL)


def _attribute(call: Call, flags: int) -> int:
    attribute = Attribute(name=VOLUME, key=EDITING, value=b"dog http user")
    return call(Op.GET_VDI_ATTR, flags=flags, variant=bytes(32), body=attribute.pack()).result
