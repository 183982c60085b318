"""``dog nfs``: exports of builds that have NFS."""

from __future__ import annotations

from typer import Typer

from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, describe, fail, name_bytes
from sheepdog_cli.dog.vdi.options import VolumeName

app = Typer(name="nfs")


@app.command("create", context_settings=classic("aph"))
def create(session: Session, name: VolumeName) -> None:
    """Export a volume over NFS (original Sheepdog daemons only)."""
    _request(session, Op.NFS_CREATE, name)


@app.command("delete", context_settings=classic("aph"))
def delete(session: Session, name: VolumeName) -> None:
    """Remove an NFS export (original Sheepdog daemons only)."""
    _request(session, Op.NFS_DELETE, name)


def _request(session: Session, opcode: int, name: str) -> None:
    result = session.result(opcode, variant=bytes(32), body=name_bytes(name) + b"\0")
    if result != Result.SUCCESS:
        # The text says "create" for both commands, because scripts expect that.
        fail(f"failed to create nfs {name}, {describe(result)}", EXIT_SYSTEM)
