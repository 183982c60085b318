"""Spare files, which replace the whole content of an object atomically, and keep the old content for a rollback.

Keeping the old content while overwriting a file would cost a second write, whereas exchanging two names is almost free.
The new content is written to a *spare*, a preallocated file on the same disk, so that flushing it writes only its own
bytes. Then the spare and the object exchange their names (``renameat2``), which is atomic even across a power loss. The
old content is *kept* under the spare's name until no rollback can need it. After that the file is *resting*: it must
not be written, because a power loss could still bring it back under the object's name. When several files are resting,
one flush of their directories turns them into spares again.

A name therefore says nothing about the content, and after a crash it is unknown which exchanges have reached the disk.
The inode number decides: the journal records which file each object should be, and the replay exchanges that file into
place from wherever it is. The number of a removed file may be reused, so the last claim to a number wins.

Spares are in ``.stale`` of each disk, and have ``.tmp`` in their names. A daemon that does not know them, such as the
original, therefore removes them at its start.
"""

from __future__ import annotations

import errno
import itertools
import logging
import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from sheepdog.contracts.store import Buffer, ShardKey, Staged
from sheepdog.errors import StoreBusy
from sheepdog.toolkit.directories import path_exists
from sheepdog.toolkit.file_access import is_full
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.digest import forget_digest
from sheepdog.toolkit.filestore.disk import SPARE, STALE, TEMPORARY, Disk

logger = logging.getLogger(__name__)

FILE_MODE = 0o660
BYTES_MAX = 64 << 20  # for each disk: the limit for free spares, and separately for all others
RESTING_MAX = 8
ROOM_BYTES = 1 << 30  # no spare is created on a disk with less free space


@dataclass(slots=True, eq=False)
class _Spare:
    """One file, used or not."""

    path: str
    disk: str
    size: int
    directory: str = ""  # the directory of the object whose content it had
    number: int = 0  # its inode number when it last became free; 0 if it never did


