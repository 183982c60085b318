"""``dog vdi rename``."""

from __future__ import annotations

from typing import Annotated

from typer import Argument, Typer

from sheepdog.client.orders import order
from sheepdog.errors import RequestError, TransportError
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SYSTEM,
    Session,
    describe,
    fail,
    misuse,
    name_bytes,
)
from sheepdog_cli.dog.vdi.options import VolumeName

CODES = {Result.VDI_EXIST: EXIT_EXISTS, Result.NO_VDI: EXIT_MISSING}

app = Typer()


@app.command("rename", context_settings=classic("aphT"))
def rename(session: Session, shown: VolumeName, target: Annotated[str, Argument(metavar="<new name>")] = "") -> None:
    """Rename a volume and its snapshots."""
    if not target:
        misuse("Please specify the new name")
    try:
        answer = order(session.call, "rename", name=name_bytes(shown), new=name_bytes(target))
    except RequestError as error:
        fail(f"Failed to rename {shown}: {error}", CODES.get(Result(error.result), EXIT_FAILURE))
    except TransportError:
        fail(f"Failed to rename {shown}: {describe(Result.EIO)}", EXIT_SYSTEM)
    if answer is None:
        fail("This sheep runs a release that does not support renaming")
