"""The tags and notes of mirrors. ``tests/integration/backups/test_mirrors.py`` has the scenarios with two clusters."""

import pytest

from sheepdog_mirror.notes import Note, new_tag, newest, sequence_of, time_of, unpack_note

OF_1_1 = "mirror.site.20250102T030405-000000"


def test_a_wrong_clock_does_not_reorder_states():
    """The sequence number decides, and a tag of release 1.1 comes before all others."""
    first = new_tag("site", [OF_1_1], 2000.0)
    second = new_tag("site", [OF_1_1, first], 1000.0)

    assert [sequence_of(tag) for tag in (OF_1_1, first, second)] == [0, 1, 2]
    assert newest([second, OF_1_1, first]) == second
    assert time_of(second) == 1000.0


@pytest.mark.parametrize("text", ["", "is being imported", Note("site").pack()[:-1]])
def test_other_texts_are_no_notes(text):
    """A volume that is incomplete for another reason is no mirror."""
    assert unpack_note(text) is None


def test_a_note_keeps_its_fields():
    """Each packing differs, so that a conditional change notices a second writer."""
    note = Note("site", 5.0, "new", "old", 7, promoting=True)

    assert unpack_note(note.pack()) == note
    assert note.pack() != note.pack()
