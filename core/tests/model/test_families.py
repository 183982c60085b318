"""The index of families says what a plain walk from child to parent says."""

import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sheepdog.model.families import Families
from sheepdog.model.vdi_state import VdiState

VIDS = range(1, 9)

# (vid, parent, deleted); deleted None: the volume is forgotten. Parents have lower numbers, so there are no circles.
changes = st.lists(
    st.tuples(st.sampled_from(VIDS), st.integers(0, 7), st.none() | st.booleans()).filter(lambda one: one[1] < one[0]),
    max_size=30,
)


def heirs(states, vid):
    """The living volumes that descend from ``vid``, or from an unknown parent."""
    found = set()
    for state in states.values():
        ancestor = state
        while ancestor.vid != vid and ancestor.parent_vid in states:
            ancestor = states[ancestor.parent_vid]
        if not state.deleted and (ancestor.vid == vid or ancestor.parent_vid):
            found.add(state.vid)
    return found


def dead(states):
    """The volumes of families in which none is alive."""

    def first(vid):
        while states[vid].parent_vid in states:
            vid = states[vid].parent_vid
        return vid

    alive = {first(vid) for vid, state in states.items() if not state.deleted}
    return {vid for vid in states if first(vid) not in alive}


@settings(max_examples=300, derandomize=True)
@given(changes)
def test_plain_walk(changes):
    """Whatever comes in whatever order: volumes before their parents, other parents, deletions, forgotten numbers."""
    families, states = Families(), {}
    for vid, parent, deleted in changes:
        if deleted is None:
            families.pop(vid)
            states.pop(vid, None)
        else:
            states[vid] = VdiState(vid=vid, parent_vid=parent, deleted=deleted)
            families.put(states[vid])

        assert families.states == states
        for one in VIDS:
            found = list(families.living(one))
            assert sorted(found) == sorted(heirs(states, one))
            assert families.may_live_on(one) == bool(found)
            assert set(families.children(one)) == {state.vid for state in states.values() if state.parent_vid == one}
        extinct = [vid for family in families.extinct() for vid in family]
        assert sorted(extinct) == sorted(dead(states))


def test_nearest_first():
    """The volume itself, then its children, then theirs."""
    families = Families()
    for vid, parent in ((9, 0), (5, 9), (7, 9), (2, 7)):
        families.put(VdiState(vid=vid, parent_vid=parent))

    assert list(families.living(9)) == [9, 5, 7, 2]


def test_lines_that_end():
    """A caller that iterates over the living volumes can skip the descendants of one of them."""
    families = Families()
    for vid, parent in ((1, 0), (2, 1), (3, 2), (4, 1), (5, 4)):
        families.put(VdiState(vid=vid, parent_vid=parent))
    past = set()
    found = []
    for vid in families.living(1, past):
        found.append(vid)
        if vid == 2:
            past.add(vid)

    assert found == [1, 2, 4, 5]


def test_volumes_that_descend_from_each_other():
    """A cycle of parents, as from corrupt data, causes no endless search. Such volumes count as living."""
    families = Families()
    for vid, parent in ((1, 2), (2, 1), (3, 3)):
        families.put(VdiState(vid=vid, parent_vid=parent))
    assert list(families.living(1)) == [1, 2]
    for vid in (1, 2, 3):
        families.put(VdiState(vid=vid, parent_vid=3 - vid or 3, deleted=True))

    assert families.may_live_on(1)
    assert not list(families.living(1))
    for vid in (1, 2, 3):
        families.pop(vid)


@pytest.mark.parametrize("deleted", [False, True])
def test_cost(deleted):
    """Whether anything of a deleted volume lives on costs as much with 4,000 snapshots above and below as with 4."""

    def calls(count):
        families = Families()
        for vid in range(1, count):
            families.put(VdiState(vid=vid, parent_vid=vid - 1, deleted=deleted or vid == count // 2))
        made = []
        sys.setprofile(lambda frame, event, argument: made.append(event))
        try:
            families.may_live_on(count // 2)
        finally:
            sys.setprofile(None)
        return len(made)

    assert calls(4000) == calls(4)
