"""Samples requests of front ends for distributed traces (``requests.spans``).

The wrapper is put around a volume that is opened while tracing is on. Requests take the same path with and without it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from sheepdog.contracts.services import Buffer, Done, GrowingVolume, Volume, VolumeInfo, Volumes
from sheepdog.daemon.data.requests.spans import Spans


class TracedVolumes:
    """``contracts.services.Volumes``."""

    def __init__(self, volumes: Volumes, spans: Spans) -> None:
        self._volumes = volumes
        self._spans = spans

    async def list(self) -> Sequence[VolumeInfo]:
        return await self._volumes.list()

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> Volume:
        volume = await self._volumes.open(name, snapshot=snapshot, read_only=read_only, user=user)
        return TracedVolume(volume, self._spans) if self._spans.wanted else volume


class TracedVolume:
    """``contracts.services.Volume``."""

    def __init__(self, volume: Volume, spans: Spans) -> None:
        self._volume = volume
        self._spans = spans
        self.info = volume.info
        self.read_only = volume.read_only
        self._growing = volume if isinstance(volume, GrowingVolume) else None

    def _start(self, name: str, offset: int, length: int, done: Done, start: Callable[[Done], None]) -> None:
        if not self._spans.due():
            start(done)
            return
        traced = self._spans.begin(name, {"volume": self.info.name, "offset": offset, "bytes": length})

        def ended(error: Exception | None, data: Any) -> None:  # Any: as in Done
            traced.ended("" if error is None else type(error).__name__)
            done(error, data)

        with self._spans.within(traced):
            start(ended)

    def read(self, offset: int, length: int, done: Done) -> None:
        self._start("read", offset, length, done, lambda then: self._volume.read(offset, length, then))

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        self._start("write", offset, len(data), done, lambda then: self._volume.write(offset, data, then))

    def discard(self, offset: int, length: int, done: Done) -> None:
        self._start("discard", offset, length, done, lambda then: self._volume.discard(offset, length, then))

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        self._start(
            "write_zeroes", offset, length, done,
            lambda then: self._volume.write_zeroes(offset, length, may_free, then),
        )  # fmt: skip

    def flush(self, done: Done) -> None:
        self._volume.flush(done)

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        return self._volume.extents(offset, length)

    def current_size_bytes(self) -> int:
        return self.info.size_bytes if self._growing is None else self._growing.current_size_bytes()

    async def refresh(self) -> None:
        await self._volume.refresh()
        self.info = self._volume.info

    def stop_waiting(self) -> None:
        self._volume.stop_waiting()

    def watch(self, is_there: Callable[[], bool]) -> None:
        self._volume.watch(is_there)

    def identify_client(self, remote: str, local: str) -> None:
        self._volume.identify_client(remote, local)

    def abandon(self) -> None:
        self._volume.abandon()

    async def aclose(self) -> None:
        await self._volume.aclose()
