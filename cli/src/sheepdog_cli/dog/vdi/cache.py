"""``dog vdi cache``: sets or shows whether a volume is write-back."""

from __future__ import annotations

import os
import sys
from typing import Annotated

from typer import Argument, Typer

from sheepdog.client.orders import change_volume_settings, settings
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model.settings import CACHE, WRITE_BACK, WRITE_THROUGH, Change
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, fail, misuse, name_bytes
from sheepdog_cli.dog.suggestions import one_of
from sheepdog_cli.dog.vdi.common import check_there, open_inode
from sheepdog_cli.dog.vdi.options import VolumeName

REPLICATED_ONLY = "Write-back caching needs a replicated volume, not an erasure-coded one"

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
    if mode == WRITE_BACK and open_inode(session, shown, header_only=True).header.copy_policy:
        fail(REPLICATED_ONLY)
    if mode is not None:
        set_mode(session, shown, mode, f"Failed to set the cache mode of {shown}")
        return
    name = name_bytes(shown)
    mode = WRITE_BACK if name in write_back_volumes(session) else WRITE_THROUGH
    if as_json:
        print_json({"name": os.fsdecode(name), "cache": mode})
    else:
        sys.stdout.write(f"{mode}\n")


def set_mode(session: Session, shown: str, mode: str, failure: str) -> None:
    """Stores the cache mode of a volume.

    :param failure: the beginning of the error message.
    :raises Quit: it was not stored; the reason is on stderr.
    """
    try:
        change_volume_settings(session.call, [Change(CACHE, name_bytes(shown), mode if mode == WRITE_BACK else None)])
    except (RequestError, ProtocolError, TransportError) as error:
        fail(f"{failure}: {error}")


def write_back_volumes(session: Session) -> set[bytes]:
    """The names of all write-back volumes.

    :raises Quit: the sheep cannot tell; the reason is on stderr.
    """
    try:
        return {name for name, (_, text) in settings(session.call, CACHE).items() if text == WRITE_BACK}
    except (RequestError, ProtocolError, TransportError) as error:
        fail(f"Failed to get the cache modes of volumes: {error}", EXIT_SYSTEM)
