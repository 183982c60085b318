"""Volumes for front ends outside of a sheep, in memory: for quick tests of such a front end."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import replace

from sheepdog.client.volume import split
from sheepdog.contracts.outside import RemoteVolume, VolumeSummary
from sheepdog.contracts.services import Buffer, VolumeInfo
from sheepdog.errors import InvalidParameters, ReadOnlyObject, StoreFull, TagNotFound, VdiExists, VdiLocked, VdiNotFound

MiB = 1024 * 1024
OBJECT_BYTES = 4 * MiB


class _Disk:
    """The data that the opens of one volume share. Missing objects are holes."""

    def __init__(self, info: VolumeInfo) -> None:
        self.info = info
        self.objects: dict[int, bytearray] = {}
        self.users = 0


class MemoryRemoteVolumes:
    """Implements ``RemoteVolumes``."""

    def __init__(self, *, objects_max: int = 1 << 30) -> None:
        """:param objects_max: the capacity of all volumes together, in objects."""
        self.address = "127.0.0.1:7000"
        self.patience_s = 1.0
        self.objects_max = objects_max
        self.flushes = 0
        self._disks: list[_Disk] = []
        self._lock = threading.RLock()  # the open volumes share it

    def objects(self) -> int:
        """The number of objects in all volumes."""
        with self._lock:
            return sum(len(disk.objects) for disk in self._disks)

    def snapshot(self, name: str, tag: str = "") -> int:
        """Takes a snapshot of the volume, and returns its id."""
        with self._lock:
            disk = self._disk(name, None)
            snap_id = disk.info.snap_id
            frozen = _Disk(replace(disk.info, snapshot=True, tag=tag))
            frozen.objects = {index: bytearray(data) for index, data in disk.objects.items()}
            disk.info = replace(disk.info, snap_id=snap_id + 1)
            self._disks.append(frozen)
            return snap_id

    def _disk(self, name: str, snapshot: str | int | None) -> _Disk:
        named = [disk for disk in self._disks if disk.info.name == name]
        if not named:
            raise VdiNotFound(f"no volume {name}")
        for disk in named:
            if snapshot in ((disk.info.snap_id, disk.info.tag or None) if disk.info.snapshot else (None,)):
                return disk
        raise TagNotFound(f"no snapshot {snapshot} of {name}")

    def _summary(self, disk: _Disk) -> VolumeSummary:
        return VolumeSummary(disk.info, min(len(disk.objects) * OBJECT_BYTES, disk.info.size_bytes))

    def list(self) -> Sequence[VolumeSummary]:
        with self._lock:
            return sorted(map(self._summary, self._disks), key=lambda found: (found.info.name, found.info.snap_id))

    def find(self, name: str, *, snapshot: str | int | None = None) -> VolumeSummary:
        with self._lock:
            return self._summary(self._disk(name, snapshot))

    def open(self, name: str, *, snapshot: str | int | None = None, read_only: bool = False) -> MemoryRemoteVolume:
        with self._lock:
            return MemoryRemoteVolume(self, self._disk(name, snapshot), read_only or snapshot is not None)

    def create(self, name: str, size_bytes: int) -> None:
        with self._lock:
            if any(disk.info.name == name and not disk.info.snapshot for disk in self._disks):
                raise VdiExists(f"there is a volume {name}")
            self._disks.append(_Disk(VolumeInfo(name, len(self._disks) + 1, size_bytes, OBJECT_BYTES, False, "", 1)))

    def grow(self, name: str, size_bytes: int) -> None:
        with self._lock:
            disk = self._disk(name, None)
            if size_bytes > OBJECT_BYTES << 20:
                raise InvalidParameters(f"{size_bytes} bytes are too many")
            disk.info = replace(disk.info, size_bytes=max(size_bytes, disk.info.size_bytes))

    def delete(self, name: str, *, snapshot: str | int | None = None) -> None:
        with self._lock:
            disk = self._disk(name, snapshot)
            if disk.users:
                raise VdiLocked(f"{name} is in use")
            self._disks.remove(disk)

    def space(self) -> tuple[int, int]:
        size = self.objects_max * OBJECT_BYTES
        return size, size - self.objects() * OBJECT_BYTES


class MemoryRemoteVolume(RemoteVolume):
    """Implements ``RemoteVolume``."""

    object_bytes = OBJECT_BYTES

    def __init__(self, volumes: MemoryRemoteVolumes, disk: _Disk, read_only: bool) -> None:
        self._volumes = volumes
        self._lock = volumes._lock
        self._disk = disk
        self._read_only = read_only
        self._closed = False
        disk.users += 1
        self.refresh()

    def read_into(self, offset: int, buffer: memoryview) -> None:
        with self._lock:
            for index, start, at, count in self._cut(offset, len(buffer)):
                data = self._disk.objects.get(index)
                buffer[at : at + count] = data[start : start + count] if data is not None else bytes(count)

    def write(self, offset: int, data: Buffer) -> None:
        with self._lock:
            view = memoryview(data)
            self._writable()
            for index, start, at, count in self._cut(offset, len(view)):
                self._object(index)[start : start + count] = view[at : at + count]

    def write_zeroes(self, offset: int, length: int, *, may_free: bool) -> None:
        with self._lock:
            self._writable()
            for index, start, _, count in self._cut(offset, length):
                whole = not start and (count == OBJECT_BYTES or offset + length == self._disk.info.size_bytes)
                if may_free and whole:
                    self._disk.objects.pop(index, None)
                elif not may_free or index in self._disk.objects:
                    self._object(index)[start : start + count] = bytes(count)

    def _writable(self) -> None:
        if self._read_only:
            raise ReadOnlyObject("it is open for reading")

    def _object(self, index: int) -> bytearray:
        if index not in self._disk.objects:
            if self._volumes.objects() >= self._volumes.objects_max:
                raise StoreFull("no space is left")
            self._disk.objects[index] = bytearray(OBJECT_BYTES)
        return self._disk.objects[index]

    def _cut(self, offset: int, length: int) -> Sequence[tuple[int, int, int, int]]:
        """(index, start in the object, start in the request, bytes) of each part."""
        if self._closed or offset < 0 or offset + length > self._disk.info.size_bytes:
            raise InvalidParameters(f"bytes {offset}+{length} of {self._disk.info.size_bytes}")
        pieces = split(offset, length, OBJECT_BYTES)
        return [(index, start, index * OBJECT_BYTES + start - offset, count) for index, start, count in pieces]

    def flush(self) -> None:
        with self._lock:
            self._volumes.flushes += 1

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        return [(count, index in self._disk.objects) for index, _, _, count in self._cut(offset, length)]

    def refresh(self) -> None:
        with self._lock:
            self.size_bytes = self._disk.info.size_bytes

    def close(self) -> None:
        with self._lock:
            if not self._closed:
                self._closed = True
                self._disk.users -= 1
