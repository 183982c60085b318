"""``dog backup list``: lists the volumes that have backups, and the times of the backups."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable

from typer import Typer

from sheepdog.api import format_size
from sheepdog_backup import Backup, Damaged, newest, of_volume
from sheepdog_backup.commands.place import (
    Endpoint,
    Location,
    OfCluster,
    Repository,
    cluster_option,
    failing,
    open_backups,
    shown_time,
)
from sheepdog_cli.api import (
    EXIT_FAILURE,
    EXIT_MISSING,
    Json,
    OptionalName,
    PassphraseFile,
    Quit,
    Raw,
    as_text,
    classic,
    complain,
    fail,
    pad,
    print_json,
)

app = Typer()


@app.command("list", context_settings=classic("rhT"))
def list_backups(
    location: Location,
    name: OptionalName = None,
    cluster: OfCluster = None,
    passphrase_file: PassphraseFile = None,
    endpoint: Endpoint = None,
    raw: Raw = False,
    as_json: Json = False,
) -> None:
    """List the volumes that have backups, or all backups of one volume."""
    cluster = cluster_option(cluster)
    vault = open_backups(Repository(location, endpoint, passphrase_file))
    unread: list[Damaged] = []
    with failing():
        if name:
            found = list(of_volume(vault, name, unread, cluster=cluster))
            if not found and not unread:
                fail(f"There are no backups of {name}", EXIT_MISSING)
            _print_one(found, raw=raw, as_json=as_json)
        else:
            _print_all(
                sorted(newest(vault, unread, cluster=cluster), key=lambda pair: pair[0].name), raw=raw, as_json=as_json
            )
    for error in unread:
        complain(str(error))
    if unread:
        raise Quit(EXIT_FAILURE)


def _document(backup: Backup) -> dict[str, object]:
    return {
        "name": backup.name,
        "id": backup.run,
        "time": backup.time,
        "size": backup.size_bytes,
        "used": backup.used_bytes,
        "redundancy": backup.redundancy,
        "cluster": backup.cluster or None,
        "volume": backup.volume or None,
        "snapshots": [snapshot.tag for snapshot in backup.snapshots],
    }


def _cluster_column(backups: Iterable[Backup]) -> Callable[[str], str]:
    """A function that formats the cluster column of a line. The column is empty if there is only one cluster."""
    several = len({backup.cluster for backup in backups} - {""}) > 1
    return lambda cluster: f"  {cluster or '-'}" if several else ""


def _print_one(backups: list[Backup], *, raw: bool, as_json: bool) -> None:
    if as_json:
        print_json([_document(backup) for backup in backups])
        return
    column = _cluster_column(backups)
    if not raw:
        sys.stdout.write(f"Time              Id                         Size     Used{column('Cluster')}\n")
    for backup in backups:
        size, used = (format_size(number, raw) for number in (backup.size_bytes, backup.used_bytes))
        if raw:
            sys.stdout.write(f"{round(backup.time)} {backup.run} {size} {used}\n")
        else:
            line = f"{shown_time(backup.time)}  {backup.run:<22}  {size:>7}  {used:>7}"
            sys.stdout.write(f"{line}{column(backup.cluster)}\n")


def _print_all(found: list[tuple[Backup, int]], *, raw: bool, as_json: bool) -> None:
    if as_json:
        print_json([{**_document(backup), "backups": count} for backup, count in found])
        return
    column = _cluster_column(backup for backup, _ in found)
    width = max([24, *(len(os.fsencode(as_text(backup.name))) for backup, _ in found if sys.stdout.isatty())])
    if not raw:
        heading = f"{'Name':{width}}     Size     Used  Backups  Newest" + " " * 34 + column("Cluster")
        sys.stdout.write(heading.rstrip() + "\n")
    for backup, count in found:
        size, used = (format_size(number, raw) for number in (backup.size_bytes, backup.used_bytes))
        if raw:
            sys.stdout.write(f"{as_text(backup.name)} {size} {used} {count} {round(backup.time)} {backup.run}\n")
        else:
            line = f"{pad(backup.name, width)}  {size:>7}  {used:>7}  {count:>7}  {shown_time(backup.time)}"
            sys.stdout.write(f"{line}  {backup.run}{column(backup.cluster)}\n")
