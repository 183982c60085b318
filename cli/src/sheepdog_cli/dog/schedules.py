"""What ``dog vdi schedule`` and ``dog cluster schedule`` share: periods, and storing and listing schedules."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated, NamedTuple, NoReturn

from typer import Option

from sheepdog.client.orders import change_settings, settings
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model.rates import parse_seconds
from sheepdog.model.schedule import (
    INTERVAL_S_MIN,
    PERIODS,
    At,
    Run,
    Schedule,
    parse_at,
    unpack_run,
    unpack_schedule,
)
from sheepdog.model.settings import NAME_BYTES_MAX, RUN, SCHEDULE, TASK, Change
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import (
    EXIT_MISSING,
    EXIT_SYSTEM,
    Quit,
    Session,
    Usage,
    fail,
    misuse,
    name_bytes,
    name_text,
    pad,
)

_WORDS = {"hour": "hourly", "day": "daily", "week": "weekly", "month": "monthly", "year": "yearly"}
EVERY_HINT = "use hour, day, week, month, year, or a duration such as 15m"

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


class Planned(NamedTuple):
    """A schedule, and how it got on."""

    subject: str
    name: bytes
    schedule: Schedule
    run: Run


@contextmanager
def failing() -> Iterator[None]:
    """A request that fails inside ends the command."""
    try:
        yield
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    except (RequestError, ProtocolError) as error:
        fail(f"Failed to change the schedule: {error}")


def _known(session: Session) -> Iterator[Planned]:
    for subject in (SCHEDULE, TASK):
        runs = settings(session.call, subject + RUN)
        for name, (_, text) in settings(session.call, subject).items():
            yield Planned(subject, name, unpack_schedule(text), unpack_run(runs.get(name, (0, None))[1]))


def remove(session: Session, subject: str, names: Sequence[str], command: str) -> None:
    """Removes the schedules of these names, or none if one of them does not exist."""
    if not names:
        raise Usage
    known = settings(session.call, subject)
    for shown in names:
        if name_bytes(shown) not in known:
            fail(f"There is no schedule {shown}; '{command} list' shows all schedules", EXIT_MISSING)
    keys = [(kind, name_bytes(shown)) for shown in names for kind in (subject, subject + RUN)]
    change_settings(session.call, [Change(*key, None) for key in keys])


def store(session: Session, subject: str, names: Sequence[str], schedule: Schedule, *, verbose: bool) -> None:
    """Stores the schedule under each of the names."""
    text = schedule.pack()
    long = next((name for name in names if len(name_bytes(name)) > NAME_BYTES_MAX), None)
    if long is not None:
        misuse(f"A name has at most {NAME_BYTES_MAX} bytes: {long[:40]}...")
    change_settings(session.call, [Change(subject, name_bytes(name), text) for name in names])
    if verbose:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(schedule.next(time.time())))
        sys.stdout.write(f"First run at {when}\n")


def period(text: str) -> str:
    """The period that the value of ``--every`` names.

    :raises Usage: it makes no sense; said on stderr.
    """
    word = text.strip().lower()
    word = _WORDS.get(word, word)
    if word in PERIODS:
        return word
    seconds = parse_seconds(word)
    if seconds is None:
        misuse(f"Invalid period '{text}': {EVERY_HINT}")
    if seconds < INTERVAL_S_MIN:
        misuse(f"Invalid period '{text}': the minimum is {INTERVAL_S_MIN} seconds")
    return str(round(seconds))


def moment(text: str | None, every: str) -> At:
    """The time within the period that the value of ``--at`` names."""
    if text is None:
        return At()
    at = parse_at(text, every)
    if at is None:
        _refuse_at(text, every)
    return at


def _refuse_at(text: str, every: str) -> NoReturn:
    forms = {
        "hourly": ":30",
        "daily": "02:30",
        "weekly": "sun 02:30",
        "monthly": "15 02:30 (1 to 28)",
        "yearly": "02:30",
    }
    if every not in forms:
        misuse(f"--at {text} cannot be combined with --every {every} seconds")
    misuse(f"Invalid time '{text}': with the period {every}, use the form {forms[every]}")


# ---- listing


def show(session: Session, *, raw: bool, as_json: bool) -> None:
    """Prints the schedules of both kinds."""
    planned = sorted(_known(session), key=lambda one: (one.subject, one.name))
    now = time.time()
    if as_json:
        print_json([_document(one, now) for one in planned])
        return
    out = sys.stdout.write
    if raw:
        for one in planned:
            done, following = round(one.run.due), round(one.schedule.next(now))
            out(f"{name_text(one.name)} {done} {following} {one.schedule.every} {_what(one.schedule)}\n")
        return
    if not planned:
        out("Nothing is scheduled.\n")
        return
    out("Name                  Last              Next              What\n")
    for one in planned:
        last = _when(one.run.due) if one.run.due else "never"
        out(f"{pad(name_text(one.name), 20)}  {last:16}  {_when(one.schedule.next(now))}  {_what(one.schedule)}\n")
        if one.run.error:
            out(f"  ! failed at {_when(one.run.ended)}, and will be retried: {one.run.error}\n")


def _when(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def _what(schedule: Schedule) -> str:
    if schedule.command:
        return f"dog {schedule.command}"
    kept = f"kept: {schedule.retention}" if schedule.retention else "all are kept"
    return f"snapshots{' of one moment' if schedule.together else ''}, {kept}"


def _document(planned: Planned, now: float) -> dict[str, object]:
    schedule, done = planned.schedule, planned.run
    return {
        "name": os.fsdecode(planned.name),
        "command": schedule.command or None,
        "every": schedule.every if schedule.every in PERIODS else int(schedule.every),
        "labels": schedule.labels,
        "keep": {name: getattr(schedule.retention, name) for name in ("last", *PERIODS)},
        "together": schedule.together,
        "skip_missed": schedule.skip,
        "last": done.due or None,
        "next": schedule.next(now),
        "error": done.error or None,
    }
