"""``dog vdi setattr`` and ``dog vdi getattr``."""

from __future__ import annotations

import os
import sys
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client import admin, volume
from sheepdog.errors import ProtocolError, RequestError, TransportError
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
    classic_words,
    fail,
    misuse,
    name_bytes,
)
from sheepdog_cli.dog.vdi.common import complain_object
from sheepdog_cli.dog.vdi.options import DeleteKey, VolumeName

Key = Annotated[str, Argument(metavar="<key>")]

app = Typer()


def _request(session: Session, shown: str, key: str, value: bytes, flags: int, failure: str, code: int) -> int:
    """Returns the id of the attribute's object. An error without a message of its own gets ``failure`` and ``code``."""
    attribute = Attribute(name=name_bytes(shown), key=name_bytes(key), value=value)
    try:
        response = admin.expect(session.call(Op.GET_VDI_ATTR, flags=flags, variant=bytes(32), body=attribute.pack()))
    except (RequestError, TransportError) as error:
        if error.result == Result.VDI_EXIST and flags:
            fail(f"The attribute '{key}' already exists", EXIT_EXISTS)
        if error.result == Result.NO_OBJ:
            fail(f"Attribute '{key}' not found", EXIT_MISSING)
        if error.result == Result.NO_VDI:
            fail("VDI not found", EXIT_MISSING)
        if error.result in (Result.EIO, Result.VDI_READ):
            from sheepdog.client.absence import explained  # it loads slowly

            explained(session.call, error)
        fail(f"{failure}: {classic_words(error)}", EXIT_SYSTEM if error.absent else code)
    found = volume.unpack_vdi_reply(response)
    return attribute_oid(found.vid, found.attr_id)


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
            value = os.fsencode(text)
        if len(value) > ATTRIBUTE_VALUE_BYTES_MAX:
            fail(f"The value of an attribute has at most {ATTRIBUTE_VALUE_BYTES_MAX} bytes", EXIT_USAGE)
    flags = Flag.DEL if delete else Flag.CREAT
    if exclusive and not delete:
        flags |= Flag.EXCL
    _request(session, shown, key, value, flags, "Failed to set attribute", EXIT_FAILURE)


@app.command("getattr", context_settings=classic("aphT"))
def get_attribute(session: Session, shown: VolumeName, key: Key = "") -> None:
    """Print an attribute."""
    if not key:
        misuse("Please specify the attribute key")
    oid = _request(session, shown, key, b"", 0, "Failed to find attribute oid", EXIT_MISSING)
    try:
        attribute = Attribute.unpack(volume.read_object(session.call, oid, ATTRIBUTE_BYTES))
    except (volume.ObjectReadError, TransportError, ProtocolError) as error:
        complain_object(error)
        fail(f"Failed to read attribute oid: {classic_words(error)}", EXIT_SYSTEM)
    print_bytes(attribute.value)
