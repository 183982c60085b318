"""``dog cluster census`` (docs/census.md)."""

from __future__ import annotations

import sys
from dataclasses import asdict, astuple
from typing import Annotated

from typer import Option, Typer

from sheepdog.client.management import Census, Client
from sheepdog.model.census_health import counts_text
from sheepdog.model.health import BROKEN, DEGRADED, HEALTHY
from sheepdog_cli.dog import management
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, as_text, complain, fail

ATTEMPTS = 30  # each takes up to 12 s while a large cluster counts for the first time

app = Typer()


@app.command("census")
def census(
    session: Session,
    everything: Annotated[bool, Option("--all", help="also list the volumes whose objects are all complete")] = False,
    raw: Raw = False,
    as_json: Json = False,
) -> None:
    """Count the objects that lack replicas or shards; exit code 0 none, 1 some, 2 unreadable."""
    with failing("count the objects"):
        found = _counted(management.cluster(session), everything=everything)
    if not found.counted:
        fail(f"The objects were not counted: {found.reason}", EXIT_SYSTEM)
    if as_json:
        print_json(asdict(found))
    elif raw:
        rows = [
            (found.objects, "total"),
            *((one.objects, f"{one.vid:x} {as_text(one.label)}") for one in found.volumes),
        ]
        sys.stdout.writelines(f"{' '.join(map(str, astuple(counts)))} {what}\n" for counts, what in rows)
    else:
        _print(found)
    if found.silent:
        complain(f"These figures leave out the shards of {', '.join(found.silent)}, which does not answer")
    counts = found.objects
    raise Quit(BROKEN if counts.unreadable else HEALTHY if counts.complete == counts.total else DEGRADED)


def _counted(cluster: Client, *, everything: bool) -> Census:
    for attempt in range(ATTEMPTS):
        found = cluster.census("all" if everything else "troubled")
        if found.state != "counting":
            break
        if not attempt:
            complain(f"Waiting: {found.reason}")
    return found


def _print(found: Census) -> None:
    sys.stdout.write(f"{counts_text(found.objects)}.\n")
    line = "{:>9}  {:>9}  {:>9}  {:>10}  {:12}  {}\n"
    if found.volumes:
        sys.stdout.write("\n" + line.format("Complete", "Misplaced", "Degraded", "Unreadable", "Redundancy", "Volume"))
    for one in sorted(found.volumes, key=lambda one: (one.name, not one.snapshot, one.snapshot)):
        sys.stdout.write(line.format(*astuple(one.objects), ", ".join(one.redundancies), as_text(one.label)))
