"""One disk directory of the file-per-object store: its identity, its weight and its files.

A disk is identified by device, inode number and the attribute ``user.md.size``. All three are checked again whenever a
file is missing, so that an unmounted, moved or deleted directory appears as a failed disk and not as lost objects
(docs/reference/on-disk.md#object-directories).
"""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
import stat
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from struct import Struct

from sheepdog.contracts.store import REPLICA, DiskInfo, ShardKey, Usage
from sheepdog.errors import ConfigError, StoreBusy, StoreDeviceError, StoreError, StoreFull
from sheepdog.model.node import NodeId
from sheepdog.model.ring import DiskRing
from sheepdog.toolkit.directories import is_directory, path_exists
from sheepdog.toolkit.file_access import is_full
from sheepdog.toolkit.filestore import io

logger = logging.getLogger(__name__)

STALE = ".stale"
PACKS = "packs"  # holds the objects of a thin cluster (the store plugin of that name)
PACKS_LOG = "log"  # the write log among them, whose space does not depend on the objects
HAD_PACKS = "user.sheepdog.packs"  # an attribute of the disk's directory, which outlasts the packs
TEMPORARY = ".tmp"  # anywhere in a name: an unfinished file, which is removed at the start
SPARE = "spare."  # the prefix of the files in the stale area that are not stale versions (``spares``)
WEIGHT_ATTRIBUTE = "user.md.size"
LABEL_FILE = "sheepdog.id"  # the daemon's file that identifies this disk
DIRECTORY_MODE = 0o770
ROOM_BYTES = 64 << 20
"""The space of a disk that new data must leave free for maps and epochs. A small disk keeps a twentieth instead."""

_PROBE_ATTRIBUTE = "user.dummy"
_WEIGHT = Struct("<Q")
_PATHS_MAX = 1 << 15
_KEPT = frozenset({"lost+found", LABEL_FILE})  # they belong to the file system and to the daemon, not to the store
_NAME = re.compile(r"([0-9a-f]{16})(?:_(0|[1-9][0-9]*))?(?:\.(0|[1-9][0-9]*))?", re.ASCII)
_NO_OIDS = frozenset({0, (1 << 64) - 1})
BUSY = frozenset({errno.EMFILE, errno.ENFILE, errno.EINTR, errno.EAGAIN, errno.EEXIST, errno.ENOMEM})


def file_name(key: ShardKey) -> str:
    """``OID`` for a replica, and ``OID_K`` for shard K."""
    return f"{key[0]:016x}" if key[1] < 0 else f"{key[0]:016x}_{key[1]}"


def parse_file_name(name: str) -> tuple[ShardKey, int | None] | None:
    """The shard, and the epoch if it is a stale version; ``None`` for a file that does not belong to the store."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    oid = int(match[1], 16)
    if oid in _NO_OIDS:
        return None
    key = ShardKey(oid, REPLICA if match[2] is None else int(match[2]))
    return key, None if match[3] is None else int(match[3])


class DiskReplaced(StoreDeviceError):
    """Another directory is at the path of a disk, because something was mounted or unmounted."""


class Layout(ABC):
    """Maps each object to a directory of a disk. A ``FileStore`` plugin defines only this."""

    @abstractmethod
    def directory(self, oid: int) -> str:
        """The object's directory relative to the disk, or ``""`` for the disk itself. The result is cached."""

    @abstractmethod
    def directories(self) -> tuple[str, ...]:
        """Every value that ``directory`` may return. They are created when a disk is opened."""


