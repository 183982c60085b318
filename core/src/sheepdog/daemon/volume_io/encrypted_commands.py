"""Management commands of front ends, with sizes translated between the guest's view and the encrypted volume."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from sheepdog.contracts.orders import Orders
from sheepdog.contracts.services import VolumeInfo
from sheepdog.daemon.volume_io.encryption import PlainVolumes
from sheepdog.encryption.mark import stored_bytes
from sheepdog.toolkit.volume_info import encode_name


class EncryptedCommands(Orders):
    """Around those for volumes as they are stored."""

    def __init__(
        self,
        orders: Orders,
        volumes: PlainVolumes,
        lookup: Callable[[bytes, bytes, int], Awaitable[tuple[int, int, int]]],
    ) -> None:
        """:param lookup: see ``VdiControl.lookup``."""
        self._orders = orders
        self._volumes = volumes
        self._lookup = lookup

    async def create(self, name: str, size_bytes: int, *, copies: str = "") -> VolumeInfo:
        return await self._orders.create(name, size_bytes, copies=copies)

    async def snapshot(self, name: str, tag: str) -> VolumeInfo:
        return await self._volumes.seen(await self._orders.snapshot(name, tag))

    async def snapshot_together(self, names: Sequence[str], tag: str) -> Sequence[VolumeInfo]:
        return [await self._volumes.seen(made) for made in await self._orders.snapshot_together(names, tag)]

    async def clone(self, name: str, snapshot: str | int, target: str) -> VolumeInfo:
        return await self._volumes.seen(await self._orders.clone(name, snapshot, target))

    async def resize(self, name: str, size_bytes: int) -> VolumeInfo:
        vid, _, _ = await self._lookup(encode_name(name), b"", 0)
        header = await self._volumes.header(vid)
        if header is not None:
            size_bytes = stored_bytes(size_bytes, header.payload_offset)
        return await self._volumes.seen(await self._orders.resize(name, size_bytes))

    async def roll_back(self, name: str, snapshot: str | int, *, vid: int = 0, force: bool = False) -> VolumeInfo:
        return await self._volumes.seen(await self._orders.roll_back(name, snapshot, vid=vid, force=force))

    async def delete(self, name: str, snapshot: str | int | None = None, *, vid: int = 0, force: bool = False) -> None:
        await self._orders.delete(name, snapshot, vid=vid, force=force)

    async def users(self, name: str, snapshot: str | int | None = None) -> Sequence[str]:
        return await self._orders.users(name, snapshot)
