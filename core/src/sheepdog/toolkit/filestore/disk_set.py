"""The disks of one store: which directories are in use, their weights, and which one is being drained."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterable

from sheepdog.contracts.store import DiskInfo, StoreOptions, Usage
from sheepdog.errors import ConfigError, StoreError
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.disk import (
    TEMPORARY,
    Disk,
    Layout,
    Paths,
    inside,
    refuse_another_layout,
    without_slashes,
)
from sheepdog.toolkit.state_files import is_base

logger = logging.getLogger(__name__)

_RING_POSITION_BYTES = 16 << 20  # weight of one position of a disk on the ring, for the log
_VNODE_BYTES = 4 << 30  # the same where vnodes belong to disks


class DiskSet:
    """Thread-safe. Its methods keep the contracts of their counterparts in ``ObjectStore``. Provisional."""

    def __init__(self, options: StoreOptions, layout: Layout) -> None:
        """Opens every usable disk, removes unfinished files, and logs the disks that it has to leave out.

        :raises ConfigError: no disk is usable, or one has objects in another layout.
        """
        self._options = options
        self._layout = layout
        self._drained = ""
        self._lock = threading.Lock()
        given, disks = list(dict.fromkeys(map(without_slashes, options.disks))), []
        for path in () if options.replacing else given:
            refuse_another_layout(path, layout)
        for path in given:
            try:
                disks.append(self._open(path, empty=False))
            except StoreError as error:
                logger.error("%s", error)
        if not disks:
            raise ConfigError("There isn't any available disk!")
        self.paths = self._paths_of(disks)
        """The disks in use, and which shard belongs on which. Each change replaces the whole object."""

    def _open(self, path: str, *, empty: bool) -> Disk:
        disk = Disk(path, self._layout, empty=empty, reserved_bytes=self._options.reserved_bytes)
        if self._options.direct_io and not io.direct_supported(os.path.join(path, f"direct{TEMPORARY}")):
            logger.warning("direct I/O is not possible on %s: its file system does not support it", path)
        return disk

    def _paths_of(self, disks: Iterable[Disk]) -> Paths:
        ordered, node = tuple(sorted(disks, key=lambda disk: disk.path)), self._options.node
        for disk in ordered:
            positions = -(-disk.weight_bytes // (_RING_POSITION_BYTES if node is None else _VNODE_BYTES))
            logger.info("%s, vdisk nr %d, total disk %d", disk.path, positions, len(ordered))
        return Paths(ordered, self._layout, node, self._drained)

    def check(self) -> None:
        """:raises StoreDeviceError: a disk has failed, so a shard that was not found may be on it."""
        for disk in self.paths.disks:
            disk.check()

    def infos(self) -> tuple[DiskInfo, ...]:
        """Measures each disk."""
        return tuple(disk.info() for disk in self.paths.disks)

    def usage(self) -> Usage:
        """Measures all disks together."""
        return Usage(*map(sum, zip(Usage(0, 0, 0), *(disk.usage for disk in self.infos()), strict=True)))

    def weights(self) -> dict[str, int]:
        """The recorded size of each disk."""
        return {disk.path: disk.weight_bytes for disk in self.paths.disks}

    def add(self, path: str) -> None:
        """Empties the directory, and adds it."""
        path = without_slashes(path)
        with self._lock:
            real, others = os.path.realpath(path), [os.path.realpath(disk.path) for disk in self.paths.disks]
            if real in others:
                raise StoreError(f"duplicate path {path}")
            if any(inside(real, other) for other in others):
                raise StoreError(f"{path} contains, or lies in, another disk")
            if is_base(path):
                raise StoreError(f"{path} is meta-store, abort")
            self.paths = self._paths_of((*self.paths.disks, self._open(path, empty=True)))

    def remove(self, path: str) -> None:
        """Stops using the disk."""
        path = without_slashes(path)
        with self._lock:
            rest = tuple(disk for disk in self.paths.disks if disk.path != path)
            if len(rest) == len(self.paths.disks):
                raise StoreError(f"{path} is not a disk of this store")
            self.paths = self._paths_of(rest)

    def drain(self, path: str | None) -> None:
        """Places no shard on this disk any more. ``None`` ends that."""
        with self._lock:
            self._drained = without_slashes(path) if path else ""
            self.paths = self._paths_of(self.paths.disks)

    def reweigh(self) -> None:
        """Measures and records the weights again."""
        with self._lock:
            for disk in self.paths.disks:
                disk.reweigh()
            self.paths = Paths(self.paths.disks, self._layout, self._options.node, self._drained)
