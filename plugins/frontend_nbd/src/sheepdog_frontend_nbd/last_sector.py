"""Lets a client write the last sector of a volume whose size is no multiple of 512 bytes.

QEMU rounds the size of a disk up to whole sectors, and would pause its guest if the server refused the last one. So a
writable export has the rounded size. The *padding* reads as zeros. When a client writes other bytes there, the volume
grows to that size, so that its snapshots and backups have them too.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, cast

import anyio

from sheepdog.api import (
    Buffer,
    Done,
    GrowingVolume,
    InvalidParameters,
    SheepdogError,
    TransportError,
    Volume,
    VolumeInfo,
)

logger = logging.getLogger(__name__)

SECTOR_BYTES = 512
CLIENT_S = 5.0  # its host confirms the connection within a second, or ends it

type Resize = Callable[[str, int], Awaitable[object]]  # as ``Management.resize_volume``
type Spawn = Callable[[Callable[[], Coroutine[Any, Any, None]]], None]  # Any: what a coroutine yields


def _rounded(size_bytes: int) -> int:
    return size_bytes + -size_bytes % SECTOR_BYTES


def padded_info(info: VolumeInfo) -> VolumeInfo:
    """The description of a writable export."""
    return replace(info, size_bytes=_rounded(info.size_bytes))


def padded(volume: Volume, resize: Resize, spawn: Spawn) -> Volume:
    """The volume as a client of its export sees it."""
    if volume.read_only or not volume.info.size_bytes % SECTOR_BYTES:
        return volume
    return cast(Volume, _PaddedVolume(volume, resize, spawn))


class _PaddedVolume:
    """A ``Volume`` and a ``GrowingVolume``. Its caller keeps all requests within the rounded size."""

    def __init__(self, volume: Volume, resize: Resize, spawn: Spawn) -> None:
        self._volume, self._resize, self._spawn = volume, resize, spawn
        self._size = volume.current_size_bytes if isinstance(volume, GrowingVolume) else lambda: volume.info.size_bytes
        self._is_there: Callable[[], bool] = lambda: True

    def __getattr__(self, name: str) -> Any:  # Any: the methods that take no range
        return getattr(self._volume, name)

    @property
    def info(self) -> VolumeInfo:
        return padded_info(self._volume.info)

    def current_size_bytes(self) -> int:
        return _rounded(self._size())

    def watch(self, is_there: Callable[[], bool]) -> None:
        self._is_there = is_there
        self._volume.watch(is_there)

    async def _await_client(self) -> None:
        """The resize may have taken so long that the client has continued through another node."""
        with anyio.move_on_after(CLIENT_S) as waiting:
            while not self._is_there():
                await anyio.sleep(CLIENT_S / 50)
        if waiting.cancelled_caught:
            raise TransportError("the client has left")

    def _stored(self, offset: int, length: int) -> tuple[int, int]:
        """The range without its padding."""
        size = self._size()
        return min(offset, size), max(0, min(length, size - offset))

    def read(self, offset: int, length: int, done: Done) -> None:
        def extend(error: Exception | None, data: Any) -> None:  # Any: as in ``Done``
            done(error, None if error else bytes(data).ljust(length, b"\0"))

        begin, count = self._stored(offset, length)
        self._volume.read(begin, count, done if count == length else extend)

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        begin, count = self._stored(offset, length)
        *others, (last, allocated) = self._volume.extents(begin, count) if count else [(0, False)]
        return [*others, (last + length - count, allocated)]

    def discard(self, offset: int, length: int, done: Done) -> None:
        self._volume.discard(*self._stored(offset, length), done)

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        self._volume.write_zeroes(*self._stored(offset, length), may_free, done)

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        begin, count = self._stored(offset, len(data))
        padding = bytes(data[count:])

        async def grow() -> None:
            volume = self._volume
            try:
                await volume.refresh()  # it may have been renamed
                with suppress(InvalidParameters):  # it is larger already
                    await self._resize(volume.info.name, _rounded(volume.info.size_bytes))
                await volume.refresh()
                await self._await_client()
            except SheepdogError as error:
                logger.warning("cannot grow %s to whole sectors: %s", volume.info.name, error)
                done(error, None)
            else:
                volume.write(offset + count, padding, done)

        def written(error: Exception | None, _: object) -> None:
            """The stored part comes first, so that a client which may not write does not resize either."""
            self._spawn(grow) if error is None else done(error, None)

        self._volume.write(begin, data[:count], written if any(padding) else done)