class Disk:
    """A disk directory in use. The constructor prepares it, and removes unfinished files.

    :raises StoreError: it cannot be used; the message says why.
    """

    def __init__(
        self, path: str, layout: Layout, *, empty: bool = False, reserved_bytes: Callable[[str], int] | None = None
    ) -> None:
        """Opens the disk.

        :param path: absolute, without trailing slashes.
        :param empty: erases the directory, as for a disk that is plugged into a running node.
        :param reserved_bytes: as in ``StoreOptions``.
        """
        self.path = path
        self._reserved_bytes = reserved_bytes
        self._layout = layout
        try:
            if not is_directory(path):
                os.mkdir(path, DIRECTORY_MODE)
        except OSError as error:
            raise StoreError(f"cannot create the directory {path} ({error.strerror})") from error
        self._refuse_without_attributes()
        try:
            if empty:
                self._remove_contents()
            status = os.stat(path)
            self._identity = (status.st_dev, status.st_ino)
            self._lost = ""  # set after a failed flush: why earlier writes may be lost
            self.weight_bytes = self._recorded_weight() or self._record_weight(self._weighed_free_bytes())
            self.make_directories()
            self._remove_unfinished()
        except OSError as error:
            raise StoreError(f"cannot use {path}: {error.strerror}") from error

    def _refuse_without_attributes(self) -> None:
        try:
            os.setxattr(self.path, _PROBE_ATTRIBUTE, b"")
            os.removexattr(self.path, _PROBE_ATTRIBUTE)
        except OSError as error:
            if error.errno in (errno.EOPNOTSUPP, errno.ENOSYS):
                raise StoreError(f"multi-disk support need xattr feature for path: {self.path}") from error
            if not is_full(error):  # a full disk still supports attributes
                raise StoreError(f"cannot use {self.path}: {error.strerror}") from error

    # ---- identity and errors

    def check(self) -> None:
        """Checks that the directory is still the one that was opened.

        :raises StoreDeviceError: it is gone, was replaced (as by an unmount), cannot be read, or has had a failed
            flush.
        """
        self.refuse_if_lost()
        try:
            status = os.stat(self.path)
            if (status.st_dev, status.st_ino) == self._identity:
                os.getxattr(self.path, WEIGHT_ATTRIBUTE)
                return
        except OSError as error:
            raise StoreDeviceError(f"disk {self.path} failed: {error.strerror}", path=self.path) from error
        raise DiskReplaced(f"disk {self.path} failed: another directory is there now", path=self.path)

    def lose(self, error: OSError, what: str) -> StoreDeviceError:
        """Records a failed flush and returns its error. Earlier writes may be lost, so all later flushes fail too."""
        self._lost = self._lost or f"{what}: {error.strerror}"
        return self._failure()

    def refuse_if_lost(self) -> None:
        """:raises StoreDeviceError: a flush has failed here."""
        if self._lost:
            raise self._failure()

    def _failure(self) -> StoreDeviceError:
        return StoreDeviceError(f"disk {self.path} failed: {self._lost}", path=self.path)

    def trouble(self, error: OSError, what: str) -> StoreError:
        """Converts an ``OSError`` to the contract's error. The caller decides what a missing file means."""
        if is_full(error):
            return StoreFull(f"no space on {self.path} for {what}")
        if error.errno in BUSY:
            return StoreBusy(f"{what} on {self.path}: {error.strerror}")
        return StoreDeviceError(f"disk {self.path} failed: {what}: {error.strerror}", path=self.path)

    def has(self, path: str) -> bool:
        """Whether this file or directory of the disk exists.

        :raises StoreError: the disk cannot tell.
        """
        try:
            return path_exists(path)
        except OSError as error:
            raise self.trouble(error, f"looking up {path}") from error

    # ---- weight and usage

    def _recorded_weight(self) -> int | None:
        try:
            raw = os.getxattr(self.path, WEIGHT_ATTRIBUTE)
        except OSError as error:
            if error.errno == errno.ENODATA:
                return None
            raise
        return int(_WEIGHT.unpack(raw)[0]) if len(raw) == _WEIGHT.size else None

    def _record_weight(self, weight_bytes: int) -> int:
        os.setxattr(self.path, WEIGHT_ATTRIBUTE, _WEIGHT.pack(weight_bytes))
        return weight_bytes

    def free_bytes(self) -> int:
        """The free space that the file system reports now."""
        status = os.statvfs(self.path)
        return status.f_frsize * status.f_bavail

    def _weighed_free_bytes(self) -> int:
        return self.free_bytes() + (self._reserved_bytes(self.path) if self._reserved_bytes else 0)

    def refuse_if_crowded(self, size_bytes: int) -> None:
        """Checks that a new file of that size leaves space for epochs, maps and removals, which must not fail.

        :raises StoreFull: it does not.
        """
        try:
            status = os.statvfs(self.path)
        except OSError as error:
            raise self.trouble(error, "measuring") from error
        room = min(ROOM_BYTES, status.f_blocks * status.f_frsize // 20)
        if status.f_bavail * status.f_frsize < size_bytes + room:
            raise StoreFull(f"no space on {self.path} for {size_bytes} bytes more")

    def _used_bytes(self) -> int:
        """Space of all object files, stale versions included; a version that is also live counts once."""
        used = 0
        linked: set[int] = set()
        for directory in (*self._layout.directories(), STALE, PACKS):
            base = os.path.join(self.path, directory)
            for name in self._names(directory):
                try:
                    status = os.stat(f"{base}/{name}", follow_symlinks=False)
                except FileNotFoundError:
                    continue
                if not stat.S_ISREG(status.st_mode) or name == LABEL_FILE or (directory, name) == (PACKS, PACKS_LOG):
                    continue
                if status.st_nlink > 1:
                    if status.st_ino in linked:
                        continue
                    linked.add(status.st_ino)
                used += status.st_blocks * io.SECTOR_BYTES
        return used

    def info(self) -> DiskInfo:
        """Measures the usage. A failing disk reports no used and no free space."""
        try:
            usage = Usage(self._used_bytes(), self.free_bytes(), self.weight_bytes)
        except (OSError, StoreError) as error:
            logger.warning("disk %s cannot be measured: %s", self.path, error)
            usage = Usage(0, 0, self.weight_bytes)
        return DiskInfo(self.path, usage)

    def reweigh(self) -> None:
        """Records the disk's current capacity as its weight: its objects plus the free space."""
        try:
            self.weight_bytes = self._record_weight(self._used_bytes() + self._weighed_free_bytes())
        except OSError as error:
            raise self.trouble(error, "measuring") from error

    # ---- contents

    def live(self) -> Iterator[ShardKey]:
        """Live shards in no order."""
        for directory in self._layout.directories():
            for name in self._names(directory):
                found = parse_file_name(name)
                if found is not None and found[1] is None and self._layout.directory(found[0].oid) == directory:
                    yield found[0]

    def stale(self) -> Iterator[tuple[ShardKey, int]]:
        """Stale versions in no order."""
        for name in self._names(STALE):
            found = parse_file_name(name)
            if found is not None and found[1] is not None:
                yield found[0], found[1]

    def _names(self, directory: str) -> list[str]:
        try:
            return os.listdir(os.path.join(self.path, directory))
        except FileNotFoundError:
            self.check()
            return []
        except OSError as error:
            raise self.trouble(error, "listing") from error

    def make_directories(self) -> None:
        """Creates the directories of the layout and the stale area, if they are missing."""
        for directory in (*self._layout.directories(), STALE):
            os.makedirs(os.path.join(self.path, directory), DIRECTORY_MODE, exist_ok=True)

    def _remove_unfinished(self) -> None:
        for directory in (*self._layout.directories(), STALE):
            base = os.path.join(self.path, directory)
            for name in os.listdir(base):
                if TEMPORARY in name and not _is_spare(name):
                    logger.debug("removing unfinished %s/%s", base, name)
                    io.unlink_if_there(os.path.join(base, name))

    def spares(self) -> list[str]:
        """The paths of the spare files in the stale area."""
        return [os.path.join(self.path, STALE, name) for name in sorted(self._names(STALE)) if _is_spare(name)]

    def purge_stale(self) -> None:
        """Removes all versions from the stale area."""
        base = os.path.join(self.path, STALE)
        for name in self._names(STALE):
            if _is_spare(name):
                continue
            try:
                io.unlink_if_there(os.path.join(base, name))
            except OSError as error:
                raise self.trouble(error, "purging") from error

    def wipe(self) -> None:
        """Durably removes all files, including those of other layouts, and recreates the empty directories."""
        self.check()
        try:
            self._remove_contents()
            self.make_directories()
            io.sync_directory(self.path)
        except OSError as error:
            raise self.trouble(error, "wiping") from error

    def _remove_contents(self) -> None:
        with suppress(OSError):
            os.removexattr(self.path, HAD_PACKS)
        with os.scandir(self.path) as entries:
            found = list(entries)
        for entry in found:
            if entry.name in _KEPT:
                continue
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path)
            else:
                io.unlink_if_there(entry.path)  # the daemon's probe of a slow disk removes its own file


