"""Visits every volume and snapshot of a cluster, with few round trips."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Protocol

from sheepdog.client import admin, volume
from sheepdog.client.admin import Call
from sheepdog.client.connection import Response
from sheepdog.client.names import vids_named
from sheepdog.errors import ProtocolError
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import HEADER_BYTES, INODE_BYTES, MAP_ENTRIES, MAP_OFFSET, InodeHeader, allocated, map_view
from sheepdog.model.overlays import count_objects
from sheepdog.wire.opcodes import Flag

if TYPE_CHECKING:
    from sheepdog.client.headers import VolumeHeader

FIRST_READ_BYTES = HEADER_BYTES + 8  # the header and, of a hypervolume, the head of its B-tree
AT_ONCE = 128  # inodes that are read in one batch, if there are more than this
TOLD_AT_ONCE = 4096  # headers in one answer of a sheep: at most 5 MB
MAP_WITH_HEADER_BYTES = 24 << 10  # map bytes read with each header of a batch: enough for a 24 GB volume
_LEAF_ENTRY_BYTES = 8
_INNER_ENTRY_BYTES = 16


class WalkedVdi:
    """A vdi of a walk: the part of its inode that was read, or the header that the sheep supplied."""

    __slots__ = ("_call", "_counts", "_first", "buffer", "header", "parent_listed")

    def __init__(self, call: Call, buffer: bytearray, told: VolumeHeader | None = None) -> None:
        """:param told: instead of ``buffer``."""
        self._call = call
        self.buffer = buffer
        self.header = InodeHeader.unpack(buffer) if told is None else told.header
        self._counts = None if told is None else told.counts
        self._first = None if told is None else told.first
        self.parent_listed = True

    def read_map(self) -> None:
        """Reads the part of the map that the size of the vdi needs.

        :raises ObjectReadError: refused.
        """
        header = self.header
        if header.is_hypervolume:
            depth = int.from_bytes(self.buffer[MAP_OFFSET + 2 : MAP_OFFSET + 4], "little")
            entries = int.from_bytes(self.buffer[MAP_OFFSET + 4 : MAP_OFFSET + 8], "little")
            length = 8 + entries * (_LEAF_ENTRY_BYTES if depth == 1 else _INNER_ENTRY_BYTES)
            length = min(length, 4 * MAP_ENTRIES)
        else:
            length = 4 * min(header.objects, MAP_ENTRIES)
        if len(self.buffer) > FIRST_READ_BYTES and len(self.buffer) >= HEADER_BYTES + length:
            self.buffer = self.buffer[: HEADER_BYTES + length]  # the batch has read the map with the header
            return
        self.buffer = self.buffer[:HEADER_BYTES]
        if length:
            oid = inode_oid(header.vdi_id)
            self.buffer += volume.read_object(self._call, oid, length, offset=MAP_OFFSET)

    def inode(self) -> volume.Inode:
        """The vdi as an inode to work with, once the map was read."""
        # A flat map may end with the volume, but the root of a B-tree needs its whole area.
        rest = INODE_BYTES - len(self.buffer) if self.header.is_hypervolume else 0
        return volume.Inode(self._call, self.buffer + bytes(rest))

    def items(self) -> Iterator[tuple[int, int]]:
        """(index, owner) of every allocated object, once the map was read."""
        if self.header.is_hypervolume:
            return self.inode().map.items()
        return allocated(map_view(self.buffer))

    def first_owner(self) -> int:
        """The owner of the first object; 0 if there is none."""
        if self._first is not None:
            return self._first
        index, owner = next(iter(self.items()), (0, 0))
        return 0 if index else owner

    def counts(self) -> tuple[int, int]:
        """How many objects it owns, and how many it shares with its ancestors."""
        if self._counts is not None:
            return self._counts
        vid = self.header.vdi_id
        if self.header.is_hypervolume:
            owners = [owner for _, owner in self.items()]
        else:
            owners = map_view(self.buffer).tolist()
        counts = count_objects(vid, owners)
        if counts[1] and not self.parent_listed:  # the sheep knows whether it is the only heir of a deleted snapshot
            from sheepdog.client.headers import volume_headers

            told = (volume_headers(self._call, vid, vid, room=1) or {}).get(vid)
            counts = counts if told is None else told.counts or counts
        return counts


class ReadAll(Protocol):
    """As ``Connection.read_all``."""

    def __call__(self, reads: Sequence[tuple[int, int, int]], *, flags: int = 0) -> list[Response]: ...


Failed = Callable[[int | None, volume.ObjectReadError | ProtocolError], None]


def walk(
    call: Call,
    read_all: ReadAll,
    *,
    name: bytes | None = None,
    maps: bool = False,
    entries: bool = False,
    failed: Failed | None = None,
) -> Iterator[WalkedVdi]:
    """Every volume and snapshot that is not deleted, by VDI id.

    :param call: ``request`` of a connection, and ``read_all`` is its method of that name.
    :param name: only volumes of this name are needed, though others may be yielded too.
    :param maps: the maps are read, too, or their objects counted.
    :param entries: the entries of the maps are wanted, not only how many there are.
    :param failed: is called with the VDI id and the error of each inode that cannot be read, and the walk continues
        without it. The id is ``None`` for a malformed summary of many inodes, which are then read one by one. Without
        ``failed``, the error is raised.
    :raises RequestError: the sheep does not list the volumes.
    :raises TransportError: it does not answer.
    """
    failed = failed or _raise
    vids = admin.used_vids(call) if name is None else vids_named(call, name)
    many, listed = len(vids) > AT_ONCE, set(vids)
    parts = _told(call, vids, failed, maps=maps) if many and not entries else [(vids, {})]
    for some, told in parts:
        reads = _first_reads(read_all, [vid for vid in some if vid not in told], maps=maps, many=many)
        for vid in some:
            if vid in told:
                yield WalkedVdi(call, bytearray(), told[vid])
                continue
            response, length = next(reads)
            try:
                walked = WalkedVdi(call, volume.bytes_read(response, inode_oid(vid), length))
                walked.parent_listed = walked.header.parent_vdi_id in listed
                if walked.header.name and maps:
                    walked.read_map()
            except (volume.ObjectReadError, ProtocolError) as error:
                failed(vid, error)
                continue
            if walked.header.name:
                yield walked


def _raise(vid: int | None, error: Exception) -> None:
    raise error


def _first_reads(read_all: ReadAll, vids: Sequence[int], *, maps: bool, many: bool) -> Iterator[tuple[Response, int]]:
    """(answer, requested length) for the beginning of each inode. With ``many``, the reads are pipelined."""
    at_once, length = 1, FIRST_READ_BYTES
    if many:
        at_once, length = AT_ONCE, HEADER_BYTES + MAP_WITH_HEADER_BYTES if maps else FIRST_READ_BYTES
    for start in range(0, len(vids), at_once):
        answers = read_all([(inode_oid(vid), 0, length) for vid in vids[start : start + at_once]], flags=Flag.DIRECT)
        yield from ((answer, length) for answer in answers)


def _told(
    call: Call, vids: Sequence[int], failed: Failed, *, maps: bool
) -> Iterator[tuple[list[int], dict[int, VolumeHeader]]]:
    """Yields batches of ``vids``, each with the headers that the sheep supplies for them.

    :param maps: omit the headers without object counts, which are those of hypervolumes.
    """
    from sheepdog.client.headers import volume_headers

    found: dict[int, VolumeHeader] | None = {}
    for start in range(0, len(vids), TOLD_AT_ONCE):
        some = list(vids[start : start + TOLD_AT_ONCE])
        if found is not None:
            try:
                found = volume_headers(call, some[0], some[-1], room=len(some) + TOLD_AT_ONCE)
            except ProtocolError as malformed:
                failed(None, malformed)
        yield some, {vid: told for vid, told in (found or {}).items() if told.counts is not None or not maps}
