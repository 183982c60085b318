"""Where the content of a disk goes: a file, an image that QEMU writes, a device, or a stream.

A file is written in a temporary directory beside its destination, and renamed when it is complete. An interruption
therefore leaves either the old file or the new one. The writing dog locks that directory, and removes what a killed dog
has left in it.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import stat
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from sheepdog.client.nbd import NbdError
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.toolkit.directories import sync_directory
from sheepdog_cli.dog.images import qemu
from sheepdog_cli.dog.images.qemu import Disk
from sheepdog_cli.dog.images.zeros import runs, write_all, write_used

ZERO_BYTES = 1 << 20
_ZEROS = bytes(ZERO_BYTES)
BESIDE = ".dog-export"


class CannotWrite(Exception):
    """The content cannot be written; the message says why."""


class Target(ABC):
    """Receives the content of a disk from any number of threads."""

    @abstractmethod
    def write(self, offset: int, data: bytearray, before: int) -> None:
        """
        :param before: where the last chunk ended; between that and the offset there are zeros.
        :raises OSError: it cannot be written.
        """

    def finish(self, before: int) -> None:
        """Writes the remaining zeros, and flushes. ``before`` is as in ``write``."""

    def give_up(self) -> None:
        """Aborts the export. Threads that wait in ``write`` fail."""


class FileTarget(Target):
    """A raw disk in a file or on a device.

    :param clean: it is all zeros.
    """

    def __init__(self, descriptor: int, size: int, *, clean: bool) -> None:
        self._descriptor = descriptor
        self._size = size
        self._clean = clean

    def write(self, offset: int, data: bytearray, before: int) -> None:
        if not self._clean:
            self._clear(before, offset)
            write_all(self._descriptor, data, offset)
            return
        write_used(self._descriptor, data, offset)

    def finish(self, before: int) -> None:
        if not self._clean:
            self._clear(before, self._size)
        os.fsync(self._descriptor)

    def _clear(self, begin: int, end: int) -> None:
        for at in range(begin, end, ZERO_BYTES):
            write_all(self._descriptor, memoryview(_ZEROS)[: min(ZERO_BYTES, end - at)], at)


class ImageTarget(Target):
    """The disk in an image that QEMU writes; a new one, which is all zeros."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def write(self, offset: int, data: bytearray, before: int) -> None:
        try:
            with self._disk.client() as client:
                for begin, end in runs(data):
                    client.write(offset + begin, memoryview(data)[begin:end])
        except (NbdError, TransportError, ProtocolError) as error:
            number = getattr(error, "errno", 0) or errno.EIO
            raise OSError(number, os.strerror(number)) from error

    def finish(self, before: int) -> None:
        with self._disk.client() as client:
            client.flush()


class StreamTarget(Target):
    """A destination that can only be written sequentially."""

    def __init__(self, file: BinaryIO, size: int) -> None:
        self._file = file
        self._size = size
        self._at = 0
        self._turn = threading.Condition()
        self._over = False

    def write(self, offset: int, data: bytearray, before: int) -> None:
        with self._turn:
            self._turn.wait_for(lambda: self._at == before or self._over)
            if self._over:
                raise OSError(errno.EPIPE, os.strerror(errno.EPIPE))
            self._zeros(offset - before)
            self._write(data)
            self._at = offset + len(data)
            self._turn.notify_all()

    def finish(self, before: int) -> None:
        self._zeros(self._size - before)

    def give_up(self) -> None:
        with self._turn:
            self._over = True
            self._turn.notify_all()

    def _zeros(self, count: int) -> None:
        for at in range(0, count, ZERO_BYTES):
            self._write(memoryview(_ZEROS)[: min(ZERO_BYTES, count - at)])

    def _write(self, data: bytearray | memoryview) -> None:
        view = memoryview(data)
        while view:  # a pipe may take less
            view = view[self._file.write(view) or 0 :]


# ---- files that are replaced


@contextmanager
def replaced(path: str, *, private: bool = False) -> Iterator[str]:
    """The path of a temporary file, which replaces ``path`` when the block ends and is removed if the block fails.

    :param private: only the owner may read it, as with a new file, whatever the mode of the former file was.
    :raises CannotWrite: another dog is writing that file.
    :raises OSError: the file cannot be created.
    """
    path = os.path.realpath(path)  # keeps a symbolic link, and replaces its target
    parent, name = os.path.split(path)
    directory = os.path.join(parent, f".{name}{BESIDE}")
    with suppress(FileExistsError):
        os.mkdir(directory, mode=0o700)
    lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CannotWrite("another dog is writing that file") from None
        new = os.path.join(directory, name)
        try:
            if os.path.lexists(new):
                os.unlink(new)
            yield new
            with open(new, "rb") as file:
                os.fsync(file.fileno())
            os.chmod(new, 0o600 if private or not os.path.exists(path) else stat.S_IMODE(os.stat(path).st_mode))
            os.replace(new, path)
            sync_directory(parent or ".")
        finally:
            shutil.rmtree(directory, ignore_errors=True)
    finally:
        os.close(lock)


@contextmanager
def new_image(path: str, kind: str, size: int) -> Iterator[Target]:
    """Creates an image file with QEMU. It is complete when the block ends.

    :raises QemuFailed: QEMU cannot make one.
    """
    options = ["-o", "force_size=on"] if kind == "vpc" else []
    qemu.run("qemu-img", "create", "-f", kind, *options, path, str(size))
    with qemu.served(path, kind, writable=True) as disk:
        yield ImageTarget(disk)
