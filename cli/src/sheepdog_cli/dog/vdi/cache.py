"""``dog vdi cache``: sets or shows whether a volume is write-back."""

from __future__ import annotations

import os
import sys
from typing import Annotated

from typer import Argument, Typer

from sheepdog.errors import (
    InvalidParameters,
    SheepdogError,
)
from sheepdog.model.settings import WRITE_BACK, WRITE_THROUGH
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, cluster
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import Session, fail, misuse, name_bytes
from sheepdog_cli.dog.suggestions import one_of
from sheepdog_cli.dog.vdi.common import check_there
from sheepdog_cli.dog.vdi.options import VolumeName
from sheepdog_cli.dog.vdi.selection import write_back_volumes

app = Typer()


@app.command("cache", context_settings=classic("aphT"))
def cache(
    session: Session,
    shown: VolumeName,
    mode: Annotated[str | None, Argument(autocompletion=one_of([WRITE_BACK, WRITE_THROUGH]))] = None,
    as_json: Json = False,
) -> None:
    """Set or show the cache mode of a volume: write-through (default) or write-back."""
    if mode not in (None, WRITE_BACK, WRITE_THROUGH):
        misuse(f"Invalid cache mode '{mode}': use {WRITE_BACK} or {WRITE_THROUGH}")
    check_there(session, [shown])
    if mode is not None:
        try:
            cluster(session).set_write_back(api_name(shown), mode == WRITE_BACK)
        except InvalidParameters as error:
            fail(str(error))
        except SheepdogError as error:
            fail(f"Failed to set the cache mode of {shown}: {error}")
        return
    name = name_bytes(shown)
    mode = WRITE_BACK if name in write_back_volumes(session) else WRITE_THROUGH
    if as_json:
        print_json({"name": os.fsdecode(name), "cache": mode})
    else:
        sys.stdout.write(f"{mode}\n")
