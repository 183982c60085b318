"""How Linux reports unreadable sectors, and what the readers of ``file_reads`` make of it."""

import errno
import os
import random
import struct
import subprocess
from contextlib import ExitStack
from fcntl import ioctl

import pytest
from loop_disk import LoopDisk, why_not
from tests.support.fakes.bad_sectors import BadSectors

from sheepdog import file_reads
from sheepdog.contracts.stopped_disks import ShardContent, Trust
from sheepdog.testing.processes.server import missing_service

BLOCK, BLOCKS, READABLE = 4096, 64, 41
CONTENT = random.Random(1).randbytes(BLOCKS * BLOCK)
FIBMAP, LOOP_SET_STATUS64, LOOP_GET_STATUS64, SIZE_LIMIT_AT = 1, 0x4C04, 0x4C05, 32


def end_device(place, size_bytes):
    """The loop device ends there, so that later sectors give I/O errors. With 0 it has them all again."""
    device = subprocess.check_output(["findmnt", "-no", "SOURCE", place], text=True).strip()
    with open(device, "rb") as loop:
        status = bytearray(232)
        ioctl(loop, LOOP_GET_STATUS64, status)
        struct.pack_into("Q", status, SIZE_LIMIT_AT, size_bytes)
        ioctl(loop, LOOP_SET_STATUS64, status)


@pytest.fixture(params=[pytest.param("real", marks=pytest.mark.slow), "fake"])
def spoiled(request, tmp_path, monkeypatch):
    """A file whose blocks from ``READABLE`` on are bad, and a function that heals them."""
    path = tmp_path / "disk/file"
    with ExitStack() as stack:
        if request.param == "fake":
            path.parent.mkdir()
            path.write_bytes(CONTENT)
            sectors = BadSectors(monkeypatch)
            for block in range(READABLE, BLOCKS):
                sectors.spoil(path, block * BLOCK)
            yield path, sectors.heal
            return
        if (reason := why_not()) is not None:
            missing_service(reason)
        stack.enter_context(LoopDisk(path.parent, 512 << 20))  # large enough for blocks of 4 KiB
        path.write_bytes(CONTENT)
        subprocess.run(["mount", "-o", "remount,ro", path.parent], check=True)
        with path.open("rb") as file:
            (first_bad,) = struct.unpack("I", ioctl(file, FIBMAP, struct.pack("I", READABLE)))
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        end_device(path.parent, first_bad * BLOCK)
        stack.callback(end_device, path.parent, 0)
        yield path, lambda: end_device(path.parent, 0)


def test_a_read_error_is_not_the_end_of_the_file(spoiled):
    """The system call is short and reports nothing. Our readers fail, and succeed again when the disk does."""
    path, heal = spoiled
    with path.open("rb") as file:
        fd = file.fileno()
        assert os.pread(fd, BLOCK, 0) == CONTENT[:BLOCK]
        assert 0 < len(os.pread(fd, len(CONTENT), 0)) <= READABLE * BLOCK
        for read in (file_reads.read_at, len(CONTENT)), (file_reads.read_all, memoryview(bytearray(CONTENT))):
            with pytest.raises(OSError) as caught:
                read[0](fd, read[1], 0)
            assert caught.value.errno == errno.EIO

        heal()
        assert file_reads.read_at(fd, 2 * len(CONTENT), 0) == CONTENT


def test_only_the_bad_blocks_are_lost(spoiled):
    """That holds for a whole file, and for the rescue of a stopped node."""
    path, readable = spoiled[0], CONTENT[: READABLE * BLOCK].ljust(len(CONTENT), b"\0")
    rescued = ShardContent.zeros(len(CONTENT), Trust.UNCHECKED)

    found = file_reads.read_content(path)
    rescued.read_file(str(path), 0, 0, BLOCKS)

    assert found.unreadable == list(range(READABLE * BLOCK, len(CONTENT), BLOCK))
    assert found.data == rescued.data == readable
    assert list(rescued.trust) == [Trust.UNCHECKED] * READABLE + [Trust.UNREADABLE] * (BLOCKS - READABLE)
