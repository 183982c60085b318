"""Finds runs of zeros, so that they need not be stored."""

from __future__ import annotations

import os
from collections.abc import Iterator

STEP_BYTES = 64 * 1024
_ZEROS = bytes(STEP_BYTES)


def runs(data: bytearray | bytes) -> Iterator[tuple[int, int]]:
    """(begin, end) of each run that is not zeros, in steps of ``STEP_BYTES``. The last step may be shorter."""
    if data == bytes(len(data)):
        return
    begin = -1
    for at in range(0, len(data), STEP_BYTES):
        part = data[at : at + STEP_BYTES]
        if part == (_ZEROS if len(part) == STEP_BYTES else bytes(len(part))):
            if begin >= 0:
                yield begin, at
            begin = -1
        elif begin < 0:
            begin = at
    if begin >= 0:
        yield begin, len(data)


def write_used(descriptor: int, data: bytearray | bytes, offset: int) -> None:
    """Writes the data except for its runs of zeros. The file must already read as zeros in that range."""
    for begin, end in runs(data):
        write_all(descriptor, memoryview(data)[begin:end], offset + begin)


def write_all(descriptor: int, data: bytearray | bytes | memoryview, offset: int) -> None:
    """Writes all of the data at that offset, continuing after short writes."""
    view = memoryview(data)
    while view:
        count = os.pwrite(descriptor, view, offset)
        view, offset = view[count:], offset + count
