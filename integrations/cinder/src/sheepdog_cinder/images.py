"""Copies raw image files to and from volumes. It needs no block device, and skips what reads as zeros."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator

from sheepdog.api import RemoteVolume, file_io

PIECE_BYTES = 4 << 20


def write_image(path: str, volume: RemoteVolume) -> None:
    """Replaces the content of the volume by the file, which is not larger, and zeros behind it."""
    for offset, length in list(_allocated(volume)):
        volume.write_zeroes(offset, length, may_free=True)
    with open(path, "rb") as image:
        for begin, end in _data_of(image.fileno()):
            for offset in range(begin, end, PIECE_BYTES):
                data = file_io.read_at(image.fileno(), min(PIECE_BYTES, end - offset), offset)
                if data.count(0) < len(data):
                    volume.write(offset, data)
    volume.flush()


def read_image(volume: RemoteVolume, path: str) -> None:
    """Writes the content of the volume into a sparse file."""
    with open(path, "wb") as image:
        image.truncate(volume.size_bytes)
        for begin, length in _allocated(volume):
            for offset in range(begin, begin + length, PIECE_BYTES):
                data = bytes(volume.read(offset, min(PIECE_BYTES, begin + length - offset)))
                if data.count(0) < len(data):
                    image.seek(offset)
                    image.write(data)


def _allocated(volume: RemoteVolume) -> Iterator[tuple[int, int]]:
    """The offset and length of the ranges that may hold data."""
    offset = 0
    while offset < volume.size_bytes:
        for length, allocated in volume.extents(offset, volume.size_bytes - offset):
            if allocated:
                yield offset, length
            offset += length


def _data_of(descriptor: int) -> Iterator[tuple[int, int]]:
    """The beginning and the end of the ranges of a file that are not holes."""
    end = 0
    while True:
        try:
            begin = os.lseek(descriptor, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(descriptor, begin, os.SEEK_HOLE)
        yield begin, end
