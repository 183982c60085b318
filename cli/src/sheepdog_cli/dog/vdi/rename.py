"""``dog vdi rename``."""

from __future__ import annotations

from typing import Annotated

from typer import Argument, Typer

from sheepdog.client.management import SheepTooOld
from sheepdog.errors import (
    SheepdogError,
    TransportError,
)
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, cluster
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SYSTEM,
    Session,
    describe,
    fail,
    misuse,
)
from sheepdog_cli.dog.vdi.options import VolumeName

CODES: dict[int, int] = {Result.VDI_EXIST: EXIT_EXISTS, Result.NO_VDI: EXIT_MISSING}

app = Typer()


@app.command("rename", context_settings=classic("aphT"))
def rename(session: Session, shown: VolumeName, target: Annotated[str, Argument(metavar="<new name>")] = "") -> None:
    """Rename a volume and its snapshots."""
    if not target:
        misuse("Please specify the new name")
    try:
        cluster(session).rename_volume(api_name(shown), api_name(target))
    except SheepTooOld:
        fail("This sheep runs a release that does not support renaming")
    except TransportError:
        fail(f"Failed to rename {shown}: {describe(Result.EIO)}", EXIT_SYSTEM)
    except SheepdogError as error:
        fail(f"Failed to rename {shown}: {error}", CODES.get(error.result, EXIT_FAILURE))
