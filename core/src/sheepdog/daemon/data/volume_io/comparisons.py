"""Compares snapshots for the front ends in this sheep, and for the management API."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import TypeAlias

import anyio
import anyio.lowlevel

from sheepdog.contracts.changed_blocks import ChangedBlocks, Comparison
from sheepdog.contracts.services import VolumeInfo
from sheepdog.daemon.data.volume_io.block_device import BlockDevice
from sheepdog.daemon.data.volume_io.encryption import DecryptedVolumes
from sheepdog.daemon.data.volume_io.open_volumes import GatewayVolumes
from sheepdog.errors import InvalidParameters, TagNotFound
from sheepdog.model.snapshot_diff import ChangedRange, SnapshotDiff, SnapshotMap, extend_merged
from sheepdog.wire.changed_ranges import Ranges

INDEXES_MAX = 1024  # objects that one call looks at, so that it holds the loop for about a millisecond
STEPS_MAX = 2000  # for one page of ranges, so that it takes a few seconds at most
RANGES_MAX = 10_000  # of one page

FindRanges: TypeAlias = Callable[[int, int], Awaitable[Ranges]]  # ``ChangedRanges.find``


class GatewayChangedBlocks(ChangedBlocks):
    """``contracts.changed_blocks.ChangedBlocks``. It needs no keys, because it reads no data."""

    def __init__(self, volumes: GatewayVolumes, plain: DecryptedVolumes, find: FindRanges) -> None:
        self._volumes = volumes
        self._plain = plain
        self._find = find

    async def compare(self, snapshot: VolumeInfo, base: VolumeInfo, *, user: str = "") -> _Comparison:
        async with AsyncExitStack() as opens:
            devices = [await self._open(info, user, opens) for info in (snapshot, base)]
            new, old = [await self._map_of(device) for device in devices]
            if new.size_bytes != snapshot.size_bytes:  # its header was unreadable when the caller opened it
                raise InvalidParameters(f"the snapshot {snapshot.snap_id} of {snapshot.name} must be opened again")
            return _Comparison(SnapshotDiff(new, old), devices, self._find, opens.pop_all())

    async def ranges(
        self, snapshot: VolumeInfo, base: VolumeInfo, offset: int, *, user: str
    ) -> tuple[Sequence[ChangedRange], int]:
        """As ``VolumeContents.changes``."""
        comparison = await self.compare(snapshot, base, user=user)
        found: list[ChangedRange] = []
        try:
            for _ in range(STEPS_MAX):
                if offset >= snapshot.size_bytes:
                    return found, 0
                changed, end = await comparison.step(offset, snapshot.size_bytes - offset)
                if len(found) + len(changed) > RANGES_MAX:
                    found += changed[: RANGES_MAX - len(found)]
                    return found, found[-1].offset + found[-1].length
                extend_merged(found, changed)
                offset = end
            return found, offset
        finally:
            await comparison.aclose()

    async def _open(self, info: VolumeInfo, user: str, opens: AsyncExitStack) -> BlockDevice:
        if not info.snapshot:
            raise InvalidParameters(f"{info.name} is a working volume; only snapshots can be compared")
        volume = await self._volumes.open(info.name, snapshot=info.snap_id, user=user)
        opens.push_async_callback(volume.aclose)
        if (volume.info.vid, volume.info.since) != (info.vid, info.since):
            raise TagNotFound(f"the snapshot {info.snap_id} of {info.name} was deleted")
        return volume.shared.device

    async def _map_of(self, device: BlockDevice) -> SnapshotMap:
        owners = device.map.owners
        if isinstance(owners, dict):
            raise InvalidParameters(f"{device.label} is a hypervolume, whose snapshots cannot be compared")
        # This reads the inode again, and so fails if a deletion was clearing the map while it was loaded.
        luks = await self._plain.header(device.vid)
        if luks is None:
            return SnapshotMap(device.size, device.object_bytes, owners)
        return SnapshotMap(luks.payload_bytes(device.size), device.object_bytes, owners, luks.payload_offset, luks.mark)


class _Comparison(Comparison):
    """One call asks the cluster about one object at most."""

    def __init__(
        self, diff: SnapshotDiff, devices: Sequence[BlockDevice], find: FindRanges, opens: AsyncExitStack
    ) -> None:
        self._diff = diff
        self._devices = devices
        self._find = find
        self._opens = opens
        self._last: tuple[int, Ranges] = (-1, ())  # QEMU asks for one extent at a time, so an object comes up again

    async def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        changed, end = await self.step(offset, length)
        return _extents(changed, offset, end)

    async def step(self, offset: int, length: int) -> tuple[Sequence[ChangedRange], int]:
        """The changed ranges in the first part of these bytes, and the offset at which that part ends."""
        diff = self._diff
        if offset < 0 or length <= 0 or offset + length > diff.size_bytes:
            raise InvalidParameters(f"bytes {offset}+{length} of a snapshot of {diff.size_bytes} bytes")
        await anyio.lowlevel.checkpoint()
        changed: list[ChangedRange] = []
        for index in diff.indexes(offset, length)[:INDEXES_MAX]:
            question = diff.question(index)
            extend_merged(changed, diff.changes(index, () if question is None else await self._ask(index, question)))
            if question is not None:
                break
        for device in self._devices:
            if device.ended is not None:  # the answer may be about another volume that has got its vid
                raise device.ended
        end = min(offset + length, diff.start_of(index + 1))
        cut = ((max(one.offset, offset), min(one.offset + one.length, end), one.zero) for one in changed)
        return [ChangedRange(begin, stop - begin, zero) for begin, stop, zero in cut if begin < stop], end

    async def _ask(self, index: int, question: tuple[int, int]) -> Ranges:
        last = self._last
        if last[0] != index:
            last = self._last = (index, await self._find(*question))
        return last[1]

    async def aclose(self) -> None:
        await self._opens.aclose()


def _extents(changed: Sequence[ChangedRange], at: int, end: int) -> list[tuple[int, bool]]:
    """The (length, changed) extents that cover the bytes from ``at`` to before ``end``."""
    extents = []
    for one in changed:
        extents += [(one.offset - at, False), (one.length, True)]
        at = one.offset + one.length
    return [extent for extent in (*extents, (end - at, False)) if extent[0]]
