"""Frees a volume's objects: clearing its map drops its references, and then its inode is wiped.

Some clients clear the map themselves before they delete; for the others (QEMU) the sheep does it. VM state is removed
with its snapshot.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable

import anyio

from sheepdog.contracts.store import REPLICA, ObjectStore, ShardKey
from sheepdog.daemon.control.catalog.deleted_inode import leave_header
from sheepdog.daemon.control.catalog.returned_references import read_entries, read_pairs
from sheepdog.daemon.interfaces import Objects
from sheepdog.daemon.state import always
from sheepdog.errors import ObjectNotFound, StoreError
from sheepdog.model.btree import INNER_DEPTH, BtreeNode, entry_offset
from sheepdog.model.ids import Oid, data_oid, inode_oid, is_attribute, vid_of, vmstate_oid
from sheepdog.model.inode import (
    MAP_ENTRIES,
    MAP_ENTRY_BYTES,
    MAP_OFFSET,
    NAME_BYTES,
    REFS_OFFSET,
    InodeHeader,
    allocated,
    map_offset,
    used_entries,
)
from sheepdog.model.map_writes import SPAN_ENTRIES
from sheepdog.model.overlays import volume_of

logger = logging.getLogger(__name__)

BATCH_ENTRIES = 1024  # map entries cleared by one write
SHARED_BATCH_ENTRIES = 256  # where each one may change a ledger
REST_S_MAX = 0.1  # after each of them


class Reclaimer:
    """Frees the objects of volumes."""

    def __init__(self, objects: Objects, anchor_record: Callable[[int], bytes]) -> None:
        self._anchor_record = anchor_record
        self._objects = objects
        self.progress: dict[int, tuple[int, int]] = {}
        """By the numbers of volumes with a flat map that are being freed: map entries cleared, of how many."""

    async def _map(self, header: InodeHeader) -> memoryview:
        return await read_entries(self._objects, header.vdi_id, 0, min(header.objects, MAP_ENTRIES))

    async def is_empty(self, header: InodeHeader) -> bool:
        """Whether nothing but the inode is left to free."""
        if header.is_hypervolume or header.vm_state_size:
            return False
        return used_entries(await self._map(header)) == 0

    async def reclaim(
        self, header: InodeHeader, *, batch: int = 0, pause_s: float = 0, wanted: Callable[[], bool] = always
    ) -> None:
        """Drops all references of the volume, unless ``wanted()`` becomes false.

        :param batch: map entries cleared by one write, 0 for the default.
        :param pause_s: the shortest pause between two writes. It grows with their duration, so that guests can work.
        """
        if header.is_hypervolume:
            await self._reclaim_tree(header, wanted)
        else:
            try:
                await self._reclaim_map(header, batch, pause_s, wanted)
            finally:
                self.progress.pop(header.vdi_id, None)
        if wanted():
            await self._reclaim_vmstate(header)

    async def _reclaim_map(self, header: InodeHeader, batch: int, pause_s: float, wanted: Callable[[], bool]) -> None:
        vid, entries = header.vdi_id, await self._map(header)
        done, total, rest_s = 0, len(entries) - entries.tolist().count(0), 0.0
        for first in range(0, used_entries(entries), SPAN_ENTRIES):
            span = array("I", entries[first : first + SPAN_ENTRIES])
            if not (used := [at for at, _ in allocated(memoryview(span))]):
                continue
            pairs = await read_pairs(self._objects, vid, first, used[-1] + 1)
            # An entry without a count for an object of another volume holds nothing, and goes with the inode.
            held = [at for at in used if pairs[2 * at] or pairs[2 * at + 1] or volume_of(span[at]) == vid]
            done += len(used) - len(held)
            size = batch or (SHARED_BATCH_ENTRIES if any(pairs) else BATCH_ENTRIES)
            for some in (held[at : at + size] for at in range(0, len(held), size)):
                self.progress[vid] = done, total
                if rest_s:
                    await anyio.sleep(rest_s)
                if not wanted():
                    return
                for at in some:
                    span[at] = 0
                started = anyio.current_time()
                cleared = span[some[0] : some[-1] + 1].tobytes()
                await self._objects.write(inode_oid(vid), map_offset(first + some[0]), cleared)
                done, rest_s = done + len(some), max(pause_s, min(anyio.current_time() - started, REST_S_MAX))

    async def _reclaim_tree(self, header: InodeHeader, wanted: Callable[[], bool]) -> None:
        data = await self._objects.read(inode_oid(header.vdi_id), MAP_OFFSET, REFS_OFFSET - MAP_OFFSET)
        if not any(data[:4]):
            return  # an earlier, interrupted deletion was wiping the inode
        root = BtreeNode.unpack(data)
        if root.depth != INNER_DEPTH:
            await self._remove_owned(header.vdi_id, root)
            return
        for _, oid in root.items():
            if not wanted():
                return
            try:
                leaf = BtreeNode.unpack(await self._objects.read(oid, 0, REFS_OFFSET - MAP_OFFSET))
            except ObjectNotFound:
                continue  # an earlier, interrupted deletion came this far
            await self._remove_owned(header.vdi_id, leaf)
            await self._remove(oid)

    async def discard_from_tree(self, vid: int, index: int, host: str) -> None:
        """Frees one data object of a hypervolume: clears its entry in the tree, and removes the object.

        :param host: of the client that asks, as ``Objects.write`` takes it.
        """
        oid, offset = inode_oid(vid), MAP_OFFSET
        node = BtreeNode.unpack(await self._objects.read(oid, offset, REFS_OFFSET - MAP_OFFSET))
        if node.depth == INNER_DEPTH:
            slot = node.find(index)
            if slot == len(node):
                return
            oid, offset = Oid(node.value_at(slot)), 0
            node = BtreeNode.unpack_leaf(await self._objects.read(oid, 0, REFS_OFFSET - MAP_OFFSET))
        slot = node.find(index)
        if slot == len(node) or node.index_at(slot) != index or not node.value_at(slot):
            return
        await self._objects.write(oid, offset + entry_offset(slot), bytes(MAP_ENTRY_BYTES), host=host)
        if node.value_at(slot) == vid:
            await self._remove(data_oid(vid, index), host)

    async def _remove_owned(self, vid: int, leaf: BtreeNode) -> None:
        for index, owner in leaf.items():
            if owner == vid:
                await self._remove(data_oid(vid, index))

    async def _reclaim_vmstate(self, header: InodeHeader) -> None:
        if not header.block_size_shift:
            return
        for number in range(header.vmstate_objects):
            await self._remove(vmstate_oid(header.vdi_id, number))

    async def _remove(self, oid: int, host: str | None = None) -> None:
        try:
            await self._objects.remove(oid, host=host)
        except ObjectNotFound:
            pass  # never written, or removed by an earlier, interrupted deletion

    async def unname(self, vid: int) -> None:
        """Clears the name in the inode. The remaining size shows that the volume's objects are not freed yet."""
        await self._objects.write(inode_oid(vid), 0, bytes(NAME_BYTES))

    async def wipe(self, vid: int, header: InodeHeader) -> None:
        """Replaces the inode with a tombstone.

        The map was cleared by ``reclaim`` or the client, and its references with it.
        """
        await leave_header(self._objects, vid, header, self._anchor_record(vid))


def forget_locally(store: ObjectStore, vids: frozenset[int]) -> None:
    """Removes all local objects of these volumes. Runs on a worker thread.

    Attributes stay: the number in their ids is the hash of a name, not a volume.
    """
    for vid in sorted(vids):
        try:
            store.remove(ShardKey(inode_oid(vid), REPLICA))
        except ObjectNotFound:
            pass  # no replica here
    for key in list(store.keys()):
        if vid_of(key.oid) in vids and not is_attribute(key.oid):
            try:
                store.remove(key)
            except StoreError as error:
                logger.warning("oid=%016x of a reclaimed volume cannot be removed: %s", key.oid, error)
