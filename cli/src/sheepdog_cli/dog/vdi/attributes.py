"""``dog vdi setattr`` and ``dog vdi getattr``."""

from __future__ import annotations

import sys
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client import volume
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.model.attribute import ATTRIBUTE_BYTES, Attribute
from sheepdog.model.ids import attribute_oid
from sheepdog.model.limits import ATTRIBUTE_VALUE_BYTES_MAX
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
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
from sheepdog_cli.dog.vdi.options import DeleteKey, VolumeName

Key = Annotated[str, Argument(metavar="<key>")]

app = Typer()


def _request(session: Session, shown: str, key: str, value: bytes, flags: int) -> tuple[int, volume.FoundVdi]:
    attribute = Attribute(name=name_bytes(shown), key=name_bytes(key), value=value)
    response = session.call(Op.GET_VDI_ATTR, flags=flags, variant=bytes(32), body=attribute.pack())
    return response.result, volume.unpack_vdi_reply(response)


@app.command("setattr", context_settings=classic("dxaphT"))
def set_attribute(
    session: Session,
    shown: VolumeName,
    key: Key = "",
    text: Annotated[str | None, Argument(metavar="[value]")] = None,
    delete: DeleteKey = False,
    exclusive: Annotated[bool, Option("-x", "--exclusive", help="fail if the key exists")] = False,
) -> None:
    """Store an attribute."""
    if not key:
        misuse("Please specify the attribute key")
    value = b""
    if not delete:
        if text is None:
            value = sys.stdin.buffer.read(ATTRIBUTE_VALUE_BYTES_MAX + 1)
        else:
            import os

            value = os.fsencode(text)
        if len(value) > ATTRIBUTE_VALUE_BYTES_MAX:
            fail(f"The value of an attribute has at most {ATTRIBUTE_VALUE_BYTES_MAX} bytes", EXIT_USAGE)
    flags = Flag.DEL if delete else Flag.CREAT
    if exclusive and not delete:
        flags |= Flag.EXCL
    try:
        result, _ = _request(session, shown, key, value, flags)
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


@app.command("getattr", context_settings=classic("aphT"))
def get_attribute(session: Session, shown: VolumeName, key: Key = "") -> None:
    """Print an attribute."""
    if not key:
        misuse("Please specify the attribute key")
    try:
        result, found = _request(session, shown, key, b"", 0)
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
