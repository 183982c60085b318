"""What recovery remembers over a restart."""

from __future__ import annotations

import json
import random

from sheepdog.daemon.repair.recovery.records import notes as recovery_notes
from sheepdog.daemon.repair.recovery.records.notes import FileNotes
from sheepdog.toolkit.state_files import read_state_file


def test_removals_survive_a_kill(tmp_path):
    """Removals are there for the next process though the last one closed nothing; objects made again are not."""
    notes = FileNotes(str(tmp_path))
    notes.note_removal(1, 5)
    notes.note_removal(2, 6)
    notes.forget_removal(1)
    notes.note_removal(3, 6)
    notes.note_removal(3, 7)

    again = FileNotes(str(tmp_path))
    assert again.removed == {2: 6, 3: 7}

    again.forget_removals()
    assert FileNotes(str(tmp_path)).removed == {}


def test_removals_are_bounded(tmp_path, monkeypatch):
    """However often objects go and come, the file says what is true and does not grow; too many are not noted."""
    monkeypatch.setattr(recovery_notes, "REMOVALS_MAX", 64)
    rng = random.Random(1)
    notes = FileNotes(str(tmp_path))
    size = (tmp_path / "recovery.removed").stat().st_size
    for step in range(1, 2000):
        if len(notes.removed) < 30 and rng.random() < 0.6:
            notes.note_removal(rng.randrange(1000), step)
        elif notes.removed:
            notes.forget_removal(rng.choice(list(notes.removed)))
        if step % 97 == 0:
            assert FileNotes(str(tmp_path)).removed == notes.removed
    for oid in range(2000, 2100):
        notes.note_removal(oid, 1)

    noted = FileNotes(str(tmp_path)).removed
    assert len(noted) <= 64 and noted.items() <= notes.removed.items()
    assert (tmp_path / "recovery.removed").stat().st_size == size
    notes.forget_removal(2050)
    assert 2050 not in FileNotes(str(tmp_path)).removed


def test_a_damaged_list_of_removals_is_harmless(tmp_path):
    """A count beyond the end of the file is taken for the end."""
    FileNotes(str(tmp_path)).close()
    with open(tmp_path / "recovery.removed", "r+b") as file:
        file.write(b"\xff" * 8)

    assert FileNotes(str(tmp_path)).removed == {}


def test_a_wrong_bit_does_not_remove_another_object(tmp_path):
    """Recovery would not rebuild that one."""
    notes = FileNotes(str(tmp_path))
    notes.note_removal(0x10, 5)
    notes.note_removal(0x20, 5)
    with (tmp_path / "recovery.removed").open("r+b") as file:
        file.seek(16)
        file.write(b"\x11")

    assert FileNotes(str(tmp_path)).removed == {0x20: 5}


def test_progress_keeps_its_stored_keys(tmp_path):
    """Earlier releases read and write the clean epochs under these keys of ``recovery.state``."""
    notes = recovery_notes.FileNotes(str(tmp_path))
    notes.progress = progress = recovery_notes.Progress(ctime=5, clean_epoch=3, clean_epoch_of={"a": 2})
    notes.save()
    notes.close()

    assert json.loads(read_state_file(str(tmp_path), "recovery.state")) == {
        "ctime": 5, "gathered": 3, "retired": 0, "lossy": 0, "disabled": False, "disks": [], "gathered_with": {"a": 2},
        "lowered": [], "standby": 0, "standby_zones": 0, "unproven": False, "doubted": 0, "proven": 0,
        "lost": 0, "is_restored": True, "absent": {},
    }  # fmt: skip
    assert recovery_notes.read_progress(str(tmp_path)) == progress


def test_marks_keep_the_format_of_earlier_releases(tmp_path):
    """Release 1.5 takes a half with any other bits in its count for full, and would mark nothing more."""
    notes = FileNotes(str(tmp_path))
    notes.mark(0x20)
    notes.turn(())
    notes.close()

    words = memoryview((tmp_path / "recovery.active").read_bytes()).cast("Q")
    assert (words[0], words[len(words) // 2]) == (2, 1)
    assert FileNotes(str(tmp_path)).recall() == [0x20]
