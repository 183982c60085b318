"""The history checker finds planted faults, and accepts what a correct cluster may do."""

from __future__ import annotations

import random

import pytest

from . import blocks
from .blocks import BLOCK_BYTES, GARBAGE, ZERO, Value
from .consistency import DISAGREEMENT, FALSE_ZEROS, LATE_WRITE, STALE_READ, UNKNOWN_DATA, violations
from .history import Kind, Request, Volume

HEALTHY_AT = [100.0]


def write(number: int, start: float, end: float, guest: str = "a", *, ok: bool = True) -> Request:
    return Request(Kind.WRITE, guest, 0, start, end, count=1, number=number, acknowledged=ok)


def clear(kind: Kind, start: float, end: float) -> Request:
    return Request(kind, "a", 0, start, end, count=1, acknowledged=True)


def read(value: Value, start: float, end: float | None = None) -> Request:
    return Request(Kind.READ, "reader", 1, start, end or start + 0.5, count=1, acknowledged=True, values=[value])


def broken_rules(requests: list[Request], initial: Value = ZERO) -> list[str]:
    return [violation.rule for violation in violations(Volume("disk", 1, [initial], requests), HEALTHY_AT)]


CORRECT = {
    "new volume": [read(ZERO, 1)],
    "last write": [write(1, 1, 2), write(2, 3, 4), read(2, 5)],
    "reads during a write": [write(1, 1, 2), write(2, 3, 9), read(2, 4), read(1, 5), read(frozenset({1, 2}), 6)],
    "overlapping writes": [write(1, 1, 4), write(2, 2, 5, "b"), read(1, 6), read(1, 7)],
    "trim that does nothing": [write(1, 1, 2), clear(Kind.TRIM, 3, 4), read(1, 5)],
    "trim that clears": [write(1, 1, 2), clear(Kind.TRIM, 3, 4), read(ZERO, 5)],
    "failed write flickers": [write(1, 1, 2), write(2, 3, 4, ok=False), read(2, 5), read(1, 6), read(2, 101)],
    "failed write lands late": [write(1, 1, 2, ok=False), write(2, 3, 4, "b"), read(1, 5)],
}
PLANTED = {
    "lost write": (STALE_READ, [write(1, 1, 2), write(2, 3, 4), read(1, 5)]),
    "lost first write": (FALSE_ZEROS, [write(1, 1, 2), read(ZERO, 3)]),
    "lost zeroes": (STALE_READ, [write(1, 1, 2), clear(Kind.ZEROES, 3, 4), read(1, 5)]),
    "late trim": (FALSE_ZEROS, [clear(Kind.TRIM, 1, 2), write(1, 3, 4), read(ZERO, 5)]),
    "stale shard": (STALE_READ, [write(1, 1, 2), write(2, 3, 4), read(frozenset({1, 2}), 5)]),
    "garbage": (UNKNOWN_DATA, [write(1, 1, 2), read(frozenset({1, GARBAGE}), 3)]),
    "data of another volume": (UNKNOWN_DATA, [read(7, 1)]),
    "write after a snapshot": (UNKNOWN_DATA, [read(1, 1), write(1, 3, 4)]),
    "divergent replicas": (DISAGREEMENT, [write(1, 1, 4), write(2, 2, 5, "b"), read(1, 6), read(2, 7)]),
    "divergent after a failed write": (
        DISAGREEMENT,
        [write(1, 1, 2), write(2, 3, 4, ok=False), read(2, 101), read(1, 102)],
    ),
    "failed write returns": (STALE_READ, [write(1, 1, 2, ok=False), write(2, 101, 102, "b"), read(1, 103)]),
    "unfenced write": (LATE_WRITE, [write(1, 1, 2, ok=False), write(2, 3, 4), read(1, 5)]),
}


@pytest.mark.parametrize("name", CORRECT)
def test_accepts(name: str) -> None:
    """A history that a correct cluster can produce has no violation."""
    assert broken_rules(CORRECT[name]) == []


@pytest.mark.parametrize("name", PLANTED)
def test_finds(name: str) -> None:
    """Each planted fault is found, and named by the rule that it breaks."""
    rule, requests = PLANTED[name]

    assert broken_rules(requests) == [rule]


def test_clones() -> None:
    """A clone holds the data of its snapshot until that is overwritten."""
    assert broken_rules([read(5, 1), write(6, 2, 3), read(6, 4)], initial=5) == []
    assert broken_rules([read(ZERO, 1)], initial=5) == [FALSE_ZEROS]
    assert broken_rules([write(6, 2, 3), read(5, 4)], initial=5) == [STALE_READ]


@pytest.mark.parametrize("seed", range(20))
def test_linearizable_histories(seed: int) -> None:
    """Overlapping requests on a real register never raise a false alarm."""
    chance, value, requests = random.Random(seed), ZERO, []
    for moment in range(1, 90):
        start, end = moment - chance.uniform(0, 5), moment + chance.uniform(0, 5)
        if (draw := chance.random()) < 0.5:
            requests.append(read(value, start, end))
        elif draw < 0.9:
            value = moment
            requests.append(write(value, start, end, f"guest{moment}", ok=chance.random() < 0.8))
        else:
            value = ZERO
            requests.append(clear(chance.choice((Kind.TRIM, Kind.ZEROES)), start, end))

    assert broken_rules(requests) == []


def test_report() -> None:
    """A violation shows the requests that prove it, and what the read saw."""
    (violation,) = violations(Volume("disk", 1, requests=PLANTED["lost write"][1]), [])

    lines = str(violation).splitlines()
    assert "write #1" in lines[1] and "write #2" in lines[2] and lines[3].endswith("on host 1: ok, saw [1]")


def test_blocks_name_their_writes() -> None:
    """Whole, torn, misplaced and damaged blocks are told apart."""
    one, two, half = blocks.encode(1, 8, 1), blocks.encode(2, 8, 1), BLOCK_BYTES // 2

    assert blocks.decode(8, blocks.encode(3, 8, 2) + bytes(BLOCK_BYTES)) == [3, 3, ZERO]
    assert blocks.decode(8, one[:half] + two[half:]) == [{1, 2}]
    assert blocks.decode(9, one) == [{GARBAGE}]
    assert blocks.decode(8, one[256:512] + one[:256] + one[512:]) == [{1, GARBAGE}]
    assert blocks.decode(8, one[:-1] + b"\xff") == [{1, GARBAGE}]
