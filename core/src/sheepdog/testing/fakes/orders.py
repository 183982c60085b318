"""Fakes of ``Orders`` (management commands) and ``Overview`` for tests of front ends.

``MemoryOrders`` changes ``MemoryVolumes``, and ``MemoryOverview`` returns what the test has put into it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import anyio.lowlevel

from sheepdog.contracts.orders import Orders
from sheepdog.contracts.overview import ClusterState, EpochState, Overview, VolumeSpace
from sheepdog.contracts.services import VolumeInfo
from sheepdog.errors import InvalidParameters, RequestError, TagNotFound, VdiExists, VdiLocked, VdiNotFound
from sheepdog.model.attachments import Attachments
from sheepdog.testing.fakes.volumes import MemoryVolumes

MiB = 1 << 20
SIZE_BYTES_MAX = 4 << 40  # of a volume with objects of 4 MiB


class MemoryOverview(Overview):
    """Returns what the test puts into ``state``, ``epochs``, ``spaces`` and ``attached``. Counts calls of ``look``."""

    def __init__(self, state: ClusterState | None = None, epochs: Sequence[EpochState] = ()) -> None:
        self.state = state or ClusterState()
        self.epochs = epochs
        self.spaces: dict[int, VolumeSpace] = {}
        self.attached: dict[str, Attachments] = {}
        self.looks = 0

    async def look(self) -> ClusterState:
        await anyio.lowlevel.checkpoint()
        self.looks += 1
        return self.state

    async def history(self, count: int) -> Sequence[EpochState]:
        return self.epochs[:count]

    async def space(self, *, wait_s: float) -> Mapping[int, VolumeSpace]:
        return self.spaces

    def attachments(self, name: str) -> Attachments | None:
        return self.attached.get(name)


class MemoryOrders(Orders):
    """Management commands for volumes in memory."""

    def __init__(self, volumes: MemoryVolumes) -> None:
        self._volumes = volumes

    async def create(self, name: str, size_bytes: int, *, copies: str = "") -> VolumeInfo:
        await anyio.lowlevel.checkpoint()
        self._check_new(name)
        if not 0 < size_bytes <= SIZE_BYTES_MAX:
            raise InvalidParameters(f"{size_bytes} bytes")
        return self._volumes.create(name, size_bytes)

    async def snapshot(self, name: str, tag: str) -> VolumeInfo:
        await anyio.lowlevel.checkpoint()
        if tag.isdigit():
            raise InvalidParameters("Please specify a non-integer value for a snapshot tag name")
        self._volumes.info(name)
        if tag and self._has(name, tag):
            raise VdiExists("VDI exists already")
        return self._volumes.snapshot(name, tag)

    async def snapshot_together(self, names: Sequence[str], tag: str) -> Sequence[VolumeInfo]:
        if not names or len(set(names)) < len(names):
            raise InvalidParameters("a volume is named twice")
        for name in names:
            self._volumes.info(name)
            if self._has(name, tag):
                raise VdiExists(f"{name}: VDI exists already")
        return [await self.snapshot(name, tag) for name in names]

    async def clone(self, name: str, snapshot: str | int, target: str) -> VolumeInfo:
        await anyio.lowlevel.checkpoint()
        self._volumes.info(name, snapshot)
        self._check_new(target)
        return self._volumes.clone(name, snapshot, target)

    async def resize(self, name: str, size_bytes: int) -> VolumeInfo:
        await anyio.lowlevel.checkpoint()
        if not self._volumes.info(name).size_bytes <= size_bytes <= SIZE_BYTES_MAX:
            raise InvalidParameters("Shrinking VDIs is not implemented")
        self._volumes.resize(name, size_bytes)
        return self._volumes.info(name)

    async def roll_back(self, name: str, snapshot: str | int, *, vid: int = 0, force: bool = False) -> VolumeInfo:
        await anyio.lowlevel.checkpoint()
        self._volumes.info(name, snapshot)
        self._check_free(self._volumes.info(name), vid, force)
        self._volumes.remove(name)
        return self._volumes.clone(name, snapshot, name)

    async def delete(self, name: str, snapshot: str | int | None = None, *, vid: int = 0, force: bool = False) -> None:
        await anyio.lowlevel.checkpoint()
        self._check_free(self._volumes.info(name, snapshot), vid, force)
        self._volumes.remove(name, snapshot)

    async def users(self, name: str, snapshot: str | int | None = None) -> Sequence[str]:
        return self._volumes.users(self._volumes.info(name, snapshot).vid)

    def _has(self, name: str, snapshot: str | None = None) -> bool:
        try:
            self._volumes.info(name, snapshot)
        except (VdiNotFound, TagNotFound):
            return False
        return True

    def _check_new(self, name: str) -> None:
        if not 0 < len(name.encode("utf-8", "surrogateescape")) < 256 or "\0" in name:
            raise InvalidParameters(f"no name: {name[:40]!r}")
        if self._has(name):
            raise VdiExists("VDI exists already")

    def _check_free(self, info: VolumeInfo, vid: int, force: bool) -> None:
        if vid not in (0, info.vid):
            raise RequestError("it was changed in the meantime: check its state and try again")
        users = self._volumes.users(info.vid)
        if users and not force:
            raise VdiLocked(f"it is in use by {', '.join(users)}")
