"""Visits every vdi and snapshot of the cluster, as listings need it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from sheepdog.client import admin, volume
from sheepdog.client.absence import AbsentVdi, absent_vdis
from sheepdog.client.connection import Response
from sheepdog.client.names import vids_named
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import HEADER_BYTES, INODE_BYTES, MAP_ENTRIES, MAP_OFFSET, InodeHeader, allocated, map_view
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, complain
from sheepdog_cli.dog.vdi.common import complain_object

if TYPE_CHECKING:
    from sheepdog.client.headers import VolumeHeader

FIRST_READ_BYTES = HEADER_BYTES + 8  # the header and, of a hypervolume, the head of its B-tree
AT_ONCE = 128  # inodes of many
TOLD_AT_ONCE = 4096  # volumes that a sheep tells of in one answer: 5 MB at most
MAP_WITH_HEADER_BYTES = 24 << 10  # of those, read with the header: all that a volume of 24 GB has
_LEAF_ENTRY_BYTES = 8
_INNER_ENTRY_BYTES = 16


class WalkedVdi:
    """A vdi as far as it was read, or as the sheep told of it."""

    __slots__ = ("_counts", "_first", "buffer", "header", "session")

    def __init__(self, session: Session, buffer: bytearray, told: VolumeHeader | None = None) -> None:
        """:param told: instead of ``buffer``."""
        self.session = session
        self.buffer = buffer
        self.header = InodeHeader.unpack(buffer) if told is None else told.header
        self._counts = None if told is None else told.counts
        self._first = None if told is None else told.first

    def read_map(self) -> None:
        """The part of the map that the size of the vdi needs is in memory.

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
            self.buffer = self.buffer[: HEADER_BYTES + length]  # of many, the map came with the header
            return
        self.buffer = self.buffer[:HEADER_BYTES]
        if length:
            oid = inode_oid(header.vdi_id)
            self.buffer += volume.read_object(self.session.call, oid, length, offset=MAP_OFFSET)

    def inode(self) -> volume.Inode:
        """The vdi as an inode to work with, once the map was read."""
        # A flat map may end with the volume; the root of a tree is looked at as a whole.
        rest = INODE_BYTES - len(self.buffer) if self.header.is_hypervolume else 0
        return volume.Inode(self.session.call, self.buffer + bytes(rest))

    def items(self) -> Iterator[tuple[int, int]]:
        """(index, owner) of every allocated object, once the map was read."""
        if self.header.is_hypervolume:
            return self.inode().map.items()
        return allocated(map_view(self.buffer))

    def first_owner(self) -> int:
        """Whose the first object is, 0 if there is none."""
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
        own = owners.count(vid)
        return own, len(owners) - owners.count(0) - own


def absent(session: Session, unread: dict[int, volume.ObjectReadError]) -> list[AbsentVdi]:
    """What the sheep knows of vdis that ``walk`` could not read, by VDI id. Of which it knows nothing, stderr tells.

    :raises Quit: it does not answer; said on stderr.
    """
    if not unread:
        return []
    try:
        known = absent_vdis(session.call, sorted(unread))
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    except ProtocolError as malformed:
        complain(str(malformed))
        known = {}
    for vid, error in sorted(unread.items()):
        if vid not in known:
            _complain_unread(error)
    return [vdi for _, vdi in sorted(known.items()) if vdi.name]


def _complain_unread(error: volume.ObjectReadError) -> None:
    complain_object(error)
    complain("Failed to read inode header")


def _first_reads(
    session: Session, vids: Sequence[int], *, maps: bool, many: bool
) -> Iterator[tuple[int, Response, int]]:
    """(vid, answer, length that was asked for) of the beginning of each inode. Of many they are read side by side.

    :raises Quit: no sheep; said on stderr.
    """
    at_once, length = 1, FIRST_READ_BYTES
    if many:
        at_once, length = AT_ONCE, HEADER_BYTES + MAP_WITH_HEADER_BYTES if maps else FIRST_READ_BYTES
    for start in range(0, len(vids), at_once):
        some = vids[start : start + at_once]
        try:
            answers = session.read_all([(inode_oid(vid), 0, length) for vid in some], flags=Flag.DIRECT)
        except TransportError:
            raise Quit(EXIT_SYSTEM) from None
        yield from ((vid, answer, length) for vid, answer in zip(some, answers, strict=True))


def _told(session: Session, vids: Sequence[int], *, maps: bool) -> Iterator[tuple[list[int], dict[int, VolumeHeader]]]:
    """Parts of ``vids``, with what the sheep tells of the volumes in them.

    :param maps: nothing is told of hypervolumes.
    :raises Quit: no sheep; said on stderr.
    """
    from sheepdog.client.headers import volume_headers

    found: dict[int, VolumeHeader] | None = {}
    for start in range(0, len(vids), TOLD_AT_ONCE):
        some = list(vids[start : start + TOLD_AT_ONCE])
        if found is not None:
            try:
                found = volume_headers(session.call, some[0], some[-1], room=len(some) + TOLD_AT_ONCE)
            except TransportError:
                raise Quit(EXIT_SYSTEM) from None
            except ProtocolError as malformed:
                complain(str(malformed))
        yield some, {vid: told for vid, told in (found or {}).items() if told.counts is not None or not maps}


def walk(
    session: Session,
    *,
    name: bytes | None = None,
    maps: bool = False,
    entries: bool = False,
    unread: dict[int, volume.ObjectReadError] | None = None,
) -> Iterator[WalkedVdi]:
    """Every vdi that is not deleted, by VDI id. One that cannot be read is said on stderr and left out.

    :param name: others are not wanted, though some may come.
    :param maps: the maps are read, too, or their objects counted.
    :param entries: the entries of the maps are wanted, not only how many there are.
    :param unread: takes those whose inode nobody has at present, instead of stderr.
    :raises Quit: the list itself cannot be had; said on stderr.
    """
    try:
        vids = admin.used_vids(session.call) if name is None else vids_named(session.call, name)
    except RequestError as error:
        complain(str(error))
        raise Quit(EXIT_SYSTEM) from None
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    many = len(vids) > AT_ONCE
    parts = _told(session, vids, maps=maps) if many and not entries else [(vids, {})]
    for some, told in parts:
        reads = _first_reads(session, [vid for vid in some if vid not in told], maps=maps, many=many)
        for vid in some:
            if vid in told:
                yield WalkedVdi(session, bytearray(), told[vid])
            else:
                walked = _read(session, *next(reads), maps=maps, unread=unread)
                if walked is not None:
                    yield walked


def _read(
    session: Session,
    vid: int,
    response: Response,
    length: int,
    *,
    maps: bool,
    unread: dict[int, volume.ObjectReadError] | None,
) -> WalkedVdi | None:
    """The vdi; ``None`` if it was deleted, or could not be read, which is said or noted."""
    try:
        walked = WalkedVdi(session, volume.bytes_read(response, inode_oid(vid), length))
        if not walked.header.name:
            return None
        if maps:
            walked.read_map()
    except volume.ObjectReadError as error:
        if unread is not None and error.result in (Result.NO_OBJ, Result.EIO):
            unread[vid] = error
        else:
            _complain_unread(error)
        return None
    except ProtocolError as error:
        complain(str(error))
        return None
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    return walked
