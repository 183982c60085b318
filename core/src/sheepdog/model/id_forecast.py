"""Predicts when the volume ids of a cluster or a tenant run out, from two samples of their use.

The older sample is between one and two weeks old, so the rate covers every day of the week, and follows a change of the
schedules within two weeks.
"""

from __future__ import annotations

import json
from typing import NamedTuple

DAY_S = 86_400
WINDOW_S = 7 * DAY_S
WARNING_DAYS = 365


class Sample(NamedTuple):
    """So many ids were used at that time, in seconds since 1970."""

    time_s: int
    used: int


def pack_samples(samples: list[Sample]) -> str:
    """The text of their row."""
    return json.dumps(samples, separators=(",", ":"))


def unpack_samples(text: str | None) -> list[Sample]:
    """Reads what ``pack_samples`` made; none for any other text."""
    try:
        return [Sample(int(time_s), int(used)) for time_s, used in json.loads(text or "[]")]
    except (TypeError, ValueError, OverflowError):
        return []


def sampled(samples: list[Sample], now: Sample) -> list[Sample]:
    """The samples to keep. Those that a wrong clock has put into the future are dropped."""
    past = [one for one in samples if one.time_s <= now.time_s + DAY_S and one.used <= now.used]
    return past if past and now.time_s - past[-1].time_s < WINDOW_S else [*past[-1:], now]


def days_left(samples: list[Sample], now: Sample, limit: int) -> int | None:
    """The days until ``limit`` ids are used; ``None`` if none are being used, or no sample is a week old."""
    if not samples or now.time_s - samples[0].time_s < WINDOW_S or now.used <= samples[0].used:
        return None
    return max(limit - now.used, 0) * (now.time_s - samples[0].time_s) // (now.used - samples[0].used) // DAY_S