def has_packs(path: str) -> bool:
    """Whether the disk has packs, which only their store plugin can read.

    An unreadable ``packs`` counts, so that the store reports it and does not take the disk for an empty one.
    """
    try:
        return is_directory(os.path.join(path, PACKS))
    except OSError:
        with suppress(OSError):
            return PACKS in os.listdir(path)
        return False  # no store can open this disk


def had_packs(path: str) -> bool:
    """Whether the disk has had packs since it was last emptied on purpose."""
    with suppress(OSError):
        return HAD_PACKS in os.listxattr(path)
    return False


def _is_spare(name: str) -> bool:
    return name.startswith(SPARE) and name.endswith(TEMPORARY)


def left_by_another(path: str, layout: Layout) -> str | None:
    """One object file on the disk that this layout would not find there, relative to the disk; None without any."""
    known = frozenset(layout.directories())
    try:
        with os.scandir(path) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    if entry.name in known or entry.name.startswith("."):
                        continue
                    for name in os.listdir(entry.path):
                        if _is_object(name):
                            return f"{entry.name}/{name}"
                elif "" not in known and _is_object(entry.name):
                    return entry.name
    except OSError as error:  # opening the disk will report it
        logger.debug("cannot inspect %s: %s", path, error)
    return None


def refuse_another_layout(path: str, layout: Layout) -> None:
    """:raises ConfigError: the disk has objects in the layout of another store."""
    found = left_by_another(path, layout)
    if found is not None:
        raise ConfigError(
            f"{path} has objects in the layout of another store, for example {found}\nstart the sheep with the store "
            "that wrote them, or convert them: dog upgrade store-convert PATH STORE"
        )


