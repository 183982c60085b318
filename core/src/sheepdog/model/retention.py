"""Selects the snapshots or backups to keep: the last one of each of the newest hours, days, weeks and so on."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable
from dataclasses import asdict, astuple, dataclass

COUNT_MAX = 100_000  # of each kind

_PERIODS: dict[str, Callable[[time.struct_time], Hashable]] = {
    "hourly": lambda when: (*when[:4], when.tm_gmtoff),  # an hour comes twice when summer time ends
    "daily": lambda when: when[:3],
    "weekly": lambda when: time.strftime("%G %V", when),  # ISO 8601: a week begins on Monday
    "monthly": lambda when: when[:2],
    "yearly": lambda when: when[:1],
}


@dataclass(frozen=True, slots=True)
class Retention:
    """The number of periods of each kind to keep. ``last`` keeps the newest snapshots, whatever their times."""

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    yearly: int = 0

    def __bool__(self) -> bool:
        return any(astuple(self))

    def __str__(self) -> str:
        """Such as ``hourly 24, daily 30``."""
        return ", ".join(f"{name} {count}" for name, count in asdict(self).items() if count)

    @property
    def shortest_period(self) -> str | None:
        """The shortest period that is kept, which needs a snapshot each; ``None`` if no period is kept."""
        return next((period for period in _PERIODS if getattr(self, period)), None)

    def kept(self, times: Iterable[float]) -> set[float]:
        """Returns the times (seconds since 1970) of the snapshots to keep.

        The times come in the order in which the snapshots were made, which a wrong clock does not change. So the last
        one stays with any rule.

        Periods are those of the time zone of this host, and do not count if there is nothing in them.
        """
        newest = list(dict.fromkeys(reversed(list(times))))
        found = set(newest[: self.last])
        local = [(when, time.localtime(when)) for when in newest]
        for name, period in _PERIODS.items():
            count = getattr(self, name)
            last: dict[Hashable, float] = {}
            for when, parts in local:
                if len(last) == count:
                    break
                last.setdefault(period(parts), when)
            found.update(last.values())
        return found
