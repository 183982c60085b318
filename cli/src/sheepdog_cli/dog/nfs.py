"""``dog nfs``: exports of builds that have NFS."""

from __future__ import annotations

from sheepdog.errors import TransportError
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, describe, fail, name_bytes


def run(session: Session) -> None:
    name = session.arguments[0]
    opcode = Op.NFS_CREATE if session.command.name == "create" else Op.NFS_DELETE
    try:
        result = session.call(opcode, variant=bytes(32), body=name_bytes(name) + b"\0").result
    except TransportError:
        result = Result.EIO
    if result != Result.SUCCESS:
        # The text says "create" for both; scripts know it so.
        fail(f"failed to create nfs {name}, {describe(result)}", EXIT_SYSTEM)
