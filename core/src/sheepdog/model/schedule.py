"""Schedules of recurring snapshots or ``dog`` commands. Each is stored as a setting.

Times are local wall-clock times on the sheep's host, so 02:30 stays 02:30 during daylight saving time.
"""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import datetime, timedelta
from fnmatch import translate

from sheepdog.errors import InvalidParameters, ProtocolError
from sheepdog.model.labels import shown
from sheepdog.model.rates import parse_seconds
from sheepdog.model.retention import Retention

PERIODS = ("hourly", "daily", "weekly", "monthly", "yearly")
INTERVAL_S_MIN = 10
INTERVAL_S_MAX = 10 * 366 * 24 * 3600
EVERY_HINT = "use hour, day, week, month, year, or a duration such as 15m"
_WORDS = dict(zip(("hour", "day", "week", "month", "year"), PERIODS, strict=True))
_AT_FORMS = dict(zip(PERIODS, (":30", "02:30", "sun 02:30", "15 02:30 (1 to 28)", "02:30"), strict=True))

TAG_PREFIX = "auto-"
_MINUTE = f"{TAG_PREFIX}%Y-%m-%dT%H:%MZ"
_SECOND = f"{TAG_PREFIX}%Y-%m-%dT%H:%M:%SZ"

COMMANDS = (
    ("backup", "run"), ("backup", "check"), ("backup", "forget"), ("vdi", "mirror"), ("vdi", "check"),
    ("cluster", "check"), ("cluster", "reweight"), ("node", "scrub"),
)  # fmt: skip
"""The ``dog`` commands that can be scheduled.

Any administrator of the cluster may schedule them, and must not gain control of the hosts that way. So none of them
writes arbitrary content to a host's files.
"""

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_AT = re.compile(r"(?:([a-z]+|[0-9]{1,2})\s+)?([0-9]{1,2})?:([0-9]{2})", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class At:
    """A time within the period. ``day`` is the day of the week (0 is Monday) or of the month (1 to 28)."""

    minute: int = 0
    hour: int = 0
    day: int = 0


def parse_at(text: str, every: str) -> At | None:
    """Parses ``02:30``, ``sun 02:30`` (weekly), ``15 02:30`` (monthly) or ``:30`` (hourly); ``None`` if invalid."""
    match = _AT.fullmatch(text.strip())
    if match is None:
        return None
    day, hour, minute = match[1], match[2], int(match[3])
    if minute > 59 or int(hour or 0) > 23 or (hour is None) != (every == "hourly") or every not in PERIODS:
        return None
    number = 1 if every == "monthly" else 0
    if day is not None:
        if every == "weekly" and day[:3].lower() in DAYS:
            number = DAYS.index(day[:3].lower())
        elif every == "monthly" and day.isdigit() and 1 <= int(day) <= 28:
            number = int(day)
        else:
            return None
    return At(minute, int(hour or 0), number)


def parse_every(text: str) -> str:
    """One of ``PERIODS``, or a number of seconds, for a period as an operator types it.

    :raises InvalidParameters: it is not a period.
    """
    word = text.strip().lower()
    word = _WORDS.get(word, word)
    if word in PERIODS:
        return word
    seconds = parse_seconds(word)
    if seconds is None or seconds > INTERVAL_S_MAX:
        raise InvalidParameters(f"Invalid period '{text}': {EVERY_HINT}")
    if seconds < INTERVAL_S_MIN:
        raise InvalidParameters(f"Invalid period '{text}': the minimum is {INTERVAL_S_MIN} seconds")
    return str(round(seconds))


def time_in(text: str | None, every: str) -> At:
    """As ``parse_at``; ``None`` is the start of the period.

    :raises InvalidParameters: the period has no such time.
    """
    at = parse_at(text, every) if text is not None else At()
    if at is not None:
        return at
    if every not in PERIODS:
        raise InvalidParameters(f"--at {text} cannot be combined with --every {every} seconds")
    raise InvalidParameters(f"Invalid time '{text}': with the period {every}, use the form {_AT_FORMS[every]}")


@dataclass(frozen=True, slots=True)
class Schedule:
    """A schedule of snapshots or of a command.

    :param every: one of ``PERIODS``, or a number of seconds.
    :param since: when the schedule was created. Earlier due times do not count as missed.
    :param command: the arguments of ``dog``. If it is empty, the schedule takes snapshots of the volumes that its name
        selects, or of those with the ``labels``.
    :param together: whether the snapshots are crash-consistent with each other.
    :param skip: whether to skip a run that is more than 15 minutes late.
    :param tenant: the ``key`` of the scope whose tenant has created it; empty for an operator's schedule.
    :param quota_bytes: the quota of that scope if it has no token. Otherwise the token's current quota applies.
    :param by_token: whether it runs only while the scope has a valid token.
    """

    every: str
    at: At = field(default_factory=At)
    retention: Retention = field(default_factory=Retention)
    since: float = 0.0
    command: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    together: bool = False
    skip: bool = False
    tenant: str = ""
    quota_bytes: int | None = None
    by_token: bool = False

    def pack(self) -> str:
        """The text of the setting."""
        fields = asdict(self)
        if not self.tenant:
            del fields["tenant"], fields["quota_bytes"], fields["by_token"]
        return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))

    def last(self, now: float) -> float:
        """When it was due last, ``now`` included."""
        return max(when for when in self._around(now) if when <= now)

    def next(self, now: float) -> float:
        """When it is due next."""
        return min(when for when in self._around(now) if when > now)

    def _around(self, now: float) -> list[float]:
        if self.every not in PERIODS:
            step = max(int(self.every), INTERVAL_S_MIN)
            return [now // step * step, (now // step + 1) * step]
        here, at = time.localtime(now), self.at
        if self.every == "hourly":
            start = int(now) - 60 * here.tm_min - here.tm_sec + 60 * at.minute
            return [start - 3600.0, float(start), start + 3600.0]
        found = []
        for shift in (-1, 0, 1):
            year, month, day = here.tm_year, here.tm_mon, here.tm_mday
            if self.every == "daily":
                day += shift
            elif self.every == "weekly":
                day += at.day - here.tm_wday + 7 * shift
            elif self.every == "monthly":
                year, month = divmod(12 * year + month - 1 + shift, 12)
                month, day = month + 1, at.day or 1
            else:
                year, month, day = year + shift, 1, 1
            # For a time that occurs twice when daylight saving time ends, this gives the first. mktime may give either.
            found.append((datetime(year, month, 1, at.hour, at.minute) + timedelta(days=day - 1)).timestamp())
        return found


def unpack_schedule(text: str) -> Schedule:
    """Parses the text of a setting.

    :raises ProtocolError: it is not a schedule that this release supports.
    """
    try:
        fields = json.loads(text)
        at, retention = At(**fields.pop("at")), Retention(**fields.pop("retention"))
        schedule = Schedule(at=at, retention=retention, **fields)
        schedule.last(0.0)
    except (ValueError, TypeError, KeyError, AttributeError):
        raise ProtocolError(f"{text[:100]!r} is not a schedule that this release supports") from None
    return schedule


@dataclass(frozen=True, slots=True)
class Run:
    """The state of a schedule. ``due`` is the due time of its last run, or 0. ``error`` is why the next one fails."""

    due: float = 0.0
    ended: float = 0.0
    error: str = ""

    def pack(self) -> str:
        """The text of the setting."""
        return json.dumps(asdict(self), ensure_ascii=False, separators=(",", ":"))


def unpack_run(text: str | None) -> Run:
    """Parses the text of a setting. An invalid text counts as none."""
    try:
        fields = json.loads(text or "{}")
        return Run(float(fields.get("due", 0)), float(fields.get("ended", 0)), str(fields.get("error", "")))
    except (ValueError, TypeError, AttributeError):
        return Run()


def refusal(command: str) -> str | None:
    """Why the cluster does not run that command of dog; ``None`` if it does."""
    try:
        words = shlex.split(command)
    except ValueError as error:
        return f"it cannot be parsed: {error}"
    if tuple(words[:2]) not in COMMANDS:
        known = ", ".join(" ".join(pair) for pair in COMMANDS)
        return f"only these dog commands can be scheduled: {known}"
    if any("command:" in word for word in words):
        return "scheduled commands cannot run other programs: put the passphrase in a file"
    return None


def tag_of(due: float, suffix: str = "") -> str:
    """The tag of the snapshots that are due at that time."""
    form = _MINUTE if due % 60 == 0 else _SECOND
    return time.strftime(form, time.gmtime(due)) + suffix


def time_of(tag: str, suffix: str = "") -> float | None:
    """When a snapshot was due; ``None`` if no schedule with that suffix made it."""
    if not (tag.startswith(TAG_PREFIX) and tag.endswith(suffix)):
        return None
    tag = tag.removesuffix(suffix)
    try:
        when = time.strptime(tag, _MINUTE if tag.count(":") == 1 else _SECOND)
    except ValueError:
        return None
    from calendar import timegm

    return float(timegm(when))


def labelled_name(wanted: Mapping[str, str], prefix: str = "") -> str:
    """The name of a schedule for the volumes with these labels, and for a tenant also with its prefix."""
    return f"--label {shown(wanted)}" + (f" {prefix}*" if prefix else "")


def is_pattern(name: str) -> bool:
    """Whether the name is a pattern, which can match several volumes."""
    return any(mark in name for mark in "*?[")


def is_selector(name: bytes) -> bool:
    """Whether a schedule of that name selects volumes by a pattern or by labels. It belongs to no volume then."""
    return name.startswith(b"--label ") or is_pattern(name.decode("latin-1"))


def pattern(name: str) -> re.Pattern[str]:
    """Compiles a shell pattern for volume names. It is case-sensitive."""
    return re.compile(translate(name))
