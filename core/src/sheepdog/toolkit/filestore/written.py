"""Tracks the files with unflushed writes, and handles failed flushes, after which no earlier write can be trusted.

Linux reports a failed writeback only once, and then marks the page clean. The next flush succeeds, and the data is lost
when the page is evicted. Each descriptor that was open *before* the writeback gets the error, but one that is opened
later may not. So a file stays open from its first change until it is flushed. A disk on which a flush has failed is
*lost*: every later flush on it fails too, until the disk is removed. Its files may lack any change since their last
flush.
"""

from __future__ import annotations

import os
import resource
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress

from sheepdog.errors import StoreDeviceError
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.disk import BUSY, Disk
from sheepdog.toolkit.filestore.open_files import Handle, OpenFiles

FILES_MAX = 16384  # the most open files; also limited to a quarter of the process's descriptors
_LOCKS = 64


class Written(OpenFiles):
    """Files of one store that were changed since they were flushed. Thread-safe."""

    def __init__(self, disks: Callable[[], Iterable[Disk]]) -> None:
        """:param disks: returns the disks in use."""
        super().__init__()
        self._disks = disks
        self._older: dict[str, Handle] = {}  # the files that were in the table at the last upkeep
        self._locks = tuple(threading.Lock() for _ in range(_LOCKS))
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.files_max = FILES_MAX if soft == resource.RLIM_INFINITY else min(FILES_MAX, soft // 4)

    @property
    def crowded(self) -> bool:
        """Whether the table is full, so that a file must be flushed before another one is changed."""
        return len(self._open) >= self.files_max

    def watch(self, path: str) -> None:
        """Opens the file before a change, so that its flush reports writeback errors.

        :raises OSError: it cannot be opened.
        """
        if path not in self._open:
            self.keep(path, os.open(path, os.O_WRONLY))

    def make_room(self) -> None:
        """Flushes files until the table has space for one more.

        :raises StoreError: as ``flush``.
        """
        while self.crowded:
            with suppress(StopIteration, RuntimeError):  # another thread is changing the table
                self.flush(next(iter(self._open)))

    def upkeep(self) -> None:
        """Flushes the files changed before the last call, so that failures are noticed even if no client flushes.

        :raises StoreError: as ``flush``.
        """
        for disk in self._disks():
            disk.refuse_if_lost()
        older, self._older = self._older, {path: self.handle(path) for path in list(self.paths)}
        for path, handle in older.items():
            if self.handle(path) is handle:
                self.flush(path)

    def flush(self, path: str) -> bool:
        """Makes all earlier writes to the file durable. Returns False if there is no such file.

        :raises StoreDeviceError: they may be lost, and so may other changes on the same disk.
        :raises StoreBusy: the flush did not start.
        """
        disk = self._disk_of(path)
        if disk is None:
            return False
        what = f"flushing {os.path.basename(path)}"
        try:
            # A thread that flushed the same file concurrently could miss the failure.
            with self._locks[hash(path) % _LOCKS]:
                file = self.drop(path)
                fd = os.open(path, os.O_RDONLY) if file is None else file.fd
                try:
                    os.stat(path)  # it may have vanished with its directory
                    os.fdatasync(fd)
                except FileNotFoundError:
                    raise
                except OSError as error:
                    if error.errno in BUSY:
                        self.keep(path, os.dup(fd), transfers=False)
                        raise
                    with suppress(OSError):  # evict the pages, so that reads do not return lost data
                        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
                    raise disk.lose(error, what) from error
                finally:
                    if file is None:
                        os.close(fd)
                    del file  # a traceback that is kept must not hold the file open
                disk.refuse_if_lost()
        except FileNotFoundError:
            return False
        except OSError as error:
            raise disk.trouble(error, what) from error
        return True

    def flush_directory(self, directory: str) -> None:
        """Makes all earlier changes of names in the directory durable. Raises as ``flush`` does."""
        disk = self._disk_of(f"{directory}/")
        try:
            io.sync_directory(directory)
        except OSError as error:
            if disk is None:
                raise StoreDeviceError(f"flushing {directory}: {error.strerror}") from error
            if error.errno in BUSY:
                raise disk.trouble(error, "flushing") from error
            raise disk.lose(error, f"flushing {directory}") from error
        if disk is not None:
            disk.refuse_if_lost()

    def _disk_of(self, path: str) -> Disk | None:
        return next((disk for disk in self._disks() if path.startswith(f"{disk.path}/")), None)
