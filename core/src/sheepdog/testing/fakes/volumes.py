"""Volumes in memory for tests of front ends.

``MemoryVolumes`` is the fake of a cluster's volumes. Volumes are made with ``create`` and frozen with ``snapshot``;
faults are injected with ``fail_next`` and ``hold``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import anyio
import anyio.lowlevel

from sheepdog.client.volume import split
from sheepdog.contracts.services import Buffer, Done, VolumeInfo
from sheepdog.errors import InvalidParameters, ReadOnlyObject, TagNotFound, VdiLocked, VdiNotFound

KiB = 1024
MiB = 1024 * KiB
OBJECT_BYTES = 4 * MiB


class _Content:
    """What one volume or snapshot holds: its objects, by index."""

    def __init__(self, info: VolumeInfo) -> None:
        self.info = info
        self.objects: dict[int, bytearray] = {}
        self.unflushed = 0  # changes since the last flush
        self.users: list[str] = []  # of its opens
        self.writers = 0


class MemoryVolumes:
    """Volumes that live in this object. Requests complete before they return, unless held back.

    :param exclusive: a second writable open is refused, as in a cluster with locks when another sheep has the volume.
    """

    def __init__(self, *, exclusive: bool = False) -> None:
        self._contents: list[_Content] = []
        self._next_vid = 0x7C2B25
        self.abandoned = 0  # opens of which ``abandon`` was called
        self._exclusive = exclusive
        self._fail: list[tuple[str, Exception]] = []
        self._held: list[Callable[[], None]] | None = None
        self.calls: list[str] = []  # method names in the order of their calls
        self.flushes = 0

    # ---- what a test arranges

    def create(self, name: str, size_bytes: int, *, object_bytes: int = OBJECT_BYTES) -> VolumeInfo:
        """Creates an empty volume."""
        self._next_vid += 1
        info = VolumeInfo(name, self._next_vid, size_bytes, object_bytes, False, "", 1)
        self._contents.append(_Content(info))
        return info

    def snapshot(self, name: str, tag: str) -> VolumeInfo:
        """Takes a snapshot. The working volume gets a new vid."""
        working = self._find(name, None)
        frozen = _Content(replace(working.info, snapshot=True, tag=tag))
        frozen.objects = {index: bytearray(data) for index, data in working.objects.items()}
        self._contents.append(frozen)
        self._next_vid += 1
        working.info = replace(
            working.info, vid=self._next_vid, snap_id=working.info.snap_id + 1, parent_vid=frozen.info.vid
        )
        return frozen.info

    def clone(self, name: str, snapshot: str | int, target: str) -> VolumeInfo:
        """Creates a volume with the content of a snapshot."""
        base = self._find(name, snapshot)
        numbers = [content.info.snap_id for content in self._contents if content.info.name == target]
        self.create(target, base.info.size_bytes, object_bytes=base.info.object_bytes)
        made = self._contents[-1]
        made.info = replace(made.info, parent_vid=base.info.vid, snap_id=max(numbers, default=0) + 1)
        made.objects = {index: bytearray(data) for index, data in base.objects.items()}
        return made.info

    def remove(self, name: str, snapshot: str | int | None = None) -> None:
        """Removes the volume or snapshot."""
        self._contents.remove(self._find(name, snapshot))

    def info(self, name: str, snapshot: str | int | None = None) -> VolumeInfo:
        """The ``VolumeInfo`` of a volume or snapshot.

        :raises VdiNotFound: no such name.
        :raises TagNotFound: no such snapshot.
        """
        return self._find(name, snapshot).info

    def resize(self, name: str, size_bytes: int) -> None:
        """Grows the volume. Opens see the new size after ``refresh``."""
        working = self._find(name, None)
        working.info = replace(working.info, size_bytes=size_bytes)

    def fail_next(self, method: str, error: Exception) -> None:
        """The next call of that method of any volume ends with ``error``."""
        self._fail.append((method, error))

    def hold(self) -> None:
        """Requests do not complete until ``let_go``."""
        self._held = []

    @property
    def held(self) -> int:
        """How many requests wait for ``let_go``."""
        return len(self._held or ())

    def let_go(self, *, newest_first: bool = False) -> None:
        """Completes all held requests, and stops holding new ones."""
        held, self._held = self._held or [], None
        for complete in reversed(held) if newest_first else held:
            complete()

    @property
    def open_count(self) -> int:
        """Opens that were not closed."""
        return sum(len(content.users) for content in self._contents)

    def users(self, vid: int) -> tuple[str, ...]:
        """The users that have that volume or snapshot open."""
        return tuple(user for content in self._contents if content.info.vid == vid for user in content.users)

    def unflushed(self, name: str) -> int:
        """Changes of the volume since its last flush."""
        return self._find(name, None).unflushed

    def content(self, name: str) -> bytes:
        """Every byte of a volume."""
        working = self._find(name, None)
        return bytes(_read(working, 0, working.info.size_bytes))

    # ---- what a front end uses

    async def list(self) -> Sequence[VolumeInfo]:
        return sorted((content.info for content in self._contents), key=lambda info: (info.name, info.snap_id))

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> MemoryVolume:
        await anyio.lowlevel.checkpoint()
        content = self._find(name, snapshot)
        read_only = read_only or content.info.snapshot
        if self._exclusive and not read_only and content.writers:
            raise VdiLocked(f"VDI {name} is locked")
        user = user or "a front end"
        content.users.append(user)
        content.writers += not read_only
        return MemoryVolume(self, content, read_only, user)

    def _find(self, name: str, snapshot: str | int | None) -> _Content:
        named = [content for content in self._contents if content.info.name == name]
        for content in named:
            info = content.info
            if snapshot in ((info.tag, info.snap_id) if info.snapshot else (None,)):
                return content
        if snapshot is not None and any(not content.info.snapshot for content in named):
            raise TagNotFound(f"no snapshot {snapshot!r} of {name}")
        raise VdiNotFound(f"no VDI {name!r}")

    def complete(self, method: str, action: Callable[[], Any], done: Done) -> None:  # Any: what done is given
        """Completes a request, or fails or holds it as the test has arranged."""
        self.calls.append(method)
        for entry in self._fail:
            if entry[0] == method:
                self._fail.remove(entry)
                done(entry[1], None)
                return

        def complete() -> None:
            try:
                result = action()
            except (InvalidParameters, ReadOnlyObject) as error:
                done(error, None)
            else:
                done(None, result)

        if self._held is not None:
            self._held.append(complete)
        else:
            complete()


class MemoryVolume:
    """One open of a volume in memory."""

    def __init__(self, volumes: MemoryVolumes, content: _Content, read_only: bool, user: str) -> None:
        self.info = content.info
        self.read_only = read_only
        self._user = user
        self._volumes = volumes
        self._content = content
        self._closed = False
        self.abandoned = False
        self.patient = True

    def read(self, offset: int, length: int, done: Done) -> None:
        def action() -> bytearray:
            self._check(offset, length)
            return _read(self._content, offset, length)

        self._volumes.complete("read", action, done)

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        def action() -> None:
            self._check(offset, len(data), change=True)
            objects, object_bytes, view = self._content.objects, self.info.object_bytes, memoryview(data)
            for index, start, count in split(offset, len(view), object_bytes):
                if index not in objects:
                    objects[index] = bytearray(object_bytes)
                objects[index][start : start + count], view = view[:count], view[count:]

        self._volumes.complete("write", action, done)

    def discard(self, offset: int, length: int, done: Done) -> None:
        def action() -> None:
            self._check(offset, length, change=True)
            self._zero(offset, length, _whole(self.info, offset, length), may_free=True)

        self._volumes.complete("discard", action, done)

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        def action() -> None:
            self._check(offset, length, change=True)
            self._zero(offset, length, _whole(self.info, offset, length) if may_free else range(0), may_free=may_free)

        self._volumes.complete("write_zeroes", action, done)

    def _zero(self, offset: int, length: int, whole: range, *, may_free: bool) -> None:
        objects, object_bytes = self._content.objects, self.info.object_bytes
        for index, start, count in split(offset, length, object_bytes):
            if index in whole:
                objects.pop(index, None)
            elif index in objects or not may_free:
                target = objects.setdefault(index, bytearray(object_bytes))
                target[start : start + count] = bytes(count)
                if may_free and target == bytes(object_bytes):
                    del objects[index]

    def flush(self, done: Done) -> None:
        def action() -> None:
            self._check(0, 0)
            self._content.unflushed = 0
            self._volumes.flushes += 1

        self._volumes.complete("flush", action, done)

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        self._check(offset, length)
        found: list[tuple[int, bool]] = []
        for index, _, count in split(offset, length, self.info.object_bytes):
            allocated = index in self._content.objects
            if found and found[-1][1] == allocated:
                found[-1] = (found[-1][0] + count, allocated)
            else:
                found.append((count, allocated))
        return found

    def current_size_bytes(self) -> int:
        return self._content.info.size_bytes

    async def refresh(self) -> None:
        self.info = self._content.info

    def stop_waiting(self) -> None:
        self.patient = False  # nothing waits for a cluster here

    def identify_client(self, remote: str, local: str) -> None:
        """Volumes in memory have no attachments, so every host may write."""

    def watch(self, is_there: Callable[[], bool]) -> None:
        """Nothing waits for a cluster here."""

    def abandon(self) -> None:
        self.abandoned = True  # nothing waits for a cluster here
        self._volumes.abandoned += 1

    async def aclose(self) -> None:
        if not self._closed:
            self._closed = True
            self._content.users.remove(self._user)
            self._content.writers -= not self.read_only

    def _check(self, offset: int, length: int, *, change: bool = False) -> None:
        if self._closed:
            raise InvalidParameters("the volume is closed")
        if change:
            if self.read_only:
                raise ReadOnlyObject(f"volume {self.info.name} is open read-only")
            self._content.unflushed += 1
        if offset < 0 or length < 0 or offset + length > self._content.info.size_bytes:
            raise InvalidParameters(f"bytes {offset}+{length} of a volume of {self._content.info.size_bytes} bytes")


def _read(content: _Content, offset: int, length: int) -> bytearray:
    buffer = bytearray()
    for index, start, count in split(offset, length, content.info.object_bytes):
        buffer += content.objects[index][start : start + count] if index in content.objects else bytes(count)
    return buffer


def _whole(info: VolumeInfo, offset: int, length: int) -> range:
    end = offset + length
    last = -(-end // info.object_bytes) if end == info.size_bytes else end // info.object_bytes
    return range(-(-offset // info.object_bytes), last)
