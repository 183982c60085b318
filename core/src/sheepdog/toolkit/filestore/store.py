"""An object store with one file per object, in the directories of the original (docs/reference/on-disk.md).

A layout maps each object to a directory of a disk. This module has everything else: atomic creation, writes in place,
the stale area, several disks with their own ring, and cached digests of read-only objects.

Two rules explain most of the code. *Each call resolves the path*, even if the file is open (``open_files``), so the
next call notices a disk that was pulled, moved or unmounted. *The common case is open, one transfer, close.* The
handling of every rare case (an object on the wrong disk, a missing file, a full disk) starts from an ``OSError``.

An object that is on the wrong disk, because the set of disks has changed, is moved at its first use. One lock guards
every creation, rename and removal of a name, so that a move which a reader has started cannot bring back a file that a
mutator has just replaced.
"""

from __future__ import annotations

import itertools
import logging
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TypeVar

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Buffer, DiskInfo, ShardKey, Staged, StoreOptions, Usage
from sheepdog.errors import ObjectNotFound, StoreBusy, StoreDeviceError, StoreError, StoreFull
from sheepdog.model.ids import SPARSE_BITS, is_data, is_sparse
from sheepdog.model.ordering import in_order
from sheepdog.toolkit import linux
from sheepdog.toolkit.directories import path_exists
from sheepdog.toolkit.filestore import io, stale
from sheepdog.toolkit.filestore.digest import digest_file
from sheepdog.toolkit.filestore.direct import DirectFiles
from sheepdog.toolkit.filestore.disk import (
    STALE,
    TEMPORARY,
    Disk,
    Layout,
    Paths,
    file_name,
    parse_file_name,
    without_slashes,
)
from sheepdog.toolkit.filestore.disk_set import DiskSet
from sheepdog.toolkit.filestore.incoming import IncomingFile, new_file
from sheepdog.toolkit.filestore.names import Renamed, Unflushed
from sheepdog.toolkit.filestore.open_files import CLOSED, SMALL_READ_BYTES_MAX, Handle, OpenFiles
from sheepdog.toolkit.filestore.spares import Spares
from sheepdog.toolkit.filestore.written import Written
from sheepdog.toolkit.net.file_ranges import FileRange, cached_range

__all__ = ["FileStore", "Layout", "parse_file_name"]

logger = logging.getLogger(__name__)

T = TypeVar("T")

_READ = os.O_RDONLY
_WRITE = os.O_WRONLY


