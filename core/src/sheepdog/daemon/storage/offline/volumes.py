"""Puts volumes together from the shards of stopped nodes.

A node that has stopped in an earlier epoch may have missed writes, so each block comes from the newest version that has
it intact. What comes from an older one counts as doubtful.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import NamedTuple

from sheepdog.contracts.redundancy import RedundancyFactory, RedundancyScheme
from sheepdog.contracts.stopped_disks import ShardContent, ShardVersion, Trust
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.cluster.known_volumes import unpack_row
from sheepdog.daemon.cluster.local_volumes import recorded_state, state_of
from sheepdog.daemon.metadata import log
from sheepdog.daemon.schemes import Coding, Schemes, codings_of_rows, scheme_for, unpack_record
from sheepdog.daemon.storage.block_sums import BLOCK_BYTES, INSIDE, block_count
from sheepdog.daemon.storage.offline.node import StoppedNode
from sheepdog.daemon.storage.storedir import StoreDirectory
from sheepdog.errors import ConfigError, InvalidParameters, ObjectNotFound, ProtocolError
from sheepdog.model.anchors import RECORD_END
from sheepdog.model.block_maps import read_block_map
from sheepdog.model.ids import always_replicated, inode_oid, is_inode, vid_of
from sheepdog.model.inode import ENCRYPTED, ENCRYPTION_OFFSET, MAP_ENTRY_BYTES, MAP_OFFSET, InodeHeader
from sheepdog.model.settings import CODING, VID
from sheepdog.model.vdi_state import VdiState

PART_BYTES = 16 << 20


class Volume(NamedTuple):
    header: InodeHeader
    copies: int
    policy: int
    encrypted: bool


class Piece(NamedTuple):
    """A range of a volume. ``data`` is empty if it is unreadable, or a hole whose map entry is doubtful."""

    offset: int
    length: int
    trust: Trust
    data: bytes = b""


class Gathered:
    """The shards of several nodes of one cluster."""

    def __init__(self, nodes: Sequence[StoppedNode], factories: Mapping[str, RedundancyFactory]) -> None:
        """:raises ConfigError: they belong to different clusters."""
        ctimes = {node.ctime: node.base for node in nodes if node.ctime}
        if len(ctimes) > 1:
            raise ConfigError(f"{' and '.join(ctimes.values())} belong to different clusters")
        self._nodes, self._ctime = nodes, next(iter(ctimes), 0)
        codings: dict[int, Coding] = {}
        self._rows: dict[int, VdiState] = {}
        self._states: dict[int, VdiState | None] = {}
        self._has_units = False
        for directory in (StoreDirectory(node.base) for node in sorted(nodes, key=lambda one: one.epoch) if node.ctime):
            with suppress(ConfigError):
                codings |= unpack_record(directory.read_codings(), self._ctime)
                for stored in filter(None, (log.unpack(data, self._ctime) for data in directory.read_metadata())):
                    codings |= codings_of_rows(stored.rows.texts(CODING))
                    for row in filter(None, map(unpack_row, stored.rows.texts(VID).values())):
                        self._has_units |= bool(row.unit_shift)
                        if row.revision >= self._rows.get(row.vid, row).revision:
                            self._rows[row.vid] = row
        self._schemes = Schemes(factories, codings)
        self.oids = {key.oid for node in nodes for key in node.versions}

    def volumes(self) -> tuple[list[Volume], list[int]]:
        """The volumes and snapshots that are not deleted, and the vids whose inodes cannot be read."""
        found: list[Volume] = []
        unreadable: list[int] = []
        for vid in sorted(vid_of(oid) for oid in self.oids if is_inode(oid)):
            content = self._replica(inode_oid(vid), 0, block_count(RECORD_END) << 12)
            try:
                header = InodeHeader.unpack(content.data)
            except (ProtocolError, InvalidParameters):
                header = InodeHeader()
            if not content.trust[0] or header.vdi_id != vid or header.block_size_shift > 31:
                unreadable.append(vid)
            elif not header.is_deleted:
                known = self._state(vid) or state_of(vid, header)
                encrypted = content.data.startswith(ENCRYPTED, ENCRYPTION_OFFSET)
                found.append(Volume(header, known.copies, known.copy_policy, encrypted))
        return found, unreadable

    def block_map(self, volume: Volume) -> tuple[dict[int, int], dict[int, Trust]]:
        """The oid at each index, and the indexes whose entries cannot be trusted.

        :raises ObjectNotFound: the B-tree of a hypervolume cannot be read.
        """
        reads = read_block_map(volume.header.vdi_id)
        unsure: dict[int, Trust] = {}
        oid, offset, length = next(reads)
        while True:
            begin = offset & ~INSIDE
            content = self._object(oid, begin, block_count(offset + length - begin) << 12, volume)
            for block, trust in enumerate(content.trust):
                if trust <= Trust.DOUBTFUL and offset and not volume.header.is_hypervolume:
                    first = max(0, begin + (block << 12) - MAP_OFFSET) // MAP_ENTRY_BYTES
                    end = min(length, begin + (block + 1 << 12) - MAP_OFFSET) // MAP_ENTRY_BYTES
                    unsure |= dict.fromkeys(range(first, end), Trust(trust))
                elif not trust and volume.header.is_hypervolume:
                    raise ObjectNotFound(f"the block map in oid={oid:016x} cannot be read")
            try:
                oid, offset, length = reads.send(content.data[offset - begin :][:length])
            except StopIteration as end_of_map:
                return end_of_map.value.objects, unsure
            except ProtocolError as error:
                raise ObjectNotFound(f"the block map cannot be read: {error}") from error

    def pieces(self, volume: Volume, objects: Mapping[int, int], unsure: Mapping[int, Trust]) -> Iterator[Piece]:
        """Everything but the holes, in order. The last two arguments are from ``block_map``."""
        size, shift = volume.header.vdi_size, volume.header.block_size_shift
        for index in sorted(objects.keys() | unsure.keys()):
            start, limit = index << shift, unsure.get(index, Trust.VERIFIED)
            length = min(1 << shift, size - start)
            if index not in objects:
                yield Piece(start, length, limit)
                continue
            for at in range(0, length, PART_BYTES):
                count = min(PART_BYTES, length - at)
                content = self._object(objects[index], at, block_count(count) << 12, volume)
                content.limit(limit)
                yield from _runs(content, start + at, count)

    # ---- objects

    def _state(self, vid: int) -> VdiState | None:
        """What its row or its inode says of a vid. The row learns of a move first."""
        if vid not in self._states:
            found = [self._rows[vid]] if vid in self._rows else []
            content = self._replica(inode_oid(vid), 0, block_count(RECORD_END) << 12)
            with suppress(ProtocolError, InvalidParameters):
                if content.trust[0] and (recorded := recorded_state(content.data, self._ctime)).vid == vid:
                    found.append(recorded)
                    self._has_units |= bool(recorded.unit_shift)
            self._states[vid] = max(found, key=lambda state: state.revision, default=None)
        return self._states[vid]

    def _object(self, oid: int, offset: int, length: int, volume: Volume) -> ShardContent:
        """An object has the redundancy of the vid in its id, which may be an ancestor of the volume."""
        if always_replicated(oid):
            return self._replica(oid, offset, length)
        known = self._state(vid_of(oid))
        owner = known or VdiState(vid_of(oid), volume.copies, copy_policy=volume.policy)
        code = self._schemes(owner.copy_policy, owner.copies) if owner.copy_policy else None
        if code is None or not any(self._ranked(ShardKey(oid, index)) for index in range(code.shards)):
            return self._replica(oid, offset, length)
        content = ShardContent.zeros(length, Trust.UNREADABLE)
        if known is not None or not self._has_units:  # a wrong stripe unit would pass all checksums
            self._decode(oid, scheme_for(oid, code, owner.unit_shift), offset, content, 0, len(content.trust))
        return content

    def _ranked(self, key: ShardKey) -> list[tuple[int, StoppedNode, ShardVersion]]:
        """All versions, the newest first, each with the last epoch in which it was valid."""
        found = [
            (-1 if one.superseded else node.epoch if one.stale is None else one.stale, node, one)
            for node in self._nodes
            for one in node.versions.get(key, ())
        ]
        return sorted(found, key=lambda one: (-one[0], one[2].stale is not None))

    def _replica(self, oid: int, offset: int, length: int) -> ShardContent:
        return self._shard(ShardKey(oid), offset, length)

    def _shard(self, key: ShardKey, offset: int, length: int) -> ShardContent:
        best, ranked = ShardContent.zeros(length, Trust.UNREADABLE), self._ranked(key)
        for epoch, node, version in ranked:
            inside = max(0, min(length, version.size - offset))
            if min(best.trust, default=Trust.VERIFIED) == Trust.VERIFIED or not inside:
                continue
            content = node.read(key, version, offset, inside)
            if epoch < ranked[0][0] or version.stale is not None:
                content.limit(Trust.DOUBTFUL)
            for block, trust in enumerate(content.trust):
                if trust > best.trust[block]:
                    data = content.data[block << 12 : block + 1 << 12]
                    best.data[block << 12 : (block << 12) + len(data)] = data
                    best.trust[block] = trust
        return best

    def _decode(
        self, oid: int, scheme: RedundancyScheme, offset: int, content: ShardContent, first: int, end: int
    ) -> None:
        """Fills these blocks from the newest shards that are intact there."""
        epochs = {at: ranked[0][0] for at in range(scheme.shards) if (ranked := self._ranked(ShardKey(oid, at)))}
        if (known := self._state(vid_of(oid))) is not None and known.revision:
            epochs = {at: epoch for at, epoch in epochs.items() if epoch >= known.coded_since}
        usable = sorted(epochs, key=lambda at: -epochs[at])
        begin, length, need = offset + (first << 12), (end - first) << 12, scheme.shards_to_read
        while len(usable) >= need and (plan := scheme.plan_read(begin, length, sorted(usable[:need]))) is not None:
            parts, trusts = {}, {}
            for part in plan:
                before = part.offset_bytes & INSIDE
                wide = block_count(before + part.length_bytes) << 12
                found = self._shard(ShardKey(oid, part.index), part.offset_bytes - before, wide)
                parts[part], trusts[part.index] = found.data[before:][: part.length_bytes], min(found.trust)
            if all(trusts.values()):
                content.data[first << 12 : end << 12] = scheme.join(parts, offset_bytes=begin, length_bytes=length)
                content.trust[first:end] = bytes([min(trusts.values())]) * (end - first)
                return
            usable = [at for at in usable if trusts.get(at, True)]
        if end - first > 1 and len(epochs) >= need:
            self._decode(oid, scheme, offset, content, first, (first + end) // 2)
            self._decode(oid, scheme, offset, content, (first + end) // 2, end)


def _runs(content: ShardContent, start: int, length: int) -> Iterator[Piece]:
    end = 0
    for trust, blocks in groupby(content.trust):
        first, end = end, end + len(list(blocks))
        begin, stop = first * BLOCK_BYTES, min(end * BLOCK_BYTES, length)
        yield Piece(start + begin, stop - begin, Trust(trust), bytes(content.data[begin:stop]) if trust else b"")