def _is_object(name: str) -> bool:
    found = parse_file_name(name)
    return found is not None and found[1] is None


class Paths(dict[ShardKey, str]):
    """Caches the path of each shard for one set of disks. A change of the set replaces the whole object."""

    def __init__(self, disks: tuple[Disk, ...], layout: Layout, node: NodeId | None, drained: str = "") -> None:
        """Builds the ring of the disks.

        :param node: the node whose vnodes the disks have; ``None`` if vnodes do not belong to disks.
        :param drained: the path of a disk on which nothing belongs, unless it is the only one.
        """
        super().__init__()
        self.disks = disks
        self._layout = layout
        self._node = node
        self._by_path = {disk.path: disk for disk in disks}
        self._drained = drained
        self._rings_among: dict[tuple[str, ...], DiskRing | None] = {}
        self._ring: DiskRing | None = None
        if len(disks) > 1:
            # A disk that was full at its first use has weight 0, but still gets a position. If vnodes belong to disks,
            # it gets one only if no disk has any weight.
            homes = [disk for disk in disks if disk.path != drained]
            least = 1 if node is None or not any(disk.weight_bytes for disk in homes) else 0
            self._ring = DiskRing(((disk.path, max(disk.weight_bytes, least)) for disk in homes), node)

    def __missing__(self, key: ShardKey) -> str:
        path = self.on(self.disk_of(key), key)
        if len(self) >= _PATHS_MAX:
            self.clear()
        self[key] = path
        return path

    def disk_of(self, key: ShardKey, among: tuple[str, ...] = ()) -> Disk:
        """Where the shard belongs.

        :param among: the paths of the disks to choose from, as long as one of them is in use and not drained.
        :raises StoreDeviceError: no disk is left.
        """
        if among and self._ring is not None and (ring := self._ring_among(among)) is not None:
            return self._by_path[ring.disk_of(key[0])]
        if self._ring is not None:
            return self._by_path[self._ring.disk_of(key[0])]
        if not self.disks:
            raise StoreDeviceError("there is no disk left")
        return self.disks[0]

    def _ring_among(self, paths: tuple[str, ...]) -> DiskRing | None:
        if paths not in self._rings_among:
            homes = [disk for disk in self.disks if disk.path in paths and disk.path != self._drained]
            ring = self._ring if len(homes) == len(self.disks) else None
            if homes and ring is None:
                ring = DiskRing(((disk.path, max(disk.weight_bytes, 1)) for disk in homes), self._node)
            self._rings_among[paths] = ring
        return self._rings_among[paths]

    def disks_for(self, key: ShardKey) -> tuple[Disk, ...]:
        """All disks, the one where the shard belongs first."""
        home = self.disk_of(key)
        return (home, *(disk for disk in self.disks if disk is not home))

    def drop_doubles(self) -> None:
        """Keeps only the newest file of each shard that is on several disks. In a tie, the right disk wins.

        Duplicates come from a crash during a move, and from a disk that returns after the sheep ran without it.
        """
        seen: set[ShardKey] = set()
        doubles: set[ShardKey] = set()
        for disk in self.disks:
            for key in disk.live():
                (doubles if key in seen else seen).add(key)
        for key in sorted(doubles):
            places = [path for path in (self.on(disk, key) for disk in self.disks_for(key)) if path_exists(path)]
            newest = max(places, key=lambda path: os.stat(path).st_mtime_ns)  # the first one in a tie
            for path in places:
                if path != newest:
                    logger.warning("removing %s, which %s replaced", path, newest)
                    os.unlink(path)

    def on(self, disk: Disk, key: ShardKey) -> str:
        """The path that the live file has, or would have, on this disk."""
        directory = self._layout.directory(key[0])
        return f"{disk.path}/{directory}/{file_name(key)}" if directory else f"{disk.path}/{file_name(key)}"


def without_slashes(path: str) -> str:
    """The path of a disk as a store names it."""
    return path.rstrip("/") or "/"


def inside(one: str, other: str) -> bool:
    """Whether one of the two directories contains the other."""
    return (one + "/").startswith(other + "/") or (other + "/").startswith(one + "/")
