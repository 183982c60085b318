"""What was written and not flushed yet, and the rule of flushes that fail: nothing that was written before counts.

Linux tells of a page that could not be written to the disk once, then takes it for clean: the next flush succeeds, and
the bytes are gone as soon as the page is. Each descriptor that was open *before* the page was written is told, though;
one that is opened later may hear of nothing, or of nothing any more. So a file stays open from its first change until
it is flushed, and a disk on which a flush failed is *lost*: whatever is flushed there afterwards fails as well, until
the disk is taken out of use. Its files may lack any of the changes since their last flush.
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

FILES_MAX = 16384  # that are open at a time, and at most a quarter of what the process may open
_LOCKS = 64


class Written(OpenFiles):
    """Files of one store that were changed since they were flushed. Thread-safe."""

    def __init__(self, disks: Callable[[], Iterable[Disk]]) -> None:
        """:param disks: those in use."""
        super().__init__()
        self._disks = disks
        self._older: dict[str, Handle] = {}  # those that were there at the last upkeep
        self._locks = tuple(threading.Lock() for _ in range(_LOCKS))
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.files_max = FILES_MAX if soft == resource.RLIM_INFINITY else min(FILES_MAX, soft // 4)

    @property
    def crowded(self) -> bool:
        """Something is to be flushed before another file is changed."""
        return len(self._open) >= self.files_max

    def watch(self, path: str) -> None:
        """The file is about to be changed.

        :raises OSError: it cannot be opened.
        """
        if path not in self._open:
            self.keep(path, os.open(path, os.O_WRONLY))

    def make_room(self) -> None:
        """One more file may be changed and stay open until it is flushed.

        :raises StoreError: as ``flush``.
        """
        while self.crowded:
            with suppress(StopIteration, RuntimeError):  # somebody else changes the table
                self.flush(next(iter(self._open)))

    def upkeep(self) -> None:
        """What was changed before the last call is flushed: who never asks for it is to hear of failures, too.

        :raises StoreError: as ``flush``.
        """
        for disk in self._disks():
            disk.refuse_if_lost()
        older, self._older = self._older, {path: self.handle(path) for path in list(self.paths)}
        for path, handle in older.items():
            if self.handle(path) is handle:
                self.flush(path)

    def flush(self, path: str) -> bool:
        """What was written to the file so far survives power loss; False without such a file.

        :raises StoreDeviceError: it may be gone, and so may other changes on the same disk.
        :raises StoreBusy: it did not come to writing.
        """
        disk = self._disk_of(path)
        if disk is None:
            return False
        what = f"flushing {os.path.basename(path)}"
        try:
            # Who flushed the same file at the same time could miss that it failed.
            with self._locks[hash(path) % _LOCKS]:
                ticket = self.drop(path)
                fd = os.open(path, os.O_RDONLY) if ticket is None else ticket.fd
                try:
                    os.stat(path)  # it may have vanished with its directory
                    os.fdatasync(fd)
                except FileNotFoundError:
                    raise
                except OSError as error:
                    if error.errno in BUSY:
                        self.keep(path, os.dup(fd), transfers=False)
                        raise
                    with suppress(OSError):  # memory must not say that it is there
                        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
                    raise disk.lose(error, what) from error
                finally:
                    if ticket is None:
                        os.close(fd)
                    del ticket  # an error that somebody keeps must not keep the disk busy
                disk.refuse_if_lost()
        except FileNotFoundError:
            return False
        except OSError as error:
            raise disk.trouble(error, what) from error
        return True

    def flush_directory(self, directory: str) -> None:
        """Names that were made, changed or removed in the directory survive power loss. Errors as ``flush``."""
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
