"""Compressed data, while they are being read or written."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, BinaryIO

from sheepdog_cli.dog.images.streams import CannotRead, Stream


def packing(name: str, file: BinaryIO) -> Any:  # Any: a file by what it does
    """A file whose bytes go into ``file``, compressed. It is to be closed."""
    return OPENERS[name](file, "w")


def unpacked(name: str, stream: Stream) -> Stream:
    """What is in the compressed bytes of ``stream``.

    :param name: of the format, as ``containers`` has it.
    """
    return Stream(_Unpacked(name, stream))


def _zstd() -> Any:  # Any: the module, which has another name in Python 3.14
    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd
    return zstd


def _gzip(
    file: Any, mode: str
) -> Any:  # Any: the libraries want a whole file by type, and read or write only; as below
    import gzip

    return gzip.GzipFile(filename="", fileobj=file, mode=mode, compresslevel=6)


def _xz(file: Any, mode: Any) -> Any:
    import lzma

    return lzma.LZMAFile(file, mode)


def _bzip2(file: Any, mode: Any) -> Any:
    import bz2

    return bz2.BZ2File(file, mode)


OPENERS: dict[str, Callable[[Any, str], Any]] = {
    "gzip": _gzip,
    "xz": _xz,
    "bzip2": _bzip2,
    "zstd": lambda file, mode: _zstd().ZstdFile(file, mode),
}


class _Unpacked:
    """Damage is told as such, whatever the library calls it."""

    def __init__(self, name: str, stream: Stream) -> None:
        self._name = name
        self._file = OPENERS[name](stream, "r")

    def readinto(self, view: memoryview, /) -> int:
        try:
            return int(self._file.readinto(view))
        except EOFError:
            raise CannotRead(f"the {self._name} data ends too early: the file is incomplete") from None
        except CannotRead:
            raise
        except Exception as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise  # of the file below
            raise CannotRead(f"the {self._name} data is damaged: {error}") from error