class Spares:
    """The spare files of all disks of one store. Thread-safe for different shards."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # guards the following fields; held only briefly
        self._free: list[_Spare] = []  # the most recently used one is last
        self._staged: dict[tuple[ShardKey, int], _Spare] = {}
        self._kept: dict[tuple[ShardKey, int], _Spare] = {}
        self._resting: list[_Spare] = []
        self._possible: dict[str, bool] = {}  # by disk: whether its file system exchanges names
        self._serial = itertools.count(1)
        self._used = False  # since the last upkeep

    # ---- files

    def take_up(self, disk: Disk) -> None:
        """Adopts the spares that an earlier process left on the disk. ``finish`` may still claim them."""
        with self._lock:
            for path in disk.spares():
                with suppress(FileNotFoundError):
                    self._free.append(_Spare(path, disk.path, os.stat(path).st_size))

    def leave(self, disk: str) -> None:
        """Forgets the spares of a disk that is no longer used."""
        with self._lock:
            self._forget(lambda spare: spare.disk != disk)
            self._possible.pop(disk, None)

    def forget(self) -> None:
        """Forgets all spares, because their files are being removed."""
        with self._lock:
            self._forget(lambda _: False)

    def _forget(self, stays: Callable[[_Spare], bool]) -> None:
        self._free = [spare for spare in self._free if stays(spare)]
        self._resting = [spare for spare in self._resting if stays(spare)]
        for table in (self._staged, self._kept):
            for name in [name for name, spare in table.items() if not stays(spare)]:
                del table[name]

    def upkeep(self) -> None:
        """Removes the free and resting spares if none was used since the last call."""
        with self._lock:
            idle, self._used = not self._used, False
            resting = list(self._resting) if idle else []
        if idle:
            with suppress(OSError):
                _flush_names(resting)
                self.close()

    def close(self) -> None:
        """Removes the free and resting spares. Files that a rollback may need stay."""
        with self._lock:
            gone = [*self._free, *self._resting]
            self._free, self._resting = [], []
        _unlink(gone)

    # ---- staging

    def stage(
        self,
        disk: Disk,
        key: ShardKey,
        path: str,
        data: Buffer,
        write: Callable[[str, memoryview], None],
        durable: bool,
    ) -> Staged | None:
        """Writes ``data`` to a spare of the disk. Returns ``None`` if the file at ``path`` must be written in place.

        :param write: writes the data to the file at a path, durably if that is requested.
        :raises OSError: the write failed for another reason than a lack of space.
        """
        self._used = True
        try:
            status = os.stat(path)
        except FileNotFoundError:
            return None
        size = status.st_size
        if size != len(data):
            return None
        spare = None
        try:
            spare = (
                self._take(disk, size)
                or self._take_rested(disk, size, durable, RESTING_MAX)
                or self._make(disk, size, durable)
                or self._take_rested(disk, size, durable, 1)
            )
            if spare is None:
                return None
            write(spare.path, memoryview(data))
            staged = Staged(key, spare.number or io.file_id(os.stat(spare.path)), io.file_id(status))
        except OSError as error:
            if spare is not None:
                _unlink([spare])
            if is_full(error):
                return None
            if error.errno == errno.ENOENT:  # the spare was removed
                disk.check()
                return None
            raise
        with self._lock:
            self._staged[key, staged.new] = spare
        return staged

    def _take(self, disk: Disk, size: int) -> _Spare | None:
        with self._lock:
            for position in range(len(self._free) - 1, -1, -1):
                spare = self._free[position]
                if spare.disk == disk.path and spare.size == size:
                    return self._free.pop(position)
        return None

    def _take_rested(self, disk: Disk, size: int, durable: bool, count_min: int) -> _Spare | None:
        """Frees the disk's resting files if there are at least ``count_min``, and takes one."""
        with self._lock:
            resting = [spare for spare in self._resting if spare.disk == disk.path]
            if len(resting) < count_min:
                return None
            self._resting = [spare for spare in self._resting if spare.disk != disk.path]
        try:
            if durable:
                _flush_names(resting)
        except OSError:
            with self._lock:
                self._resting += resting
            raise
        self._set_free(resting)
        return self._take(disk, size)

    def _make(self, disk: Disk, size: int, durable: bool) -> _Spare | None:
        with self._lock:
            all_used = (*self._kept.values(), *self._staged.values(), *self._resting)
            used = sum(spare.size for spare in all_used if spare.disk == disk.path)
        if used + size > BYTES_MAX or disk.free_bytes() < ROOM_BYTES or not self._can_exchange(disk):
            return None
        for _ in range(2):
            spare = _Spare(self._free_name(disk), disk.path, size)
            try:
                fd = os.open(spare.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, FILE_MODE)
                break
            except FileNotFoundError:  # the directory was removed; check the disk before recreating it
                disk.check()
                disk.make_directories()
        else:
            return None
        try:
            io.reserve(fd, size)
        except OSError:
            _unlink([spare])
            raise
        finally:
            os.close(fd)
        if durable:
            io.sync_directory(os.path.dirname(spare.path))  # the replay must find it after a power loss
        return spare

    def _free_name(self, disk: Disk) -> str:
        while True:
            path = f"{disk.path}/{STALE}/{SPARE}{next(self._serial):x}{TEMPORARY}"
            if not path_exists(path, follow_symlinks=False):
                return path

    def _can_exchange(self, disk: Disk) -> bool:
        possible = self._possible.get(disk.path)
        if possible is None:
            one, other = self._free_name(disk), self._free_name(disk)
            try:
                for path in (one, other):
                    os.close(os.open(path, os.O_WRONLY | os.O_CREAT, FILE_MODE))
                possible = io.exchange(one, other)
            finally:
                for path in (one, other):
                    with suppress(OSError):
                        os.unlink(path)
            self._possible[disk.path] = possible
        return possible

    def unstage(self, staged: Staged) -> None:
        """Frees the spare for the next use."""
        with self._lock:
            spare = self._staged.pop((staged.key, staged.new), None)
        self._set_free([spare] if spare is not None else [])

    # ---- exchanging

    def exchange(self, staged: Staged, path: str) -> None:
        """Exchanges the file at ``path`` with the staged spare.

        :raises OSError: it could not be done.
        """
        with self._lock:
            spare = self._staged.get((staged.key, staged.new))
        if spare is None or io.file_id(os.stat(path)) != staged.old:
            self.unstage(staged)
            raise StoreBusy(f"oid={staged.key.oid:016x} was replaced while it was being written")
        _exchange(spare.path, path)
        spare.directory = os.path.dirname(path)
        with self._lock:
            self._staged.pop((staged.key, staged.new), None)
            self._kept[staged.key, staged.old] = spare

    def put_back(self, key: ShardKey, old: int, path: str, sync_names: Callable[[], None]) -> bool:
        """Rolls the file at ``path`` back to the kept content. Returns False if that is no longer kept.

        ``sync_names`` makes the names durable, if that is requested. The replaced content is not needed afterwards.
        """
        if io.file_id(os.stat(path)) == old:
            return True
        with self._lock:
            spare = self._kept.get((key, old))
        if spare is None or not path_exists(spare.path):
            return False
        _exchange(spare.path, path)
        with self._lock:
            self._kept.pop((key, old), None)
        sync_names()
        self._set_free([spare])
        return True

    def release(self, versions: Iterable[tuple[ShardKey, int]] | None) -> None:
        """Releases these kept contents, or all of them. Their files are then resting."""
        with self._lock:
            names = list(self._kept) if versions is None else versions
            self._resting += [spare for name in names if (spare := self._kept.pop(name, None)) is not None]

    def _set_free(self, spares: Sequence[_Spare]) -> None:
        for spare in spares:
            try:
                status = os.stat(spare.path)
            except OSError:
                continue
            if status.st_nlink > 1:  # a stale version is a hard link to this file
                _unlink([spare])
                continue
            spare.number = io.file_id(status)
            forget_digest(spare.path)
            with self._lock:
                room = sum(free.size for free in self._free if free.disk == spare.disk) + spare.size <= BYTES_MAX
                if room:
                    self._free.append(spare)
            if not room:
                _unlink([spare])

    # ---- after a crash

    def finish(
        self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]], live: Callable[[ShardKey], str | None]
    ) -> list[ShardKey]:
        """Implements ``ObjectStore.finish_exchanges``.

        :param live: path of the live file, ``None`` if there is none.
        """
        paths = {staged.key: path for staged in exchanges if (path := live(staged.key)) is not None}
        claims: dict[tuple[int, int], ShardKey] = {}
        for staged in exchanges:
            if staged.key in paths:
                # If an inode number is claimed twice, it was reused, and the later claim wins.
                claims[os.stat(paths[staged.key]).st_dev, staged.new] = staged.key
        with self._lock:
            spares = {spare.path: spare for spare in self._free}
        places: dict[tuple[int, int], str] = {}
        for path in (*spares, *paths.values()):
            with suppress(FileNotFoundError):
                status = os.stat(path)
                places[status.st_dev, io.file_id(status)] = path
        for wanted, key in claims.items():
            target = paths[key]
            now = wanted[0], io.file_id(os.stat(target))
            source = places.get(wanted)
            if source is None or source == target:
                continue
            logger.debug("oid=%016x: the file %d takes its place", key.oid, wanted[1])
            _exchange(source, target)
            places[wanted], places[now] = target, source
        with self._lock:
            for key, old in kept:
                path = live(key)
                place = None if path is None else places.get((os.stat(path).st_dev, old))
                spare = None if place is None else spares.get(place)
                if path is not None and spare is not None and spare in self._free:
                    self._free.remove(spare)
                    spare.directory = os.path.dirname(path)
                    self._kept[key, old] = spare
        return sorted(paths)


def _exchange(one: str, other: str) -> None:
    if not io.exchange(one, other):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))


def _flush_names(spares: Iterable[_Spare]) -> None:
    """Flushes the directories, so that a power loss cannot bring these files back under an object's name."""
    for directory in sorted({name for spare in spares for name in (os.path.dirname(spare.path), spare.directory)}):
        io.sync_directory(directory)


def _unlink(spares: Iterable[_Spare]) -> None:
    for spare in spares:
        with suppress(OSError):
            os.unlink(spare.path)
