"""``dog vdi trash``: deleted volumes that can still be restored (docs/trash.md)."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client.management import Trashed
from sheepdog.errors import ConfigError
from sheepdog.model.plural import plural
from sheepdog.model.trash import parse_retention, retention_text
from sheepdog.toolkit.volume_info import encode_name
from sheepdog_cli.dog.management import api_name, cluster, failing
from sheepdog_cli.dog.options import Force, Json, Raw
from sheepdog_cli.dog.output import QUESTION, confirm, minute_text, print_json
from sheepdog_cli.dog.session import (
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_USAGE,
    Quit,
    Session,
    column_width,
    fail,
    misuse,
    name_text,
    pad,
)
from sheepdog_cli.dog.vdi.delete import wait_freed
from sheepdog_cli.sizes import format_size

app = Typer(name="trash", help="List, restore or purge deleted volumes, or set how long they are kept.")


@app.command("list")
def list_trash(session: Session, raw: Raw = False, as_json: Json = False) -> None:
    """Show the volumes in the trash."""
    with failing("list the trash"):
        entries, retention_s = cluster(session).list_trash(), cluster(session).trash_retention()
    out = sys.stdout.write
    if as_json:
        print_json([asdict(entry) for entry in entries])
    elif raw:
        for entry in entries:
            out(f"{entry.id} {entry.size_bytes} {entry.deleted} {entry.expires} {_name(entry)}\n")
    elif not entries:
        out("The trash is empty.\n" if retention_s else "The trash is off; 'dog vdi trash keep 7d' turns it on.\n")
    else:
        width = column_width(map(_name, entries), 16)
        out(f"{'Name':{width}}  {'Size':>7}  {'Deleted':16}  {'Expires':16}  Id\n")
        for entry in entries:
            times = f"{minute_text(entry.deleted)}  {minute_text(entry.expires)}"
            out(f"{pad(_name(entry), width)}  {format_size(entry.size_bytes):>7}  {times}  {entry.id}\n")


@app.command("restore")
def restore(
    session: Session,
    which: Annotated[str, Argument(metavar="<name|id>")],
    name: Annotated[str | None, Option("--as", metavar="name", help="give the volume another name")] = None,
) -> None:
    """Take a volume out of the trash."""
    with failing(f"restore {which}"):
        entries = _matching(cluster(session).list_trash(), which)
        if len(entries) > 1:
            ids = ", ".join(f"{entry.id} (deleted {minute_text(entry.deleted)})" for entry in entries)
            fail(f"The trash has {len(entries)} volumes named {which}; give one of their ids: {ids}", EXIT_USAGE)
        volume = cluster(session).restore_volume(entries[0], api_name(name or ""))
    sys.stdout.write(f"{name_text(encode_name(volume.name))} is restored.\n")


@app.command("purge")
def purge(
    session: Session,
    which: Annotated[list[str] | None, Argument(metavar="[name|id]")] = None,
    everything: Annotated[bool, Option("--all", help="empty the whole trash")] = False,
    force: Force = False,
) -> None:
    """Permanently delete volumes that are in the trash."""
    if bool(which) == everything:
        misuse("Please specify either the volumes or --all")
    with failing("purge the trash"):
        entries = cluster(session).list_trash()
        if which:
            entries = list(dict.fromkeys(entry for one in which for entry in _matching(entries, one)))
        if entries and not force:
            names = ", ".join(map(_name, entries))
            confirm(f"This permanently deletes {plural(len(entries), 'volume')}: {names}.\n{QUESTION}")
        jobs = [(entry, cluster(session).purge_volume(entry)) for entry in entries]
    if not all(wait_freed(session, _name(entry), job) for entry, job in jobs):
        raise Quit(EXIT_FAILURE)


@app.command("keep")
def keep(session: Session, duration: Annotated[str | None, Argument(metavar="[time|off]")] = None) -> None:
    """Set or show how long deleted volumes stay in the trash, such as 12h or 7d."""
    try:
        seconds = None if duration is None else parse_retention(duration)
    except ConfigError as error:
        fail(f"Failed to set the retention: {error}", EXIT_USAGE)
    with failing(f"{'read' if seconds is None else 'set'} the retention"):
        if seconds is None:
            seconds = cluster(session).trash_retention()
        else:
            cluster(session).set_trash_retention(seconds)
    kept = f"Deleted volumes stay in the trash for {retention_text(seconds)}."
    sys.stdout.write(f"{kept if seconds else 'The trash is off, so deletions are permanent.'}\n")


def _matching(entries: Sequence[Trashed], which: str) -> list[Trashed]:
    """:raises Quit: no entry has that id or name; the error was printed."""
    found = [entry for entry in entries if entry.id == which.strip().lower()]
    found = found or [entry for entry in entries if entry.name == api_name(which)]
    if not found:
        fail(f"The trash has no volume {which}; see 'dog vdi trash list'", EXIT_MISSING)
    return found


def _name(entry: Trashed) -> str:
    return name_text(encode_name(entry.name))
