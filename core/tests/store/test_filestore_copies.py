"""How one file becomes a copy of another: shared blocks, a copy by the kernel, or pieces through our memory."""

import errno
import os
import resource
import tracemalloc
from pathlib import Path

import pytest

from sheepdog.toolkit import linux
from sheepdog.toolkit.filestore import io

MiB = 1 << 20
SIZE = 8 * MiB


@pytest.fixture
def files(tmp_path):
    """Descriptors of a file of data, a hole and data, and of an empty one."""
    with (tmp_path / "source").open("w+b") as source, (tmp_path / "target").open("w+b") as target:
        source.write(os.urandom(3 * MiB))
        source.truncate(SIZE)
        source.seek(SIZE - 5000)
        source.write(b"x" * 5000)
        source.flush()
        yield source.fileno(), target.fileno()


def refusing(code, after=0):
    """A system call that fails, at first or after some calls."""
    calls = []

    def call(*arguments):
        calls.append(arguments)
        if len(calls) <= after:
            return real_copy(*arguments[:3], 1 << 16)
        raise OSError(code, os.strerror(code))

    return call, calls


real_copy = linux.copy_range


def same(source, target):
    return os.fstat(target).st_size == SIZE and os.pread(source, SIZE, 0) == os.pread(target, SIZE, 0)


def test_shared_blocks(files, monkeypatch):
    """Where the file system shares blocks, nothing else is done."""
    asked = []
    monkeypatch.setattr(io.fcntl, "ioctl", lambda *arguments: asked.append(arguments))
    source, target = files

    io.copy_contents(source, target)

    assert asked == [(target, 0x40049409, source)]
    assert os.fstat(target).st_size == 0


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.EXDEV, errno.ENOTTY, errno.EINVAL, errno.EPERM])
def test_without_shared_blocks(files, monkeypatch, code):
    """The kernel copies what is no hole, and no byte comes through our memory."""
    monkeypatch.setattr(io.fcntl, "ioctl", refusing(code)[0])
    monkeypatch.setattr(os, "preadv", refusing(errno.EIO)[0])
    source, target = files

    io.copy_contents(source, target)

    assert same(source, target)
    assert os.fstat(target).st_blocks <= os.fstat(source).st_blocks + 16


@pytest.mark.parametrize("after", [0, 3])
@pytest.mark.parametrize("code", [errno.EXDEV, errno.ENOSYS, errno.EIO])
def test_pieces(files, monkeypatch, code, after):
    """What the kernel does not copy goes through one small buffer, also from the middle on."""
    monkeypatch.setattr(io.fcntl, "ioctl", refusing(errno.EOPNOTSUPP)[0])
    call, calls = refusing(code, after)
    monkeypatch.setattr(linux, "copy_range", call)
    source, target = files

    tracemalloc.start()
    io.copy_contents(source, target)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert len(calls) > after
    assert same(source, target)
    assert peak < 2 * io.CHUNK_BYTES


@pytest.mark.parametrize("call", ["ioctl", "copy_file_range"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_full(files, monkeypatch, call, code):
    """A lack of space is told, not tried in another way."""
    monkeypatch.setattr(io.fcntl, "ioctl", refusing(code if call == "ioctl" else errno.EOPNOTSUPP)[0])
    monkeypatch.setattr(linux, "copy_range", refusing(code)[0])

    with pytest.raises(OSError, match=os.strerror(code)):
        io.copy_contents(*files)


def test_source_that_cannot_be_read(files, monkeypatch):
    """It is the source's disk that has trouble."""
    monkeypatch.setattr(io.fcntl, "ioctl", refusing(errno.EOPNOTSUPP)[0])
    monkeypatch.setattr(linux, "copy_range", refusing(errno.EIO)[0])
    monkeypatch.setattr(os, "preadv", refusing(errno.EIO)[0])

    with pytest.raises(io.SourceFailed):
        io.copy_contents(*files)


@pytest.fixture(params=[True, False], ids=["at once", "after a failure"])
def either_way(request, monkeypatch):
    if not request.param:
        monkeypatch.setattr(io.native, "write_pieces", lambda *_: 0)


def write_calls():
    """Of this thread so far."""
    return int(Path("/proc/thread-self/io").read_text().partition("syscw:")[2].split()[0])


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("durable", [False, True])
def test_large_write_in_pieces(tmp_path, monkeypatch, durable):
    """The page cache gets no unit that would make later small writes dear; all pieces share one flush."""
    if not Path("/proc/thread-self/io").exists():
        pytest.skip("this kernel does not count calls")
    path, data, flushes = tmp_path / "object", os.urandom(4 * io.FOLIO_BYTES_MAX + 1), []
    path.touch()
    monkeypatch.setattr(os, "fdatasync", flushes.append)
    before = write_calls()

    io.write_file(str(path), memoryview(data), 7, durable=durable)

    assert (write_calls() - before, len(flushes)) == (5, durable)
    assert path.read_bytes() == bytes(7) + data


@pytest.mark.usefixtures("either_way")
def test_large_write_that_ends_half_way(tmp_path):
    """The error of a later piece is told."""
    far = 1 << 30  # beyond every other file of this process
    path = tmp_path / "object"
    path.touch()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (far, limits[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            io.write_file(str(path), memoryview(bytes(1 << 20)), far - io.FOLIO_BYTES_MAX - 5)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert path.stat().st_size == far
