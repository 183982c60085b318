"""Temporary files of the file-per-object store. A whole shard is written to one, which is then renamed."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Buffer
from sheepdog.errors import StoreBusy, StoreError
from sheepdog.model.ids import ShardKey
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.disk import Disk

FILE_MODE = 0o660
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL
_WRITE = os.O_WRONLY


def new_file(disk: Disk, path: str) -> int:
    """Creates a file on the disk, and returns its descriptor."""
    try:
        return os.open(path, _CREATE, FILE_MODE)
    except FileNotFoundError:  # the subdirectory was removed; the disk itself has passed its check
        disk.make_directories()
        return os.open(path, _CREATE, FILE_MODE)


class IncomingFile(Incoming):
    """A temporary file that is opened for each call but created only once, so that its removal fails the transfer."""

    def __init__(
        self,
        disk: Disk,
        temporary: str,
        size_bytes: int,
        *,
        sparse: bool,
        open_shard: Callable[[ShardKey], int],
        become: Callable[[bool], None],
    ) -> None:
        """Creates no file yet.

        :param open_shard: opens another live shard for reading, and returns the descriptor.
        :param become: gives the file its final name. Its argument says whether that must be durable.
        """
        self._disk = disk
        self._temporary = temporary
        self._size_bytes = size_bytes
        self._sparse = sparse
        self._open_shard = open_shard
        self._become = become
        self._lock = threading.Lock()
        self._made = False

    def write(self, data: Buffer, *, offset_bytes: int) -> None:
        view = memoryview(data)
        runs = io.nonzero_runs(view, offset_bytes) if self._sparse else [io.trim_zero_blocks(view, offset_bytes)]
        try:
            self._make()
            with io.opened(self._temporary, _WRITE) as fd:
                for start, stop in runs:
                    io.write_all(fd, view[start:stop], offset_bytes + start)
        except OSError as error:
            raise self._trouble(error) from error

    def take(self, source: ShardKey) -> bool:
        fd = self._open_shard(source)
        try:
            if os.fstat(fd).st_size != self._size_bytes:
                return False
            self._make(reserved=False)
            with io.opened(self._temporary, _WRITE) as target:
                io.copy_contents(fd, target)
        except io.SourceFailed:
            return False  # the caller's ordinary read will report the error
        except OSError as error:
            raise self._trouble(error) from error
        finally:
            os.close(fd)
        return True

    def _make(self, *, reserved: bool = True) -> None:
        with self._lock:
            if self._made:
                return
            # An unmounted disk leaves an empty directory behind that would take the file without complaint.
            self._disk.check()
            if not self._sparse:
                self._disk.refuse_if_crowded(self._size_bytes)
            fd = new_file(self._disk, self._temporary)
            self._made = True
            try:
                if reserved and not self._sparse:
                    io.reserve(fd, self._size_bytes)
                else:
                    os.ftruncate(fd, self._size_bytes)
            except OSError:
                self.discard()  # a file of the wrong size must not be used
                raise
            finally:
                os.close(fd)

    def finish(self, *, durable: bool) -> None:
        try:
            try:
                self._make()
                if durable:
                    with io.opened(self._temporary, _WRITE) as fd:
                        os.fdatasync(fd)
                self._become(durable)
            except BaseException:
                self.discard()
                raise
        except OSError as error:
            raise self._trouble(error) from error
        self._made = False

    def discard(self) -> None:
        if self._made:
            with suppress(OSError):
                os.unlink(self._temporary)

    def _trouble(self, error: OSError) -> StoreError:
        if isinstance(error, FileNotFoundError):
            self._disk.check()
            return StoreBusy(f"{os.path.basename(self._temporary)} was removed before it was complete")
        return self._disk.trouble(error, f"writing {os.path.basename(self._temporary)}")
