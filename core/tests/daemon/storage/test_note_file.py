"""The files of notes that are flushed before the data."""

import os
import threading

from sheepdog.toolkit.reserve import NoteFile


def test_flush_waits_for_a_running_flush(tmp_path, monkeypatch):
    """A second thread does not take the notes for durable while the first one is still flushing them."""
    notes = NoteFile(str(tmp_path / "notes"), 4096)
    notes.write(0, b"note")
    second, overtook = threading.Thread(target=notes.flush), []

    def slow_flush(_):
        second.start()
        second.join(0.2)
        overtook.append(not second.is_alive())

    monkeypatch.setattr(os, "fdatasync", slow_flush)
    notes.flush()
    second.join()
    notes.close()

    assert overtook == [False]


def test_a_new_file_has_its_size_durably(tmp_path, monkeypatch):
    """After a power loss, an empty file would count as lost, and the node would distrust all its objects."""
    flushed_sizes = []
    monkeypatch.setattr(os, "fsync", lambda fd: flushed_sizes.append(os.fstat(fd).st_size))

    for _ in range(2):
        NoteFile(str(tmp_path / "notes"), 4096).close()

    assert flushed_sizes == [4096]
