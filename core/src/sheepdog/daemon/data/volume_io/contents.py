"""Reads and writes what the management commands need of a volume's data."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Container, Sequence
from contextlib import asynccontextmanager
from functools import partial

import anyio

from sheepdog.contracts.services import Done, VolumeInfo, completed
from sheepdog.daemon.control.catalog.interface import ListedVdi, VolumeContents
from sheepdog.daemon.data.volume_io.block_device import BlockDevice
from sheepdog.daemon.data.volume_io.comparisons import GatewayChangedBlocks
from sheepdog.daemon.data.volume_io.encryption import DecryptedVolumes
from sheepdog.daemon.data.volume_io.object_requests import Unshare
from sheepdog.daemon.data.volume_io.open_volumes import BACKGROUND, GatewayVolumes, OpenVolume, VolumeClient
from sheepdog.daemon.state import CLUSTER_ITSELF
from sheepdog.encryption.luks import Header
from sheepdog.errors import VdiExists
from sheepdog.model.inode import InodeHeader
from sheepdog.model.snapshot_diff import ChangedRange
from sheepdog.toolkit.volume_info import decode_name

USER = "a management command"
REST_S_MAX = 0.1  # the longest pause after each object, which lets guests make progress


class GatewayContents(VolumeContents):
    """Implements ``VolumeContents`` through the gateway of this sheep."""

    def __init__(self, volumes: GatewayVolumes, plain: DecryptedVolumes, changed_blocks: GatewayChangedBlocks) -> None:
        self._volumes = volumes
        self._plain = plain
        self._changed_blocks = changed_blocks

    async def luks(self, vdi: ListedVdi, *, quick: bool = False) -> Header | None:
        return await self._plain.read_luks(vdi.header, vdi.first, many=quick)

    async def read_start(self, header: InodeHeader, length: int) -> bytes:
        async with self._opened(header, read_only=True) as volume:
            return bytes(await completed(lambda done: volume.read(0, length, done)))

    async def write_start(self, header: InodeHeader, data: bytes) -> None:
        async with self._opened(header, read_only=False) as volume:
            await completed(lambda done: volume.write(0, data, done))
            await completed(volume.flush)

    async def changes(self, snapshot: VolumeInfo, base: VolumeInfo, offset: int) -> tuple[Sequence[ChangedRange], int]:
        new, old = await self._plain.seen(snapshot), await self._plain.seen(base)
        return await self._changed_blocks.ranges(new, old, offset, user=USER)

    async def unshare(
        self, header: InodeHeader, own: Container[int], report: Callable[[int, int], Awaitable[None]]
    ) -> bool:
        async with self._opened(header, read_only=True, user=BACKGROUND) as volume:
            device = volume.shared.device
            client = VolumeClient(device)
            client.host = CLUSTER_ITSELF
            owners = [one for one in device.map.allocated(0, header.objects) if one[1] not in own]
            for done, (index, owner) in enumerate(owners):
                await report(done, len(owners))
                began = anyio.current_time()
                if device.map.owners[index] == owner:
                    await completed(partial(_unshare, device, index, owner, client))
                await anyio.sleep(min(anyio.current_time() - began, REST_S_MAX))
            return bool(owners)

    @asynccontextmanager
    async def _opened(self, header: InodeHeader, *, read_only: bool, user: str = USER) -> AsyncIterator[OpenVolume]:
        volume = await self._volumes.open(decode_name(header.name), read_only=read_only, user=user)
        try:
            if volume.info.vid != header.vdi_id:
                raise VdiExists("another command has changed the volume meanwhile")
            yield volume
        finally:
            await volume.aclose()


def _unshare(device: BlockDevice, index: int, owner: int, client: VolumeClient, done: Done) -> None:
    Unshare(device, index, owner, done, client).start()
