"""Map writes with gaps."""

from array import array

from hypothesis import given as for_all
from hypothesis import strategies as st

from sheepdog.model.map_writes import KEEP, given

ENTRIES = st.sampled_from((KEEP, KEEP, 0, 0xFFFFFF, 0xFFFFFF00, 0xFF00FFFF)) | st.integers(0, KEEP)


@for_all(st.lists(ENTRIES, max_size=20))
def test_given(entries):
    """Exactly the entries that differ from KEEP are found, in whichever byte they do."""
    assert list(given(array("I", entries).tobytes())) == [at for at, entry in enumerate(entries) if entry != KEEP]
