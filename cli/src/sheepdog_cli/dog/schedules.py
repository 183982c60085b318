"""What ``dog vdi schedule`` and ``dog cluster schedule`` share: their options, and removing and listing schedules."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Annotated, Literal

from typer import Option

from sheepdog.client.management import NotFound, Schedule
from sheepdog.model.schedule import PERIODS
from sheepdog.toolkit.volume_info import encode_name
from sheepdog_cli.dog.management import api_name, cluster
from sheepdog_cli.dog.output import minute_text, print_json
from sheepdog_cli.dog.session import EXIT_MISSING, Session, Usage, as_text, column_width, fail, name_text, pad

Every = Annotated[
    str | None,
    Option("--every", metavar="period", help="period: hour, day, week, month, year, or a duration such as 15m"),
]
AtTime = Annotated[
    str | None,
    Option(
        "--at",
        metavar="time",
        help="when to run: :30 (hourly), 02:30 (daily), 'sun 02:30' (weekly), '15 02:30' (monthly)",
    ),
]
SkipMissed = Annotated[bool, Option("--skip-missed", help="do not catch up on runs missed while the cluster was down")]


def remove(session: Session, kind: Literal["snapshots", "command"], names: Sequence[str], command: str) -> None:
    """Removes the schedules of these names, or none if one of them does not exist."""
    if not names:
        raise Usage
    try:
        cluster(session).remove_schedules(kind, list(map(api_name, names)), missing_ok=False)
    except NotFound as error:
        fail(f"{error}; '{command} list' shows all schedules", EXIT_MISSING)


def announce(schedule: Schedule, *, verbose: bool) -> None:
    """Says when a new schedule runs first."""
    if verbose:
        sys.stdout.write(f"First run at {minute_text(schedule.next)}\n")


# ---- listing


def show(session: Session, *, raw: bool, as_json: bool) -> None:
    """Prints the schedules of both kinds."""
    planned = cluster(session).list_schedules()
    if as_json:
        print_json([_document(one) for one in planned])
        return
    out = sys.stdout.write
    if raw:
        for one in planned:
            out(f"{_name(one)} {round(one.last)} {round(one.next)} {one.every} {_what(one)}\n")
        return
    if not planned:
        out("Nothing is scheduled.\n")
        return
    width = column_width(map(_name, planned), 20)
    out(f"{'Name':{width}}  Last              Next              What\n")
    for one in planned:
        last = minute_text(one.last) if one.last else "never"
        out(f"{pad(_name(one), width)}  {last:16}  {minute_text(one.next)}  {_what(one)}\n")
        if one.error:
            out(f"  ! failed at {minute_text(one.ended)}, and will be retried: {as_text(one.error)}\n")


def _name(schedule: Schedule) -> str:
    return name_text(encode_name(schedule.name))


def _what(schedule: Schedule) -> str:
    if schedule.command:
        return f"dog {schedule.command}"
    kept = f"kept: {schedule.keep}" if schedule.keep else "all are kept"
    return f"snapshots{' of one moment' if schedule.together else ''}, {kept}"


def _document(schedule: Schedule) -> dict[str, object]:
    return {
        "name": os.fsdecode(encode_name(schedule.name)),
        "command": schedule.command or None,
        "every": schedule.every if schedule.every in PERIODS else int(schedule.every),
        "labels": schedule.labels,
        "keep": {name: getattr(schedule.keep, name) for name in ("last", *PERIODS)},
        "together": schedule.together,
        "skip_missed": schedule.skip_missed,
        "last": schedule.last or None,
        "next": schedule.next,
        "error": schedule.error or None,
    }
