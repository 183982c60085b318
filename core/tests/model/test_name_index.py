"""The index of names agrees with a search of all states, after any changes."""

from hypothesis import given
from hypothesis import strategies as st

from sheepdog.model.families import Families
from sheepdog.model.name_index import sort_key
from sheepdog.model.vdi_state import VdiState

NAMES = st.sampled_from([b"", b"a", b"a1", b"ab", b"b", b"\xff"])
VIDS = st.integers(1, 8)
STATES = st.builds(
    VdiState, vid=VIDS, name=NAMES, snap_id=st.integers(0, 300), snapshot=st.booleans(), deleted=st.booleans(),
    parent_vid=st.sampled_from([0, 100]),
)  # fmt: skip


@given(st.lists(STATES | VIDS), st.integers(0, 5), NAMES, NAMES, st.booleans())
def test_against_a_search(changes, built_at, prefix, start, snapshots):
    """It makes no difference when the index is built. A number among the changes forgets that vid."""
    families = Families()
    for count, change in enumerate(changes):
        if count == built_at:
            assert families.names is families.names
        families.pop(change) if isinstance(change, int) else families.put(change)

    living = sorted((state for state in families.states.values() if not state.deleted), key=sort_key)
    assert families.names.unnamed == {state.vid for state in living if not state.name}
    assert list(families.names.vids(prefix, snapshots=snapshots, start=start)) == [
        state.vid
        for state in living
        if state.name and state.name.startswith(prefix) and state.snapshot == snapshots and sort_key(state) >= start
    ]
