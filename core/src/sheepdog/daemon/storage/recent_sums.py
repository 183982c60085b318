"""Keeps the checksums of busy shards across a crash of the process, in shared memory.

A shard has a checksum file only while it is idle (``checksums``). For the others, a thin node appends to a log in
``/dev/shm``: all checksums at the first change in each period, and the new ones before every change. That log is
complete whenever it exists, because it outlives the process and ends with the machine. A log on a disk could lose its
end when the file system is mounted again, and would then make intact data look corrupt.

A crash may roll back a change that was not durable. So until it has been flushed, a block may have its former
checksum or any later one, and the next start reads the block to find out which.

Whatever fails here only leaves shards without checksums, as a power loss does.
"""

from __future__ import annotations

import fcntl
import logging
import os
import shutil
import threading
from array import array
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from struct import Struct

from xxhash import xxh3_64_intdigest

from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.storage.block_sums import block_count

logger = logging.getLogger(__name__)

ROOT = "/dev/shm"
PREFIX = "sheepdog-sums-"
PERIOD_BYTES_MAX = 64 << 20
_VERSION, _CHANGE, _SETTLED, _FORGET = range(4)
# kind, shard, length of the checksums, oid, a sequence number or a serial, the first block or the size
_HEAD = Struct("<HhIQQQ")
_CHECK = Struct("<Q")


@dataclass(slots=True)
class Version:
    """The checksums of one content of a shard, as of its last change."""

    size: int
    sums: array[int]
    unsettled: list[tuple[int, int, array[int]]] = field(default_factory=list)
    """For each such change: its sequence number, its first block, and the checksums that it has replaced."""

    def earlier(self) -> dict[int, set[int]]:
        """The other checksums that blocks may have. 0 stands for any."""
        found: dict[int, set[int]] = {}
        for _, first, sums in self.unsettled:
            for block, former in enumerate(sums, first):
                found.setdefault(block, set()).add(former)
        return found


