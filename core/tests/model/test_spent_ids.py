"""The set of spent vids returns what was put into it, in a few bytes for each."""

import random
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sheepdog.contracts.cluster import PAYLOAD_BYTES_MAX
from sheepdog.errors import ProtocolError
from sheepdog.model.families import Families
from sheepdog.model.spent_ids import PAGE_VIDS, SpentId, SpentIds
from sheepdog.model.vdi_state import VdiState
from sheepdog.model.vid_bitmap import VidBitmap

NEAR_A_BORDER = range(PAGE_VIDS - 8, PAGE_VIDS + 8)
steps = st.dictionaries(st.sampled_from(NEAR_A_BORDER), st.tuples(st.integers(1, 2), st.integers(0, 2)))


@given(steps, st.integers(0, 16))
def test_records_survive_runs_and_rows(chosen, split):
    """In whatever order they are added, and whether or not they continue their neighbours."""
    records = [SpentId(vid, vid - back, vid + jump % 2, jump < 2) for vid, (back, jump) in chosen.items()]
    made = SpentIds()
    pages = {*made.add(records[:split]), *made.add(records[split:])}
    spent, by_vid = SpentIds.of_rows(dict(map(made.row, pages))), {one.vid: one for one in records}

    assert len(spent) == len(made) == len(records)
    assert sorted(vid for vids in spent.ranges() for vid in vids) == sorted(by_vid)
    for vid in NEAR_A_BORDER:
        assert spent.get(vid) == by_vid.get(vid)
        ancestor = vid
        while ancestor in by_vid:
            ancestor = by_vid[ancestor].parent
        assert spent.unspent(vid) == ancestor


def test_a_circle_of_parents_ends():
    """A client can write any parent into an inode."""
    spent = SpentIds()
    spent.add([SpentId(5, 9, 1, True), SpentId(9, 5, 1, True)])

    assert spent.unspent(5) == 0


def test_the_worst_page():
    """Without any run, a vid takes less than 32 bytes in memory with its row, and the row fits into a broadcast."""
    chance, spent = random.Random(1), SpentIds()
    records = [SpentId(vid, chance.getrandbits(24), chance.getrandbits(32), True) for vid in range(PAGE_VIDS)]
    spent.add(records)
    key, text = spent.row(0)
    tracemalloc.start()
    loaded = SpentIds.of_rows({key: text})
    size_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert size_bytes + len(text) < 32 * len(loaded) and len(text) < PAYLOAD_BYTES_MAX // 2


@pytest.mark.parametrize("row", [{b"x": ""}, {b"1": "text"}, {b"1": "eJwDAAAAAAE="}])
def test_a_malformed_row(row):
    """It is refused, and never taken for some other vids."""
    with pytest.raises(ProtocolError):
        SpentIds.of_rows(row)


@given(st.integers(0, 5000), st.integers(0, 5000), st.sets(st.integers(0, 5000)))
def test_ranges_and_differences_of_bitmaps(start, stop, others):
    """They equal those of sets, also across the parts of a bitmap."""
    bitmap = VidBitmap([7])
    bitmap.add_range(range(start, stop))

    assert bitmap.without(VidBitmap(others)) == VidBitmap({7, *range(start, stop)} - others)


@given(st.lists(st.tuples(st.integers(0, 9), st.booleans()), min_size=1, max_size=9), st.data())
def test_a_splice_keeps_the_family_index(volumes, data):
    """The index equals one that was built without the volume. The parent 9 is unknown."""
    families, rebuilt = Families(), Families()
    for vid, (parent, deleted) in enumerate(volumes[:8], 1):
        families.put(VdiState(vid, parent_vid=parent if parent == 9 else parent % vid, deleted=deleted))
    gone = families.states[data.draw(st.sampled_from(sorted(families.states)))]
    for one in families.states.values():
        if one is not gone:
            parent = gone.parent_vid if one.parent_vid == gone.vid else one.parent_vid
            rebuilt.put(VdiState(one.vid, parent_vid=parent, deleted=one.deleted))
    families.splice(gone.vid)

    assert (families.states, families._lines, families.strangers) == (rebuilt.states, rebuilt._lines, rebuilt.strangers)
    assert all(families.children(vid) == rebuilt.children(vid) for vid in range(1, 10))
