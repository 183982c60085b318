"""Dirty bitmaps: on the export of a snapshot, ``qemu:dirty-bitmap:NAME`` shows where it differs from snapshot NAME.

The context and its one flag are those of QEMU's NBD server (docs/interop/nbd in QEMU), so backup tools that read
QEMU's bitmaps can read these.
"""

from __future__ import annotations

from collections.abc import Sequence

import anyio

from sheepdog.api import ChangedBlocks, Comparison, InvalidParameters, TagNotFound, VdiNotFound, VolumeInfo, Volumes
from sheepdog_frontend_nbd.exports import decode, encode, open_snapshot, snapshot_name

PREFIX = b"qemu:dirty-bitmap:"
WILDCARDS = (b"qemu:", PREFIX)  # in a listing, these stand for all bitmaps
STATE_DIRTY = 1


class Bitmaps:
    """Finds and opens the bitmaps that one client may read."""

    def __init__(self, volumes: Volumes, changed_blocks: ChangedBlocks | None) -> None:
        """
        :param volumes: those that the client may use.
        :param changed_blocks: ``None`` if the node cannot compare snapshots; there are no bitmaps then.
        """
        self._volumes = volumes
        self._changed_blocks = changed_blocks
        self._snapshots: dict[str, list[VolumeInfo]] | None = None  # a client that lists all exports asks for each

    async def listed(self, export: VolumeInfo) -> list[bytes]:
        """The names of the contexts for all earlier snapshots of the export's volume."""
        if self._changed_blocks is None or not export.snapshot:
            return []
        if self._snapshots is None:
            snapshots: dict[str, list[VolumeInfo]] = {}
            for info in await self._volumes.list():
                if info.snapshot:
                    snapshots.setdefault(info.name, []).append(info)
            self._snapshots = snapshots
        earlier = (info for info in self._snapshots.get(export.name, ()) if info.snap_id < export.snap_id)
        return [PREFIX + encode(snapshot_name(info)) for info in earlier]

    async def find(self, export: VolumeInfo, queries: Sequence[bytes], user: str) -> dict[bytes, VolumeInfo]:
        """The base snapshot for each query that names a bitmap of the export. Other queries are left out."""
        found: dict[bytes, VolumeInfo] = {}
        if self._changed_blocks is None or not export.snapshot:
            return found
        for query in queries:
            if not query.startswith(PREFIX) or query in found:
                continue
            try:
                base = await open_snapshot(self._volumes, export.name, decode(query.removeprefix(PREFIX)), user=user)
            except TagNotFound, VdiNotFound, InvalidParameters:
                continue
            with anyio.CancelScope(shield=True):
                await base.aclose()
            if base.info.snapshot:
                found[query] = base.info
        return found

    async def open(self, export: VolumeInfo, base: VolumeInfo, user: str) -> Comparison:
        """The bitmap for a base that ``find`` returned."""
        assert self._changed_blocks is not None, "find returns nothing without it"
        if export.name != base.name:
            raise TagNotFound(f"the snapshot {snapshot_name(base)} of {base.name} was renamed or deleted; try again")
        return await self._changed_blocks.compare(export, base, user=user)


async def dirty_states(bitmap: Comparison, offset: int, length: int, count_max: int) -> list[tuple[int, int]]:
    """The (length, state) of extents from ``offset`` on. They cover the range, unless that takes over ``count_max``."""
    states: list[tuple[int, int]] = []
    end = offset + length
    while offset < end and len(states) <= count_max:
        for count, changed in await bitmap.extents(offset, end - offset):
            state = STATE_DIRTY if changed else 0
            if states and states[-1][1] == state:
                states[-1] = (states[-1][0] + count, state)
            else:
                states.append((count, state))
            offset += count
    return states[:count_max]
