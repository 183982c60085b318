"""The order of the changes of one object."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sheepdog.daemon.data.objects.queues import ObjectQueues
from sheepdog.wire.results import Result

OID = 7
spans = st.none() | st.builds(lambda at, slow: (at, at + 2, slow), st.integers(0, 6), st.booleans())


def conflict(one, other):
    return one is None or other is None or ((one[2] or other[2]) and one[0] < other[1] and other[0] < one[1])


@given(st.lists(st.tuples(spans, st.booleans()) | st.integers(0, 5), max_size=40))
def test_order(steps):
    """Changes begin in the order in which they entered, never beside one that conflicts, and all of them end."""
    queues, running, begun, ended = ObjectQueues(), [], [], []
    entered = 0

    def start(number, span, at_once, finish):
        assert not any(conflict(span, other) for other, _ in running)
        begun.append(number)
        if at_once:
            finish(0)
        else:
            running.append((span, finish))

    for step in steps:
        if isinstance(step, tuple):
            queues.enter(OID, lambda finish, how=(entered, *step): start(*how, finish), ended.append, step[0])
            entered += 1
        elif running:
            running.pop(step % len(running))[1](0)
    while running:
        running.pop()[1](0)

    assert (begun, ended) == (list(range(entered)), [0] * entered)
    assert OID not in queues


def test_slow_writes_to_other_bytes_run_together():
    """They do so in any order, because QEMU may send a batch of sequential writes backwards."""
    queues = ObjectQueues()

    assert [queues.join(OID, (at, at + 2, True)) for at in (4, 2, 8, 0, 3)] == [True, True, True, True, False]


def test_change_that_raises():
    """It fails alone, and the next one runs."""
    queues, held, results = ObjectQueues(), [], []
    queues.enter(OID, held.append, results.append)
    queues.enter(OID, lambda finish: 1 / 0, results.append)
    queues.enter(OID, lambda finish: finish(0), results.append)
    held[0](0)

    assert sorted(results) == [0, 0, Result.SYSTEM_ERROR] and OID not in queues


def test_finishing_twice():
    """It is a broken invariant."""
    queues, held = ObjectQueues(), []
    queues.enter(OID, held.append, lambda _: None)
    held[0](0)

    with pytest.raises(AssertionError, match="twice"):
        held[0](0)
