"""``dog vdi schedule`` and ``dog cluster schedule``: what the cluster sees to by itself."""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple, NoReturn

from sheepdog.client.orders import change_settings, settings
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model import labels
from sheepdog.model.rates import parse_seconds
from sheepdog.model.retention import Retention
from sheepdog.model.schedule import (
    INTERVAL_S_MIN,
    PERIODS,
    At,
    Run,
    Schedule,
    is_pattern,
    parse_at,
    refusal,
    unpack_run,
    unpack_schedule,
)
from sheepdog.model.settings import NAME_BYTES_MAX, RUN, SCHEDULE, TASK, Change
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.retention import retention
from sheepdog_cli.dog.session import (
    EXIT_MISSING,
    EXIT_SYSTEM,
    Quit,
    Session,
    Usage,
    complain,
    fail,
    misuse,
    name_bytes,
    name_text,
    pad,
)
from sheepdog_cli.dog.vdi.common import check_there
from sheepdog_cli.dog.vdi.selection import wanted

_WORDS = {"hour": "hourly", "day": "daily", "week": "weekly", "month": "monthly", "year": "yearly"}
EVERY_HINT = "use hour, day, week, month, year, or a duration such as 15m"


class Planned(NamedTuple):
    """A schedule, and how it got on."""

    subject: str
    name: bytes
    schedule: Schedule
    run: Run


def run(session: Session) -> None:
    subject = SCHEDULE if session.command.family == "vdi" else TASK
    words = session.arguments
    try:
        if words == ["list"]:
            _print(session, sorted(_known(session), key=lambda planned: (planned.subject, planned.name)))
        elif words[:1] == ["remove"]:
            _remove(session, subject, words[1:])
        elif subject == SCHEDULE:
            _schedule_snapshots(session, words)
        else:
            _schedule_command(session, words)
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    except (RequestError, ProtocolError) as error:
        fail(f"Failed to change the schedule: {error}")


def _known(session: Session) -> Iterator[Planned]:
    for subject in (SCHEDULE, TASK):
        runs = settings(session.call, subject + RUN)
        for name, (_, text) in settings(session.call, subject).items():
            yield Planned(subject, name, unpack_schedule(text), unpack_run(runs.get(name, (0, None))[1]))


def _remove(session: Session, subject: str, names: Sequence[str]) -> None:
    if not names:
        raise Usage
    known = settings(session.call, subject)
    for shown in names:
        if name_bytes(shown) not in known:
            fail(f"There is no schedule {shown}; 'dog {session.command.title} list' shows all schedules", EXIT_MISSING)
    keys = [(kind, name_bytes(shown)) for shown in names for kind in (subject, subject + RUN)]
    change_settings(session.call, [Change(*key, None) for key in keys])


def _schedule_snapshots(session: Session, names: Sequence[str]) -> None:
    asked = wanted(session)
    if asked and names:
        misuse("Please specify vdis, or --label, not both")
    if not asked and not names:
        raise Usage
    kept = retention(session)
    every = _every(session) if "every" in session.options else _shortest(kept)
    schedule = Schedule(
        every, _at(session, every), kept, time.time(), labels=asked,
        together="together" in session.options, skip="skip-missed" in session.options,
    )  # fmt: skip
    if asked:
        names = [f"--label {labels.shown(asked)}"]
    else:
        try:
            check_there(session, [name for name in names if not is_pattern(name)])
        except Quit:
            complain("Nothing was scheduled. A pattern such as 'db-*' also matches volumes that are created later")
            raise
    _set(session, SCHEDULE, names, schedule)


def _schedule_command(session: Session, words: Sequence[str]) -> None:
    if len(words) != 2:
        raise Usage
    name, command = words
    if "every" not in session.options:
        misuse("Please specify --every: " + EVERY_HINT)
    _check_command(command)
    every = _every(session)
    skip = "skip-missed" in session.options
    schedule = Schedule(every, _at(session, every), since=time.time(), command=command, skip=skip)
    _set(session, TASK, [name], schedule)


def _set(session: Session, subject: str, names: Sequence[str], schedule: Schedule) -> None:
    text = schedule.pack()
    long = next((name for name in names if len(name_bytes(name)) > NAME_BYTES_MAX), None)
    if long is not None:
        misuse(f"A name has at most {NAME_BYTES_MAX} bytes: {long[:40]}...")
    change_settings(session.call, [Change(subject, name_bytes(name), text) for name in names])
    if session.options.verbose:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(schedule.next(time.time())))
        sys.stdout.write(f"First run at {when}\n")


def _check_command(command: str) -> None:
    """The cluster will run it.

    :raises Usage: it will not; said on stderr.
    """
    if command.startswith("dog "):
        misuse(f"Please omit 'dog': {shlex.quote(command.removeprefix('dog ').strip())}")
    reason = refusal(command)
    if reason is not None:
        misuse(f"'{command}' cannot be scheduled: {reason}")


def _every(session: Session) -> str:
    """:raises Usage: it makes no sense; said on stderr."""
    text: str = session.options.get("every")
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


def _shortest(kept: Retention) -> str:
    """How often there must be a snapshot for what is to be kept."""
    for period in PERIODS:
        if getattr(kept, period):
            return period
    misuse("Please specify a retention, such as --hourly 24 --daily 30, or --every")


def _at(session: Session, every: str) -> At:
    text = session.options.get("at")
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


def _print(session: Session, planned: Sequence[Planned]) -> None:
    now = time.time()
    if session.options.json:
        print_json([_document(one, now) for one in planned])
        return
    out = sys.stdout.write
    if session.options.raw:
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
