"""Ranges of files that go to a socket without passing through the process: the stream stays whole in any case."""

import errno
import os

import pytest

from sheepdog.testing.kits.transport import noise, until
from sheepdog.toolkit.net.file_ranges import cached_range

from .test_splicing import MiB, anyio_backend, wire

__all__ = ["anyio_backend", "wire"]
pytestmark = pytest.mark.anyio
CONTENT = noise(16 * MiB, 1)


@pytest.fixture
def path(tmp_path):
    (tmp_path / "file").write_bytes(CONTENT)
    return str(tmp_path / "file")


def is_open(path):
    return any(os.path.realpath(f"/proc/self/fd/{fd}") == path for fd in os.listdir("/proc/self/fd"))


async def test_order(wire, path):
    """Ranges, more than the socket holds, spliced bodies and what is written between them arrive in order."""
    expected, body = bytearray(), bytearray(noise(MiB, 2))
    for offset, length in ((0, 1), (4096, 9 * MiB + 1), (15 * MiB, MiB)):
        wire.channel.send_file([b"head"], cached_range(path, offset, length))
        wire.channel.write_now(b"now")
        expected += b"head" + CONTENT[offset : offset + length] + b"now"
    spliced = wire.channel.splice([b"last"], body)

    assert await wire.read(len(expected) + 4 + MiB) == expected + b"last" + body
    spliced.arrived()
    assert not is_open(path)


async def test_close_sends_everything(wire, path):
    """Also what waits behind a full socket."""
    wire.channel.send_file([b"head"], cached_range(path, 0, len(CONTENT)))
    wire.channel.write([b"end"])
    wire.channel.close()

    assert await wire.read(17 * MiB) == b"head" + CONTENT + b"end"


@pytest.mark.parametrize("end", ["abort", "the other side goes"])
async def test_file_is_closed_with_the_connection(wire, path, end):
    """No descriptor is left of what was never sent."""
    wire.channel.send_file([b"head"], cached_range(path, 0, len(CONTENT)))
    assert is_open(path)
    (wire.channel.abort if end == "abort" else wire.other.close)()

    await until(lambda: not is_open(path), "the file to be closed")


async def test_file_that_was_cut_off(wire, path):
    """As many bytes arrive as were announced."""
    found = cached_range(path, 0, 4 * MiB)
    os.truncate(path, 5000)
    wire.channel.send_file([b"head"], found)
    wire.channel.write([b"end"])

    assert await wire.read(4 * MiB + 7) == b"head" + CONTENT[:5000].ljust(4 * MiB, b"\0") + b"end"


@pytest.mark.parametrize("call", ["sendfile", "pread"])
async def test_disk_that_fails(wire, path, monkeypatch, call):
    """The rest is zeros, and the disk is not asked again."""
    found, calls = cached_range(path, 0, len(CONTENT)), []

    def fail(*_):
        calls.append(call)
        raise OSError(errno.EIO, "I/O error")

    monkeypatch.setattr(os, call, fail)
    wire.channel.send_file([b"head"], found)
    wire.channel.write([b"end"])

    arrived = await wire.read(len(CONTENT) + 7)
    assert len(arrived) == len(CONTENT) + 7 and arrived.endswith(bytes(MiB) + b"end") and len(calls) == 1


def test_range_that_is_read_in_parts(path, monkeypatch):
    """A call that ends early is not taken for the end of the file."""
    sendfile = os.sendfile
    monkeypatch.setattr(os, "sendfile", lambda to, fd, offset, length: sendfile(to, fd, offset, min(length, MiB)))

    assert cached_range(path, 1, 4 * MiB).take(4 * MiB) == CONTENT[1 : 4 * MiB + 1]


def test_range_that_is_not_there(path):
    """A range beyond the end of the file gives ``None``, which leaves the error to the ordinary read."""
    assert cached_range(path, len(CONTENT) - 1, 2) is None
    assert not is_open(path)
