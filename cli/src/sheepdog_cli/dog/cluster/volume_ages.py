"""How old the last good backup and mirror state of each volume are, as ``dog cluster health`` shows it."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import NamedTuple

from sheepdog.errors import SheepdogError
from sheepdog.model.plural import plural
from sheepdog.model.protection import KINDS, LastGood, format_age, unpack_last_good
from sheepdog_cli.dog.management import settings
from sheepdog_cli.dog.session import Session, as_text, name_text

SHOWN_MAX = 10  # without -v
AHEAD_S = 60.0  # tolerance for a timestamp in the future
_WORDS = {"backup": "last good backup", "mirror": "last mirror state"}


class Age(NamedTuple):
    """The last good backup or mirror state of one volume. ``kind`` is ``backup`` or ``mirror``."""

    name: str
    kind: str
    last: LastGood

    def text(self, now: float) -> str:
        seconds = now - self.last.time
        when = f"{format_age(seconds)} ago" if seconds > -AHEAD_S else "of unknown age: a clock was wrong"
        return f"{self.name}: {_WORDS[self.kind]} {when}, {as_text(self.last.where)}"

    def document(self, now: float) -> dict[str, object]:
        last = self.last
        return {"name": self.name, "kind": self.kind, "time": last.time, "age": now - last.time, "where": last.where}


def ages(session: Session) -> list[Age]:
    """All ages: the unknown ones, then the oldest first. The list is empty if the sheep cannot provide them now."""
    try:
        found = [
            Age(name_text(name), kind, last)
            for kind, subject in KINDS.items()
            for name, (_, text) in settings(session.call, subject).items()
            if (last := unpack_last_good(text)) is not None
        ]
    except SheepdogError:
        return []
    future = time.time() + AHEAD_S
    return sorted(found, key=lambda age: (age.last.time < future, age.last.time, age.name))


def print_ages(found: Sequence[Age], *, raw: bool, verbose: bool) -> None:
    """Prints the ages as lines of the health report, with severity 0."""
    now = time.time()
    shown = found if raw or verbose else found[:SHOWN_MAX]
    for age in shown:
        sys.stdout.write(f"0 {age.kind} {age.text(now)}\n" if raw else f"  {age.text(now)}\n")
    if len(shown) < len(found):
        sys.stdout.write(f"  and {plural(len(found) - len(shown), 'newer one')}; use -v to show all\n")
