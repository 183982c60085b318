"""The values that shell completion offers for a parameter. Commands name these functions as ``autocompletion``."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any

from typer import Context

from sheepdog.client.connection import Connection
from sheepdog.errors import SheepdogError
from sheepdog_cli.dog.contact import open_session
from sheepdog_cli.dog.session import Quit
from sheepdog_cli.reach import with_timeout

VOLUMES_MAX = 1000  # a shell shows no more, and reading more would take too long
TIMEOUT_S = 2.0


def one_of(words: Iterable[object]) -> Callable[[], list[str]]:
    """Offers these words."""
    return lambda: [str(word) for word in words]


def store_names() -> list[str]:
    """Offers the installed store drivers."""
    from sheepdog_cli.sheep.options import installed

    return list(installed("store"))


def volume_names(ctx: Context) -> list[str]:
    """Offers the names of the cluster's volumes."""
    return list(dict.fromkeys(name for name, _ in _volumes(ctx)))


def snapshot_tags(ctx: Context) -> list[str]:
    """Offers the tags of the volume on the command line, or those of all volumes if none is there yet."""
    named = ctx.args[:1]  # the option lacks its value, so Typer has not assigned the arguments
    return list(dict.fromkeys(tag for name, tag in _volumes(ctx) if tag and named in ([], [name])))


def _volumes(ctx: Context) -> list[tuple[str, str]]:
    """(name, tag) of the volumes and snapshots; nothing if the cluster cannot be asked."""
    from sheepdog.client import admin, volume
    from sheepdog.model.ids import inode_oid
    from sheepdog.model.inode import FIELDS_BYTES, InodeHeader

    found: list[tuple[str, str]] = []
    try:
        session = open_session(_given(ctx, "address"), _given(ctx, "port"), _given(ctx, "certificate"))
        with Connection(session.address, connect=with_timeout(session.connect, TIMEOUT_S)) as connection:
            for vid in admin.used_vids(connection.request)[:VOLUMES_MAX]:
                header = InodeHeader.unpack(volume.read_object(connection.request, inode_oid(vid), FIELDS_BYTES))
                if header.name:
                    found.append((os.fsdecode(header.name), os.fsdecode(header.tag)))
    except SheepdogError, OSError, ValueError, Quit:
        pass  # what was found so far is still right
    return found


def _given(ctx: Any, name: str) -> Any:  # Any: a parent context is of Typer's private click; options differ in type
    """The value of a common option, which may stand before or behind the command's words."""
    while ctx is not None and ctx.params.get(name) is None:
        ctx = ctx.parent
    return None if ctx is None else ctx.params[name]
