"""The Linux calls work alike whether Python has them, only the C library has them, or neither has."""

from __future__ import annotations

import errno
import os
import select
import subprocess
import sys
from pathlib import Path

import pytest

from sheepdog.toolkit import linux

NAMES = ("memfd_create", "pidfd_open", "RWF_NOWAIT", "copy_file_range")
DATA = bytes(range(256)) * 32


def remove_from_python(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        monkeypatch.delattr(os, name, raising=False)


@pytest.fixture(params=["as built", "without the calls"])
def _python(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "without the calls":
        remove_from_python(monkeypatch)


def check_memory_file() -> None:
    with open(linux.memory_file("test"), "wb", buffering=0) as file:
        file.write(b"key")

        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == b"key"
        assert not os.get_inheritable(file.fileno()) and os.fstat(file.fileno()).st_nlink == 0


def test_memory_file(_python: None) -> None:
    """The file has no name, can be opened through /proc, and stays out of child programs."""
    check_memory_file()


def test_open_process(_python: None) -> None:
    """The descriptor becomes readable when the process ends, and a process that is gone has none."""
    with subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE) as child:
        descriptor = linux.open_process(child.pid)
        ended = select.poll()
        ended.register(descriptor, select.POLLIN)
        assert not ended.poll(0)

    assert ended.poll(0)
    os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        linux.open_process(child.pid)


def test_read_cached(_python: None, tmp_path: Path) -> None:
    """Cached bytes arrive in the given part of a buffer, up to the end of the file."""
    (tmp_path / "file").write_bytes(DATA)
    buffer = bytearray(20)
    with open(tmp_path / "file", "rb") as file:
        try:
            count = linux.read_cached(file.fileno(), memoryview(buffer)[4:], len(DATA) - 10)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            pytest.skip("this file system cannot read without waiting")

    assert (count, buffer) == (10, bytes(4) + DATA[-10:] + bytes(6))


def test_copy_range(_python: None, tmp_path: Path) -> None:
    """The range arrives at the same offset, and errors keep their number."""
    (tmp_path / "source").write_bytes(DATA)
    with open(tmp_path / "source", "rb") as source, open(tmp_path / "target", "wb") as target:
        assert linux.copy_range(source.fileno(), target.fileno(), 100, 50) == 50
        with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
            linux.copy_range(target.fileno(), source.fileno(), 0, 1)

    assert (tmp_path / "target").read_bytes() == bytes(100) + DATA[100:150]


def test_old_c_library(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call that the C library lacks too fails with ENOSYS, for which callers have a slow path."""
    remove_from_python(monkeypatch)
    monkeypatch.setattr(linux, "_libc", object())

    check_memory_file()
    for call in (lambda: linux.read_cached(0, memoryview(bytearray(1)), 0), lambda: linux.copy_range(0, 1, 0, 1)):
        with pytest.raises(OSError) as caught:
            call()
        assert caught.value.errno == errno.ENOSYS
