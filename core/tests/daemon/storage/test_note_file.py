"""The files of notes that are flushed before the data."""

import errno
import os
import threading

import pytest
from tests.support.fakes.bad_sectors import BadSectors

from sheepdog.errors import StoreDeviceError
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


def test_an_unreadable_block(tmp_path, monkeypatch):
    """It hides no other block, and the next note replaces it."""
    notes, sectors = NoteFile(str(tmp_path / "notes"), 3 * 4096), BadSectors(monkeypatch)
    notes.write(0, b"n" * 3 * 4096)
    sectors.spoil(tmp_path / "notes", 4096)

    assert notes.read(4000, 8000) == b"n" * 96 + bytes(4096) + b"n" * 3808
    assert notes.write(4094, b"mark") and notes.read(4092, 8) == b"nnmark\0\0" and not sectors
    notes.close()


def test_the_flush_after_a_failed_one(tmp_path, monkeypatch):
    """It writes again what the kernel has dropped, so the node works again when its disk does."""
    notes = NoteFile(str(path := tmp_path / "notes"), 8)
    notes.write(0, b"old note")
    notes.flush()
    notes.write(0, b"new")
    notes.write(2, b"xt")

    def drop(_):
        path.write_bytes(b"old note")
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch, pytest.raises(StoreDeviceError):
        patch.setattr(os, "fdatasync", drop)
        notes.flush()
    notes.flush()

    assert path.read_bytes() == b"nextnote"
    notes.close()