class FileStore(DirectFiles):
    """A store with one file per shard, on one or more disk directories.

    The constructor opens every usable disk, removes unfinished files, and logs the disks that it had to drop.

    :raises ConfigError: no disk is usable, or one has objects in another layout.
    """

    def __init__(self, options: StoreOptions, layout: Layout) -> None:
        self._layout = layout
        self.disk_set = DiskSet(options, layout)
        """The disks. Only this store's own methods may change them while it is open. Provisional."""
        self._paths = self.disk_set.paths
        self._direct = options.direct_io
        self._lends_files = type(self) is FileStore and not self._direct  # a subclass may change the bytes
        self._nowait = True  # until a file system says that it cannot
        self._punch = True
        self._serial = itertools.count(1)
        self._names = threading.RLock()
        self._written = Written(lambda: self._paths.disks)
        self._reading = OpenFiles()
        self._reading_max = self._written.files_max // 2
        self._renamed = Unflushed(self._written.flush_directory)
        self._spares = Spares()
        disks = self._paths.disks
        for disk in disks:
            # A former process may have died between a rename and its flush.
            self._renamed.note(self._directories(disk))
            self._spares.take_up(disk)
        if len(disks) > 1:
            try:
                self._paths.drop_doubles()
            except (OSError, StoreError) as error:  # the first request that meets the failing disk reports it
                logger.error("searching for duplicate files: %s", error)

    @property
    def paths(self) -> Paths:
        """The disks in use, and which shard belongs on which. Provisional."""
        return self._paths

    # ---- create and write

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        view = memoryview(data)
        assert 0 <= offset_bytes <= offset_bytes + len(view) <= size_bytes, (key, offset_bytes, len(view), size_bytes)
        paths = self._paths
        disk = paths.disk_of(key)
        # An unmounted disk leaves an empty directory behind that would take the file without complaint.
        disk.check()
        if not sparse:
            disk.refuse_if_crowded(size_bytes)
        path = paths[key]
        self._place(
            disk,
            path,
            lambda fd: io.fill_new(fd, view, offset_bytes, size_bytes, sparse=sparse),
            durable=durable,
            finish=lambda temporary: self._become(paths, key, temporary, path),
        )

    def _place(
        self, disk: Disk, path: str, fill: Callable[[int], None], *, durable: bool, finish: Callable[[str], None]
    ) -> None:
        """Fills a temporary file beside ``path``, and passes it to ``finish``. An error removes the temporary file."""
        temporary = self._temporary(path)
        try:
            fd = new_file(disk, temporary)
            try:
                fill(fd)
                if durable:
                    os.fdatasync(fd)
                finish(temporary)
            except BaseException:
                os.close(fd)
                with suppress(OSError):
                    os.unlink(temporary)
                raise
            if durable:
                os.close(fd)
            else:
                self._written.keep(path, fd)
            self._named(path, durable)
        except OSError as error:
            raise disk.trouble(error, f"creating {os.path.basename(path)}") from error

    def _named(self, path: str, durable: bool) -> None:
        """Records a new name in its directory, and flushes that if ``durable``."""
        directory = os.path.dirname(path)
        self._renamed.note((directory,))  # also for the next flush, should this one fail
        if durable:
            self._renamed.flush({directory: (directory,)})

    def _temporary(self, path: str) -> str:
        return f"{path}.{next(self._serial):x}{TEMPORARY}"

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        paths = self._paths
        disk, path = paths.disk_of(key), paths[key]
        temporary = self._temporary(path)

        def become(durable: bool) -> None:
            self._become(paths, key, temporary, path)
            self._named(path, durable)

        def open_shard(other: ShardKey) -> int:
            return self._anywhere(other, lambda path: os.open(path, _READ))

        return IncomingFile(disk, temporary, size_bytes, sparse=sparse, open_shard=open_shard, become=become)

    def _become(self, paths: Paths, key: ShardKey, temporary: str, path: str) -> None:
        """Renames the temporary file to the live shard, and removes the shard's files from the other disks."""
        with self._names:
            if self._paths is not paths:
                raise StoreBusy(f"{file_name(key)}: the disks have changed")
            os.rename(temporary, path)
            self._drop(path)
            for disk in paths.disks_for(key)[1:]:
                with suppress(FileNotFoundError):
                    self._unlink(paths.on(disk, key))

    def _unlink(self, path: str) -> None:
        """Removes the file. Until its directory is flushed, a power loss can bring it back."""
        os.unlink(path)
        self._drop(path)
        self._renamed.note((os.path.dirname(path),))

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        if durable or self._direct or (key[0] & SPARSE_BITS and len(data) >= io.BLOCK_BYTES):
            self._change(key, lambda path: self._write_slowly(path, key, memoryview(data), offset_bytes, durable))
        else:
            # Not ``self.try_write``, because a subclass's version may call this method.
            while not FileStore.try_write(self, key, data, offset_bytes=offset_bytes):
                self._written.make_room()

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        if self._direct or (key[0] & SPARSE_BITS and len(data) >= io.BLOCK_BYTES):
            self.write(key, data, offset_bytes=offset_bytes, durable=False)
            return True
        paths = self._paths
        path = paths[key]
        if path not in self._written.paths and self._written.crowded:
            return False
        try:
            fd = os.open(path, _WRITE)
        except OSError:
            self._write_elsewhere(key, memoryview(data), offset_bytes)
            return True
        try:
            written = os.pwrite(fd, data, offset_bytes) if len(data) <= io.FOLIO_BYTES_MAX else 0
            if written != len(data):
                io.write_all(fd, memoryview(data)[written:], offset_bytes + written)
        except OSError as error:
            raise self._trouble(error, key) from error
        finally:
            self._written.keep(path, fd)
        if self._paths is not paths:  # as in ``_change``
            self._write_elsewhere(key, memoryview(data), offset_bytes)
        return True

    def _change(self, key: ShardKey, change: Callable[[str], None]) -> None:
        """Repeats the change if the disks have changed meanwhile: a reader may have moved the file without it."""
        paths = None
        while paths is not self._paths:
            paths = self._paths
            self._anywhere(key, change)

    def _write_elsewhere(self, key: ShardKey, data: memoryview, offset: int) -> None:
        self._change(key, lambda path: self._write_slowly(path, key, data, offset, False))

    def _write_slowly(self, path: str, key: ShardKey, data: memoryview, offset: int, durable: bool) -> None:
        if not durable:
            self._written.make_room()
            self._written.watch(path)
        if len(data) >= io.BLOCK_BYTES and is_sparse(key.oid):
            self._punch = io.write_sparse(path, data, offset, durable=durable, punch=self._punch)
        elif not (
            self._direct
            and is_data(key.oid)
            and io.direct_possible(offset, len(data))
            and io.write_direct(path, data, offset, durable=durable)
        ):
            io.write_file(path, data, offset, durable=durable)
        if durable:
            directory = os.path.dirname(path)
            self._renamed.flush({directory: (directory,)})  # costs nothing unless a name was made there

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        def change(path: str) -> None:
            self._written.watch(path)
            io.discard_range(path, offset_bytes, length_bytes)

        self._written.make_room()
        self._change(key, change)
        if durable:
            self.sync((key,))

    def blank(self, key: ShardKey) -> bool:
        return self._anywhere(key, io.is_blank)

    # ---- whole contents

    def stage(self, key: ShardKey, data: Buffer, *, durable: bool) -> Staged | None:
        disk = self._paths.disk_of(key)
        path = self._paths[key]

        def write(spare: str, view: memoryview) -> None:
            direct = self._direct and is_data(key.oid) and io.direct_possible(0, len(view))
            if not (direct and io.write_direct(spare, view, 0, durable=durable)):
                io.write_file(spare, view, 0, durable=durable)

        try:
            return self._spares.stage(disk, key, path, data, write, durable)
        except OSError as error:
            raise disk.trouble(error, f"writing {file_name(key)}") from error

    def unstage(self, staged: Staged) -> None:
        self._spares.unstage(staged)

    def exchange(self, staged: Staged) -> None:
        self._exchange(staged.key, lambda path: self._spares.exchange(staged, path))

    def _exchange(self, key: ShardKey, exchange: Callable[[str], T]) -> T:
        with self._names:
            path = self._paths[key]
            try:
                result = exchange(path)
            except FileNotFoundError:
                if self._paths.disk_of(key).has(path):
                    raise StoreBusy(f"{file_name(key)}: its other content was removed") from None
                self._check_all(self._paths)
                raise self._missing(key) from None
            except OSError as error:
                raise self._trouble(error, key) from error
            self._drop(path)
            self._renamed.note((key,))
            return result

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        def sync_names() -> None:
            self._renamed.note((key,))
            if durable:
                self._renamed.flush({key: self._exchanged_in(key)})

        return self._exchange(key, lambda path: self._spares.put_back(key, old, path, sync_names))

    def release(self, versions: Iterable[tuple[ShardKey, int]] | None = None) -> None:
        self._spares.release(versions)

    def finish_exchanges(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        def live(key: ShardKey) -> str | None:
            places = (self._paths.on(disk, key) for disk in self._paths.disks_for(key))
            return next(filter(path_exists, places), None)

        try:
            touched = self._spares.finish(exchanges, kept, live)
        except OSError as error:
            raise StoreDeviceError(f"moving files to their disks: {error.strerror}") from error
        self._renamed.note(touched)
        return touched

    def upkeep(self) -> None:
        self._reading.leave()
        self._spares.upkeep()
        self._written.upkeep()

    def close(self) -> None:
        self._reading.leave()
        self._spares.close()
        self._written.leave()

    # ---- open files

    def open_file(self, key: ShardKey, *, writing: bool) -> Handle:
        if not self._lends_files or not is_data(key[0]):
            return CLOSED
        paths = self._paths
        handle = (self._written if writing else self._reading).handle(paths[key])
        return handle if self._paths is paths else CLOSED

    def file_range(self, key: ShardKey, offset: int, length: int) -> FileRange | None:
        return self._anywhere(key, lambda path: cached_range(path, offset, length)) if self._lends_files else None

    def _drop(self, path: str) -> None:
        """Closes the open files of a path that was replaced or removed."""
        self._written.drop(path)
        self._reading.drop(path)

    def _follow_disks(self) -> None:
        """Switches to the new paths, and revokes all handles, because a write to a file being moved would be lost."""
        self._paths = self.disk_set.paths
        self._written.void_handles()
        self._reading.leave()

    # ---- read

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        if self._direct and is_data(key.oid) and io.direct_possible(offset_bytes, len(buffer)):
            count = self._anywhere(key, lambda path: io.read_direct(path, buffer, offset_bytes))
            if count is not None:
                return count
        return self._anywhere(key, lambda path: io.read_file(path, buffer, offset_bytes))

    def try_read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int | None:
        if not self._nowait or (self._direct and is_data(key[0])):
            return None
        path = self._paths[key]
        try:
            fd = os.open(path, _READ)
        except FileNotFoundError:
            if len(self._paths.disks) > 1:
                return None  # it may be on another disk, and moving it takes time
            self._paths.disk_of(key).check()
            raise self._missing(key) from None
        except OSError as error:
            raise self._trouble(error, key) from error
        try:
            count = linux.read_cached(fd, buffer, offset_bytes)
            if count == len(buffer) or offset_bytes + count >= os.fstat(fd).st_size:
                return count
            return None  # only the first part was cached
        except BlockingIOError:
            if len(self._reading.paths) >= self._reading_max:
                self._reading.drop_oldest()  # the caller waits for the disk through the open file
            return None
        except OSError as error:
            if error.errno in io.NO_NOWAIT:
                self._nowait = False
                return None
            raise self._trouble(error, key) from error
        finally:
            # A cached read does not evict a file from a full table, because that would cost more than it saves.
            if len(self._reading.paths) < self._reading_max and is_data(key[0]) and len(buffer) <= SMALL_READ_BYTES_MAX:
                self._reading.keep(path, fd)
            else:
                os.close(fd)

    def remove(self, key: ShardKey) -> None:
        paths = self._paths
        found = False
        with self._names:
            for disk in paths.disks_for(key):
                try:
                    self._unlink(paths.on(disk, key))
                except FileNotFoundError:
                    continue
                except OSError as error:
                    raise disk.trouble(error, f"removing {file_name(key)}") from error
                found = True
        if not found:
            self._check_all(paths)
            raise self._missing(key)

    def exists(self, key: ShardKey) -> bool:
        try:
            self._anywhere(key, os.stat)
        except ObjectNotFound:
            return False
        return True

    def size(self, key: ShardKey) -> int:
        return self._anywhere(key, os.stat).st_size

    def modified_ns(self, key: ShardKey, *, epoch: int | None = None) -> int | None:
        found = self._anywhere(key, os.stat) if epoch is None else stale.use(self._paths, key, epoch, os.stat)
        return found.st_mtime_ns

    # ---- lists

    def keys(self) -> Iterator[ShardKey]:
        return in_order({key for disk in self._paths.disks for key in disk.live()})

    def stale_keys(self) -> Iterator[tuple[ShardKey, int]]:
        return in_order({version for disk in self._paths.disks for version in disk.stale()})

    # ---- digest

    def digest(self, key: ShardKey, *, epoch: int | None = None, cache: bool = False) -> bytes:
        def of(path: str) -> bytes:
            return digest_file(path, cache=cache)

        return self._anywhere(key, of) if epoch is None else stale.use(self._paths, key, epoch, of)

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]:
        return self._anywhere(key, io.extents) if epoch is None else stale.use(self._paths, key, epoch, io.extents)

    # ---- the stale area

    def retire(self, key: ShardKey, epoch: int) -> None:
        paths = self._paths
        with self._names:
            retired = stale.retire(paths, key, epoch, self._renamed.note)
            for disk in paths.disks:
                self._drop(paths.on(disk, key))
        if not retired:
            self._check_all(paths)
            raise self._missing(key)

    def revive(self, key: ShardKey, epoch: int) -> None:
        with self._names:
            stale.revive(self._paths, key, epoch)

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        return stale.use(self._paths, key, epoch, lambda path: io.read_file(path, buffer, offset_bytes))

    def stale_size(self, key: ShardKey, epoch: int) -> int:
        return stale.use(self._paths, key, epoch, os.stat).st_size

    def purge_stale(self) -> None:
        for disk in self._paths.disks:
            disk.purge_stale()

    def drop_stale(self, key: ShardKey, epoch: int) -> None:
        with self._names, suppress(ObjectNotFound):
            stale.use(self._paths, key, epoch, os.unlink)

    def wipe(self) -> None:
        with self._names:
            self._reading.leave()
            self._spares.forget()
            self._written.leave()
            for disk in self._paths.disks:
                disk.wipe()

    # ---- flush

    def sync(self, keys: Iterable[ShardKey]) -> None:
        paths = self._paths
        renamed: dict[Renamed, tuple[str, ...]] = {}
        for key in dict.fromkeys(keys):
            path = paths[key]
            if not self._written.flush(path):
                self._check_all(paths)
                places = [paths.on(disk, key) for disk in paths.disks]
                path = next(filter(self._written.flush, places), "")
                if not path:
                    renamed.update((place, (place,)) for place in map(os.path.dirname, places))  # flush the removal
                    continue
            if self._renamed:
                directory = os.path.dirname(path)
                renamed[directory] = (directory,)
                if key in self._renamed:
                    renamed[key] = self._exchanged_in(key)
        if renamed:
            self._renamed.flush(renamed)

    def sync_stale(self) -> None:
        self._renamed.flush({one: (one,) for disk in self._paths.disks for one in self._directories(disk)})

    def _directories(self, disk: Disk) -> list[str]:
        return [os.path.join(disk.path, place).rstrip("/") for place in (*self._layout.directories(), STALE)]

    def _exchanged_in(self, key: ShardKey) -> tuple[str, ...]:
        """The directories with the two names that were exchanged."""
        return os.path.dirname(self._paths[key]), f"{self._paths.disk_of(key).path}/{STALE}"

    # ---- disks

    def usage(self) -> Usage:
        return self.disk_set.usage()

    def disks(self) -> tuple[DiskInfo, ...]:
        return self.disk_set.infos()

    def weights(self) -> dict[str, int]:
        return self.disk_set.weights()

    def misplaced(self) -> Iterable[ShardKey]:
        paths = self._paths
        if len(paths.disks) == 1:
            return ()
        return sorted(key for disk in paths.disks for key in disk.live() if paths.disk_of(key) is not disk)

    def add_disk(self, path: str) -> None:
        with self._names:
            self.disk_set.add(path)
            self._follow_disks()

    def remove_disk(self, path: str) -> None:
        path = without_slashes(path)
        with self._names:
            self.disk_set.remove(path)
            self._follow_disks()
            self._spares.leave(path)
            self._written.leave(f"{path}/")

    @property
    def drains_disks(self) -> bool:
        return True

    def drain_disk(self, path: str | None) -> None:
        with self._names:
            self.disk_set.drain(path)
            self._follow_disks()

    def uses_disk(self, path: str) -> bool:
        disks = [disk for disk in self._paths.disks if disk.path == without_slashes(path)]
        return any(any(disk.live()) or any(disk.stale()) for disk in disks)

    def reweigh(self) -> Usage:
        with self._names:
            self.disk_set.reweigh()
            self._follow_disks()
        return self.usage()

    # ---- where a shard is

    def _anywhere(self, key: ShardKey, use: Callable[[str], T]) -> T:
        """Returns ``use(path)`` for the live file, after moving that to the right disk if necessary."""
        paths = self._paths
        try:
            return use(paths[key])
        except FileNotFoundError:
            pass
        except OSError as error:
            raise self._trouble(error, key) from error
        if len(paths.disks) == 1:
            self._check_all(paths)
            raise self._missing(key)
        # Hold the lock until the use has ended. If the right disk is full, the file is used where it is, and no other
        # thread may move it during a write.
        with self._names:
            path, disk = self._relocate(key)
            try:
                return use(path)
            except FileNotFoundError:
                raise self._missing(key) from None
            except OSError as error:
                raise disk.trouble(error, file_name(key)) from error

    def _relocate(self, key: ShardKey) -> tuple[str, Disk]:
        """Tries to move the live file to the right disk, and returns its path and disk."""
        paths = self._paths
        home, *others = paths.disks_for(key)
        target = paths[key]
        home.check()
        if home.has(target):  # another reader has moved it meanwhile
            return target, home
        for disk in others:
            source = paths.on(disk, key)
            if not disk.has(source):
                disk.check()
                continue
            try:
                self._move(source, disk, target, home)
            except StoreFull:
                logger.warning("no space to move %s to %s", source, home.path)
                return source, disk
            return target, home
        raise self._missing(key)

    def _move(self, source: str, disk: Disk, target: str, home: Disk) -> None:
        logger.debug("moving %s to %s", source, home.path)
        try:
            fd = os.open(source, _READ)
        except OSError as error:
            raise disk.trouble(error, f"moving {source}") from error
        try:
            before = os.fstat(fd)

            def fill(target_fd: int) -> None:
                io.copy_contents(fd, target_fd)
                os.utime(target_fd, ns=(before.st_atime_ns, before.st_mtime_ns))

            # The copy is durable, because the source is removed right afterwards.
            with self._renamed.changing(os.path.dirname(target)):
                self._place(home, target, fill, durable=True, finish=lambda temporary: os.rename(temporary, target))
            self._unlink(source)
        except io.SourceFailed as failure:
            raise disk.trouble(failure.error, f"moving {source}") from failure
        except OSError as error:
            raise disk.trouble(error, f"moving {source}") from error
        finally:
            os.close(fd)

    def _check_all(self, paths: Paths) -> None:
        for disk in paths.disks:
            disk.check()

    def _missing(self, key: ShardKey) -> ObjectNotFound:
        return ObjectNotFound(f"no object {file_name(key)}")

    def _trouble(self, error: OSError, key: ShardKey) -> StoreError:
        return self._paths.disk_of(key).trouble(error, file_name(key))
