"""Stalls are judged by the limit of their fault, on healthy hosts only, and without the machine's own delay."""

from __future__ import annotations

import time

import pytest

from .availability import CLEAN_STOP_LIMIT_S, KILL_LIMIT_S, Delay, Outcome, Window, outcomes
from .clock import now
from .history import Kind, Request
from .machine import Counter

WINDOWS = [Window("term", 10, 20, (1,), CLEAN_STOP_LIMIT_S), Window("kill", 21, 30, (2,), KILL_LIMIT_S)]
IDLE = Delay()


def judged(host: int, start: float, end: float, delay: Delay = IDLE) -> list[Outcome]:
    return list(outcomes([Request(Kind.WRITE, "guest", host, start, end)], WINDOWS, lambda *_: delay))


@pytest.mark.parametrize(
    ("start", "end", "too_slow"),
    [(11, 11.4, False), (11, 11.6, True), (22, 23.9, False), (22, 24.1, True), (40, 49, False), (40, 51, True)],
)
def test_limits(start: float, end: float, too_slow: bool) -> None:
    """A request has the limit of the fault that it overlaps, and the general limit outside of faults."""
    assert [outcome.too_slow for outcome in judged(0, start, end)] == [too_slow]


def test_affected_hosts() -> None:
    """A host is exempt during its own fault, and only then."""
    assert judged(1, 9, 19) == []
    assert judged(1, 22, 29)[0].too_slow


def test_busy_machine() -> None:
    """The delay of the machine is subtracted from a wait, and the report shows both."""
    (excused,), (slow,) = judged(0, 11, 12, Delay(0.4, 0.2)), judged(0, 11, 13, Delay(0.4, 0.2))

    assert not excused.too_slow and slow.too_slow
    assert all(part in slow.timing() for part in ("stall 1.40 s", "waited 2.00 s", "0.40 s of CPU", "0.20 s of disk"))


def test_delay_of_an_interval() -> None:
    """A delay counts for the requests that it overlaps, even if it is sampled after they have ended."""
    counter, moments = Counter(), []
    for seconds in (1.0, 2.0, 4.0):
        time.sleep(0.001)  # makes the moments distinct on any clock
        moments.append(now())
        time.sleep(0.001)
        counter.add(seconds)

    assert counter.between(moments[1], moments[1]) == 2.0
    assert counter.between(moments[0], moments[1]) == 3.0