class RecentSums:
    """Thread-safe, if each shard has one writer at a time."""

    def __init__(self, base: str, run: int, previous_run: int, root: str = ROOT) -> None:
        """:param run: identifies this process, as ``previous_run`` does the last one in this base directory."""
        self._base = base
        self._root = root
        self._directory, self._previous = (f"{root}/{PREFIX}{one:016x}" for one in (run, previous_run))
        self._lock_fd = -1
        self._files: list[int] = []  # of the last periods; another thread may still write to the one before
        self._period = 0
        self._room = 0
        self._begun = False
        self._turning = threading.Lock()
        self._numbers = count(1)
        self.active = False
        """Changes are being logged."""

    # ---- the log of this process

    def begin(self) -> None:
        """The first call starts the log."""
        if not self._begun:
            with self._turning:
                if not self._begun:
                    self._begin_period()
                    self._begun = True

    def turn(self) -> None:
        """The log forgets the period before the last. The caller has made its changes durable."""
        with self._turning:
            if self._begun:
                self._begin_period()

    def _begin_period(self) -> None:
        try:
            if self._lock_fd < 0:
                os.mkdir(self._directory, 0o700)
                self._lock_fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
                fcntl.flock(self._lock_fd, fcntl.LOCK_EX)
                os.symlink(self._base, f"{self._directory}/base")
            status = os.statvfs(self._directory)
            self._period += 1
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND
            self._files.append(os.open(str(self._period), flags, 0o600, dir_fd=self._lock_fd))
        except OSError as error:
            if self.active or not self._begun:
                logger.info("checksums of busy objects will not survive a crash: %s: %s", self._root, error.strerror)
            self._give_up()
            return
        self._room = min(PERIOD_BYTES_MAX, status.f_bavail * status.f_frsize // 4)
        self.active = True
        self._remove_period(self._period - 2)
        if len(self._files) > 2:
            os.close(self._files.pop(0))

    def _remove_period(self, period: int) -> None:
        with suppress(OSError):
            os.unlink(f"{self._directory}/{period}")

    def _give_up(self) -> None:
        """A log that lacks a change must not be read. The next period begins a new one."""
        for period in range(self._period - 2, self._period + 1):
            self._remove_period(period)
        self.active = False

    def _append(self, record: bytes) -> None:
        self._room -= len(record)
        try:
            if self._room < 0 or os.write(self._files[-1], record) < len(record):
                self._give_up()
        except OSError:
            self._give_up()

    def version(self, key: ShardKey, serial: int, size: int, sums: array[int] | None) -> None:
        """The shard has the content with that serial, and these checksums. Later changes refer to it."""
        self._append(_record(_VERSION, key, serial, size, b"" if sums is None else sums.tobytes()))

    def change(self, key: ShardKey, first: int, sums: bytes) -> None:
        """Blocks are about to get these checksums."""
        self._append(_record(_CHANGE, key, next(self._numbers), first, sums))

    def forget(self, key: ShardKey) -> None:
        """Nothing that was logged of the shard holds."""
        self._append(_record(_FORGET, key, 0, 0, b""))

    def now(self) -> int:
        """For ``settled``."""
        return next(self._numbers)

    def settled(self, keys: Iterable[ShardKey], moment: int) -> None:
        """The changes of these shards before that moment are durable."""
        if records := b"".join(_record(_SETTLED, key, moment, 0, b"") for key in keys):
            self._append(records)

    def close(self) -> None:
        """All shards have their checksum files."""
        self.active = self._begun = False
        if self._lock_fd >= 0:
            shutil.rmtree(self._directory, ignore_errors=True)
        for fd in (*self._files, self._lock_fd):
            if fd >= 0:
                os.close(fd)
        self._files, self._lock_fd = [], -1

    # ---- the logs of earlier processes

    def left(self) -> dict[ShardKey, dict[int, Version]]:
        """What the previous process has logged: the contents of each shard by serial, the newest last."""
        data = []
        with suppress(OSError):
            if _is_ours(self._previous):
                for period in sorted(int(name) for name in os.listdir(self._previous) if name.isdigit()):
                    with open(f"{self._previous}/{period}", "rb") as file:
                        data.append(file.read())
                return read_log(data)
        return {}

    def remove_left(self) -> None:
        """Removes the logs of earlier processes in this base directory, and of base directories that are gone."""
        with suppress(OSError):
            for name in os.listdir(self._root):
                path = f"{self._root}/{name}"
                with suppress(OSError):
                    if name.startswith(PREFIX) and _is_ours(path) and self._is_obsolete(path):
                        shutil.rmtree(path)

    def _is_obsolete(self, path: str) -> bool:
        """:raises OSError: its process still runs."""
        base = os.readlink(f"{path}/base")
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if path != self._previous:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        finally:
            os.close(fd)
        return base == self._base or not os.path.isdir(base)


def _is_ours(path: str) -> bool:
    """Every user can write to the root directory."""
    return os.lstat(path).st_uid == os.geteuid()


def _record(kind: int, key: ShardKey, number: int, place: int, sums: bytes) -> bytes:
    fields = _HEAD.pack(kind, key[1], len(sums), key[0], number, place) + sums
    return fields + _CHECK.pack(xxh3_64_intdigest(fields))


def _records(data: Buffer) -> Iterator[tuple[int, ShardKey, int, int, array[int]]]:
    """Up to the first that is not whole, which is where the process died."""
    view, at = memoryview(data), 0
    while at + _HEAD.size <= len(view):
        kind, index, length, oid, number, place = _HEAD.unpack_from(view, at)
        end = at + _HEAD.size + length
        if length % 4 or view[end : end + _CHECK.size] != _CHECK.pack(xxh3_64_intdigest(view[at:end])):
            return
        yield kind, ShardKey(oid, index), number, place, array("I", bytes(view[end - length : end]))
        at = end + _CHECK.size


def read_log(periods: Iterable[Buffer]) -> dict[ShardKey, dict[int, Version]]:
    """See ``RecentSums.left``."""
    found: dict[ShardKey, dict[int, Version]] = {}
    current: dict[ShardKey, Version] = {}
    for data in periods:
        for kind, key, number, place, sums in _records(data):
            version = current.get(key)
            if kind == _VERSION:
                versions = found.setdefault(key, {})
                unsettled = versions.pop(number).unsettled if number in versions else []
                sums = sums or array("I", bytes(4 * block_count(place)))
                current[key] = versions[number] = Version(place, sums, unsettled)
            elif version is None:
                continue
            elif kind == _CHANGE:
                version.unsettled.append((number, place, version.sums[place : place + len(sums)]))
                version.sums[place : place + len(sums)] = sums
            elif kind == _SETTLED:
                version.unsettled = [change for change in version.unsettled if change[0] > number]
            else:
                del current[key], found[key]
    return found
