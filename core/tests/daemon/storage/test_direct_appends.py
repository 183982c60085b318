"""Appends past the page cache leave the same bytes as ordinary ones."""

import errno
import fcntl
import os
import random

import pytest

from sheepdog.daemon.data.storage import direct_appends
from sheepdog.daemon.data.storage.direct_appends import DirectAppender


@pytest.mark.parametrize("trouble", [None, "refused", "short"])
def test_appends(tmp_path, monkeypatch, trouble):
    """Each append keeps the earlier ones, also if the device refuses direct I/O or a write ends inside a page."""
    monkeypatch.setattr(direct_appends, "STAGED_BYTES_MAX", 16 << 10)
    real, chance = os.pwrite, random.Random(0)

    def pwrite(fd, data, offset):
        if trouble == "refused" and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT:
            raise OSError(errno.EINVAL, "unaligned")
        return real(fd, data[:1000] if trouble == "short" else data, offset)

    monkeypatch.setattr(os, "pwrite", pwrite)
    with open(tmp_path / "log", "wb") as file:
        appender = DirectAppender.of(file.fileno()) or DirectAppender(file.fileno())
        for _ in range(2):  # the file is used again from its begin
            log = b""
            for _ in range(20):
                entries = [chance.randbytes(512 * chance.randrange(1, 30)) for _ in range(chance.randrange(1, 4))]
                ahead = bytes(chance.choice([0, 8192]))
                appender.append(len(log), [*entries, ahead], keep=sum(map(len, entries)))
                log += b"".join(entries)

                assert (tmp_path / "log").read_bytes().startswith(log + ahead)
