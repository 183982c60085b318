"""``dog vdi setattr`` and ``dog vdi getattr``."""

from __future__ import annotations

import sys

from sheepdog.client import volume
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.model.attribute import ATTRIBUTE_BYTES, Attribute
from sheepdog.model.ids import attribute_oid
from sheepdog.model.limits import ATTRIBUTE_VALUE_BYTES_MAX
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.output import print_bytes
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SYSTEM,
    EXIT_USAGE,
    Session,
    complain,
    describe,
    fail,
    misuse,
    name_bytes,
)


def run(session: Session) -> None:
    if not session.argument(1):
        misuse("Please specify the attribute key")
    if session.command.name == "setattr":
        _set(session)
    else:
        _get(session)


def _request(session: Session, value: bytes, flags: int) -> tuple[int, volume.FoundVdi]:
    attribute = Attribute(name=name_bytes(session.arguments[0]), key=name_bytes(session.arguments[1]), value=value)
    response = session.call(Op.GET_VDI_ATTR, flags=flags, variant=bytes(32), body=attribute.pack())
    return response.result, volume.unpack_vdi_reply(response)


def _set(session: Session) -> None:
    key = session.arguments[1]
    delete = "delete" in session.options
    value = b""
    if not delete:
        text = session.argument(2)
        if text is None:
            value = sys.stdin.buffer.read(ATTRIBUTE_VALUE_BYTES_MAX + 1)
        else:
            import os

            value = os.fsencode(text)
        if len(value) > ATTRIBUTE_VALUE_BYTES_MAX:
            fail(f"The value of an attribute has at most {ATTRIBUTE_VALUE_BYTES_MAX} bytes", EXIT_USAGE)
    flags = Flag.DEL if delete else Flag.CREAT
    if "exclusive" in session.options and not delete:
        flags |= Flag.EXCL
    try:
        result, _ = _request(session, value, flags)
    except TransportError:
        fail(f"Failed to set attribute: {describe(Result.EIO)}")
    if result == Result.SUCCESS:
        return
    if result == Result.VDI_EXIST:
        fail(f"The attribute '{key}' already exists", EXIT_EXISTS)
    if result == Result.NO_OBJ:
        fail(f"Attribute '{key}' not found", EXIT_MISSING)
    if result == Result.NO_VDI:
        fail("VDI not found", EXIT_MISSING)
    fail(f"Failed to set attribute: {describe(result)}", EXIT_FAILURE)


def _get(session: Session) -> None:
    key = session.arguments[1]
    try:
        result, found = _request(session, b"", 0)
    except TransportError:
        fail(f"Failed to find attribute oid: {describe(Result.EIO)}", EXIT_MISSING)
    if result == Result.NO_OBJ:
        fail(f"Attribute '{key}' not found", EXIT_MISSING)
    if result == Result.NO_VDI:
        fail("VDI not found", EXIT_MISSING)
    if result != Result.SUCCESS:
        fail(f"Failed to find attribute oid: {describe(result)}", EXIT_MISSING)
    oid = attribute_oid(found.vid, found.attr_id)
    try:
        attribute = Attribute.unpack(volume.read_object(session.call, oid, ATTRIBUTE_BYTES))
    except volume.ObjectReadError as error:
        complain(str(error))
        fail(f"Failed to read attribute oid: {describe(error.result)}", EXIT_SYSTEM)
    except (TransportError, ProtocolError):
        fail(f"Failed to read attribute oid: {describe(Result.EIO)}", EXIT_SYSTEM)
    print_bytes(attribute.value)
