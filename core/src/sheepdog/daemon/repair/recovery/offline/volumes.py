"""Finds the volumes in the directories of stopped nodes, and reads them piece by piece."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import NamedTuple

from sheepdog.contracts.redundancy import RedundancyFactory
from sheepdog.contracts.stopped_disks import ShardContent, Trust
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.control.catalog.vdi_child import pending_in
from sheepdog.daemon.control.catalog.vid_rows import unpack_row
from sheepdog.daemon.control.cluster.local_volumes import recorded_state, state_of
from sheepdog.daemon.control.metadata import log
from sheepdog.daemon.control.metadata.rows import Rows
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, INSIDE, block_count
from sheepdog.daemon.data.storage.offline.node import StoppedNode
from sheepdog.daemon.repair.recovery.offline.ages import Ages
from sheepdog.daemon.repair.recovery.offline.choice import Chooser
from sheepdog.daemon.repair.recovery.offline.objects import Merged, decode, merge
from sheepdog.daemon.schemes import Coding, Schemes, codings_of_rows, scheme_for, unpack_record
from sheepdog.errors import ConfigError, InvalidParameters, ObjectNotFound, ProtocolError
from sheepdog.model.anchors import RECORD_END
from sheepdog.model.block_maps import read_block_map
from sheepdog.model.ids import always_replicated, index_of, inode_oid, is_data, is_inode, vid_of
from sheepdog.model.inode import ENCRYPTED, ENCRYPTION_OFFSET, MAP_ENTRY_BYTES, MAP_OFFSET, InodeHeader
from sheepdog.model.settings import CODING, SPENT, VID
from sheepdog.model.spent_ids import SpentIds
from sheepdog.model.vdi_state import VdiState

PART_BYTES = 16 << 20
HEAD_BYTES = block_count(RECORD_END) << 12


class Volume(NamedTuple):
    header: InodeHeader
    copies: int
    policy: int
    encrypted: bool
    certain: bool
    """The header is the newest one. If not, the volume may have another size, or may have continued as another vid."""
    unfinished: bool
    """A crash has interrupted the snapshot, clone or rollback that was making it."""


class BlockMap(NamedTuple):
    objects: dict[int, int]
    """The oid at each index that is no hole."""
    unsure: dict[int, Trust]
    """The indexes whose entries cannot be trusted."""
    certain: bool
    """If not, no entry can be trusted."""


class Piece(NamedTuple):
    """A range of a volume. ``data`` is empty if it is unreadable, or a hole whose map entry is doubtful."""

    offset: int
    length: int
    trust: Trust
    data: bytes = b""


def present_one(candidates: Sequence[Volume]) -> Volume:
    """Chooses the current one among inodes that claim to be the same volume or snapshot. Their ages may differ."""
    best = max(candidates, key=lambda one: (one.certain, not one.unfinished, one.header.create_time, one.header.vdi_id))
    others = (one for one in candidates if one is not best and not one.unfinished)
    disputed = any(one.certain or one.header.create_time > best.header.create_time for one in others)
    return best._replace(certain=best.certain and not disputed)


class OfflineVolumes:
    """Reads volumes from the shards of several stopped nodes of one cluster."""

    def __init__(self, nodes: Sequence[StoppedNode], factories: Mapping[str, RedundancyFactory]) -> None:
        """:raises ConfigError: they belong to different clusters."""
        self.ages = ages = Ages(nodes)
        self._chooser = Chooser(ages)
        codings: dict[int, Coding] = {}
        self._rows: dict[int, VdiState] = {}
        self._states: dict[int, VdiState | None] = {}
        self._has_units = False
        newest = Rows()
        for directory in (source.node.directory for source in reversed(ages.sources) if source.node.ctime):
            with suppress(ConfigError):
                codings |= unpack_record(directory.read_replaceable("redundancy"), ages.ctime)
                for stored in filter(None, (log.unpack(data, ages.ctime) for data in directory.read_metadata())):
                    newest = max(newest, stored.rows, key=lambda rows: rows.position.rank)
                    codings |= codings_of_rows(stored.rows.texts(CODING))
                    for row in filter(None, map(unpack_row, stored.rows.texts(VID).values())):
                        self._has_units |= bool(row.unit_shift)
                        if row.revision >= self._rows.get(row.vid, row).revision:
                            self._rows[row.vid] = row
        self._schemes = Schemes(factories, codings)
        spent = SpentIds.of_rows(newest.texts(SPENT))  # an outdated directory can still have their inodes
        self.oids = {key.oid for node in nodes for key in node.versions}
        self.oids -= {oid for oid in self.oids if is_inode(oid) and vid_of(oid) in spent}

    def volumes(self) -> tuple[list[Volume], list[int]]:
        """The volumes and snapshots that are not deleted, and the vids whose inodes cannot be read."""
        found: list[Volume] = []
        unreadable: list[int] = []
        for vid in sorted(vid_of(oid) for oid in self.oids if is_inode(oid)):
            data, trust = self._replica(inode_oid(vid), 0, HEAD_BYTES).without_rivals()
            try:
                header = InodeHeader.unpack(data)
            except (ProtocolError, InvalidParameters):
                header = InodeHeader()
            if not trust[0] or header.vdi_id != vid or header.block_size_shift > 31:
                unreadable.append(vid)
            elif not header.is_deleted:
                known = self._state(vid) or state_of(vid, header)
                encrypted, certain = data.startswith(ENCRYPTED, ENCRYPTION_OFFSET), trust[0] > Trust.DOUBTFUL
                found.append(
                    Volume(header, known.copies, known.copy_policy, encrypted, certain, bool(pending_in(data)))
                )
        return found, unreadable

    def block_map(self, volume: Volume) -> BlockMap:
        """:raises ObjectNotFound: the B-tree of a hypervolume cannot be read."""
        reads = read_block_map(volume.header.vdi_id)
        unsure: dict[int, Trust] = {}
        certain = volume.certain
        oid, offset, length = next(reads)
        while True:
            begin = offset & ~INSIDE
            merged = self._replica(oid, begin, block_count(offset + length - begin) << 12)
            if volume.header.is_hypervolume:
                if not (trust := min(merged.without_rivals().trust)):
                    raise ObjectNotFound(f"the block map in oid={oid:016x} cannot be read")
                certain = certain and trust > Trust.DOUBTFUL
            elif offset:
                unsure |= _unsure_entries(merged, begin, length // MAP_ENTRY_BYTES)
            try:
                oid, offset, length = reads.send(merged.content.data[offset - begin :][:length])
            except StopIteration as end_of_map:
                objects = end_of_map.value.objects
                return BlockMap(
                    objects, dict.fromkeys(self._unnamed(volume, objects), Trust.DOUBTFUL) | unsure, certain
                )
            except ProtocolError as error:
                raise ObjectNotFound(f"the block map cannot be read: {error}") from error

    def _unnamed(self, volume: Volume, objects: Mapping[int, int]) -> Iterator[int]:
        """The indexes of new objects that a directory has without the inode: it may be a moment newer than the map."""
        vid = volume.header.vdi_id
        for source in self.ages.sources:
            if source.current and source.node.live(ShardKey(inode_oid(vid))) is None:
                own = (oid for oid in source.marks or () if is_data(oid) and vid_of(oid) == vid and oid in self.oids)
                indexes = (index_of(oid) for oid in own if objects.get(index_of(oid)) != oid)
                yield from (index for index in indexes if index < volume.header.objects)

    def pieces(self, volume: Volume, block_map: BlockMap) -> Iterator[Piece]:
        """Everything but the holes that are certain, in order."""
        size, shift = volume.header.vdi_size, volume.header.block_size_shift
        objects, unsure, certain = block_map
        end = 0
        for index in sorted(objects.keys() | unsure.keys()):
            start, limit = index << shift, unsure.get(index, Trust.VERIFIED if certain else Trust.DOUBTFUL)
            if start >= size:
                break
            if not certain and end < start:
                yield Piece(end, start - end, Trust.DOUBTFUL)
            end = min(start + (1 << shift), size)
            if index not in objects:
                yield Piece(start, end - start, limit)
                continue
            for at in range(0, end - start, PART_BYTES):
                count = min(PART_BYTES, end - start - at)
                content = self._object(objects[index], at, block_count(count) << 12, volume)
                if limit <= Trust.DOUBTFUL:
                    content.limit(limit)
                yield from _runs(content, start + at, count)
        if not certain and end < size:
            yield Piece(end, size - end, Trust.DOUBTFUL)

    # ---- objects

    def _state(self, vid: int) -> VdiState | None:
        """The state of a vid from its table row or its inode, whichever is newer. A move changes the row first."""
        if vid not in self._states:
            found = [self._rows[vid]] if vid in self._rows else []
            content = merge(self._chooser.unplaced(ShardKey(inode_oid(vid))), lambda _: False, 0, HEAD_BYTES).content
            with suppress(ProtocolError, InvalidParameters):
                if content.trust[0] and (recorded := recorded_state(content.data, self.ages.ctime)).vid == vid:
                    found.append(recorded)
                    self._has_units |= bool(recorded.unit_shift)
            self._states[vid] = max(found, key=lambda state: state.revision, default=None)
        return self._states[vid]

    def _replica(self, oid: int, offset: int, length: int) -> Merged:
        owner = self._state(vid_of(oid))
        owner = owner if owner is not None and owner.copies else None
        choice = self._chooser.choose(oid, self._schemes(0, 1 if owner is None else owner.copies), owner)
        return merge(choice.versions, choice.is_newest, offset, length)

    def _object(self, oid: int, offset: int, length: int, volume: Volume) -> ShardContent:
        """An object has the redundancy of the vid in its id, which may be an ancestor of the volume."""
        known = self._state(vid_of(oid))
        owner = known or VdiState(vid_of(oid), volume.copies, copy_policy=volume.policy)
        if owner.copy_policy and not always_replicated(oid):
            scheme = scheme_for(oid, self._schemes(owner.copy_policy, owner.copies), owner.unit_shift)
            choice = self._chooser.choose(oid, scheme, known)
            if choice.versions and known is None and self._has_units:  # a wrong stripe unit would pass all checksums
                return ShardContent.zeros(length, Trust.UNREADABLE)
            if choice.versions:
                return decode(self.ages, oid, scheme, choice, offset, length)
        return self._replica(oid, offset, length).without_rivals()


def _unsure_entries(merged: Merged, begin: int, count: int) -> dict[int, Trust]:
    """The indexes of a flat map whose entries are in doubt. ``merged`` has the inode from the offset ``begin`` on."""
    unsure: dict[int, Trust] = {}
    for block, trust in enumerate(merged.content.trust):
        if trust > Trust.DOUBTFUL and block not in merged.rivals:
            continue
        first = (begin + (block << 12) - MAP_OFFSET) // MAP_ENTRY_BYTES
        ours = memoryview(merged.content.data)[block << 12 : block + 1 << 12].cast("I")
        theirs = [memoryview(rival).cast("I") for rival in merged.rivals.get(block, ())]
        for at in range(max(-first, 0), min(len(ours), count - first)):
            if trust <= Trust.DOUBTFUL or any(at >= len(one) or one[at] != ours[at] for one in theirs):
                unsure[first + at] = min(Trust(trust), Trust.DOUBTFUL)
    return unsure


def _runs(content: ShardContent, start: int, length: int) -> Iterator[Piece]:
    end = 0
    for trust, blocks in groupby(content.trust):
        first, end = end, end + len(list(blocks))
        begin, stop = first * BLOCK_BYTES, min(end * BLOCK_BYTES, length)
        yield Piece(start + begin, stop - begin, Trust(trust), bytes(content.data[begin:stop]) if trust else b"")
