"""Compresses and decompresses streams."""

from __future__ import annotations

from importlib import import_module
from typing import Any, BinaryIO

from sheepdog_cli.dog.images.streams import CannotRead, Stream

MODULES = {"gzip": "gzip", "xz": "lzma", "bzip2": "bz2", "zstd": "compression.zstd"}  # by the name of the format


def packing(name: str, file: BinaryIO) -> Any:  # Any: a file-like object
    """A file that compresses what is written to it into ``file``. The caller must close it."""
    return _open(name, file, "w")


def unpacked(name: str, stream: Stream) -> Stream:
    """The decompressed content of ``stream``.

    :param name: of the format, as ``containers`` has it.
    """
    return Stream(_Unpacked(name, stream))


def _open(name: str, file: Any, mode: str) -> Any:  # Any: the libraries want a whole file, and only read or write
    module = import_module(MODULES[name])  # a Python may lack some of them
    if name == "gzip":
        return module.GzipFile(filename="", fileobj=file, mode=mode, compresslevel=6)
    return module.open(file, mode)


class _Unpacked:
    """A decompressing reader that raises ``CannotRead`` for damaged data, whatever the library raises."""

    def __init__(self, name: str, stream: Stream) -> None:
        self._name = name
        self._file = _open(name, stream, "r")

    def readinto(self, view: memoryview, /) -> int:
        try:
            return int(self._file.readinto(view))
        except EOFError:
            raise CannotRead(f"the {self._name} data ends too early: the file is incomplete") from None
        except CannotRead:
            raise
        except Exception as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise  # an I/O error of the underlying file
            raise CannotRead(f"the {self._name} data is damaged: {error}") from error
