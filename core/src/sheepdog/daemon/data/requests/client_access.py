"""What a certificate of the role ``client`` may do.

A client reads its working volumes and their snapshots. Of other volumes it reads a data object only while the map of
one of its own names that object. It changes working volumes alone, and only within their size: it writes and creates
their data objects, and sets map entries to the volume's own number or to none. So it can give up a reference once, and
can never claim one. In a hypervolume, whose map is a tree, it writes existing objects and follows no map to others.
It cannot change the LUKS2 header of an encrypted volume, by which the sheep decides how much work a key takes.

``refusal`` decides from the header alone, before the body is received. ``check`` then decides what depends on the body
or on a stored inode.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

from sheepdog.daemon.state import SheepState
from sheepdog.encryption.mark import HEADER_BYTES_MIN
from sheepdog.errors import InvalidParameters
from sheepdog.model.ids import btree_oid, data_oid, index_of, inode_oid, is_inode, vid_of, vmstate_oid
from sheepdog.model.inode import (
    FIELDS_BYTES,
    MAP_ENTRIES,
    MAP_ENTRY_BYTES,
    MAP_OFFSET,
    NAME_BYTES,
    REFS_OFFSET,
    InodeHeader,
    map_offset,
)
from sheepdog.model.limits import BLOCK_SIZE_SHIFT_DEFAULT
from sheepdog.model.overlays import is_overlay, owner_of
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.payloads import VdiRequest, unpack_names
from sheepdog.wire.results import Result

Verdict: TypeAlias = Callable[[int], None]
"""Called once, with 0 if the request may proceed, or else with the result code of its refusal."""

SHOWN_MAX = 1 << 14  # inherited objects that one connection remembers
ALLOWED, DENIED = 0, int(Result.NOT_PERMITTED)


class Inodes(NamedTuple):
    """How the rules learn what is stored.

    :param read: ``read(oid, offset, length, done)``, then ``done(result, bytes)``.
    :param encrypted: ``encrypted(vid, done)``, then ``done(result, encrypted)``; the volume's inode records the answer.
    """

    read: Callable[[int, int, int, Callable[[int, Any], None]], None]
    encrypted: Callable[[int, Callable[[int, bool], None]], None]


class ClientAccess:
    """The rules for one connection."""

    def __init__(self, volumes: frozenset[bytes], state: SheepState, inodes: Inodes) -> None:
        self._volumes = volumes
        self._state = state
        self._read, self._ask_encrypted = inodes
        self._encrypted: dict[int, bool] = {}
        self._headers: dict[int, InodeHeader] = {}  # a size only grows, so a stale one errs on the safe side
        self._heirs: dict[int, int] = {}  # ancestor -> the client's volume that last mapped one of its objects
        self._shown: dict[int, int] = {}  # inherited object -> the client's volume that maps it

    # ---- from the header

    def refusal(self, request: Request) -> int:
        """The result code that refuses the request, or 0."""
        opcode, oid, vid = request.opcode, request.oid, vid_of(request.oid)
        if opcode in (Op.WRITE_OBJ, Op.CREATE_AND_WRITE_OBJ):
            return self._change_refusal(vid) or (ALLOWED if self._fits(request) else DENIED)
        if request.flags & Flag.WRITE and request.data_length > 2 * NAME_BYTES:
            return DENIED
        if opcode == Op.READ_OBJ:
            if self._own(vid):
                index = index_of(oid)
                permitted = self._readable(oid) or oid in (
                    inode_oid(vid),
                    vmstate_oid(vid, index),
                    btree_oid(vid, index),
                )
            else:
                permitted = self._readable(oid) and index_of(oid) < MAP_ENTRIES  # ``check`` looks at the maps
        elif opcode == Op.DISCARD_OBJ:
            return self._change_refusal(vid) if _is_block(oid) else DENIED
        elif opcode == Op.RELEASE_VDI:
            permitted = self._own(VdiRequest.unpack(request.variant or b"").base_vdi_id)
        elif opcode == Op.FLUSH_VDI:
            permitted = self._own(vid)
        else:
            permitted = opcode in (Op.LOCK_VDI, Op.GET_VDI_INFO)
        return ALLOWED if permitted else DENIED

    def _own(self, vid: int) -> bool:
        known = self._state.vdis.get(vid)
        return known is not None and not known.deleted and known.name in self._volumes

    def _change_refusal(self, vid: int) -> int:
        if not self._own(vid):
            return DENIED
        # READONLY makes a client look its volume up again, as it must after an administrator took a snapshot.
        return Result.READONLY if self._state.vdis.readonly(vid) else ALLOWED

    def _object_bytes(self, vid: int) -> int:
        scheme = self._state.vdis.scheme_of(vid)
        return 1 << ((scheme[2] if scheme else 0) or self._state.block_size_shift or BLOCK_SIZE_SHIFT_DEFAULT)

    def _fits(self, request: Request) -> bool:
        """Whether the write lies within a data object, or covers whole entries of the map."""
        oid, vid = request.oid, vid_of(request.oid)
        begin, end = request.offset, request.offset + request.data_length
        if oid == inode_oid(vid):
            aligned = not (begin - MAP_OFFSET) % MAP_ENTRY_BYTES and not (end - begin) % MAP_ENTRY_BYTES
            return request.opcode == Op.WRITE_OBJ and aligned and MAP_OFFSET <= begin < end <= REFS_OFFSET
        if not _is_block(oid) or end > self._object_bytes(vid):
            return False
        source = request.cow_oid if request.opcode == Op.CREATE_AND_WRITE_OBJ and request.flags & Flag.COW else 0
        # For an ancestor's object the gateway copies what the map names, whatever the client asks for.
        return not source or (
            self._readable(source)
            and index_of(source) == index_of(oid)
            and self._state.vdis.descends(vid, vid_of(source))
        )

    def _readable(self, oid: int) -> bool:
        """An ordinary data object, or an overlay of a clone."""
        return _is_block(oid) or (is_overlay(oid) and bool(self._state.vdis.placing.origins_of(vid_of(oid))))

    # ---- from the body and the inodes

    def check(self, request: Request, verdict: Verdict) -> None:
        """Decides on a request that ``refusal`` has let through, at once or after reading from inodes."""
        opcode, oid, vid = request.opcode, request.oid, vid_of(request.oid)

        def told(result: int, encrypted: bool) -> None:
            if result:
                verdict(result)
            else:
                self._encrypted[vid] = encrypted
                self.check(request, verdict)

        if self._changes_beginning(request) and self._encrypted.get(vid, True):
            if vid in self._encrypted:
                verdict(DENIED)
            else:
                self._ask_encrypted(vid, told)
        elif opcode == Op.READ_OBJ and not self._own(vid):
            self._inherited(oid, verdict)
        elif opcode == Op.CREATE_AND_WRITE_OBJ:
            self._within(vid, index_of(oid), verdict)
        elif opcode == Op.WRITE_OBJ and is_inode(oid):
            if set(memoryview(request.body).cast("B").cast("I")) <= {0, vid}:
                self._within(vid, (request.offset + len(request.body) - MAP_OFFSET) // MAP_ENTRY_BYTES - 1, verdict)
            else:
                verdict(DENIED)
        elif opcode in (Op.LOCK_VDI, Op.GET_VDI_INFO):
            verdict(ALLOWED if self._named(request) else DENIED)
        else:
            verdict(ALLOWED)

    def _changes_beginning(self, request: Request) -> bool:
        """Whether it changes an object that would hold the header of an encrypted volume."""
        if request.opcode not in (Op.WRITE_OBJ, Op.CREATE_AND_WRITE_OBJ, Op.DISCARD_OBJ):
            return False
        oid = request.oid
        index = (request.offset - MAP_OFFSET) // MAP_ENTRY_BYTES if is_inode(oid) else index_of(oid)
        return index * self._object_bytes(vid_of(oid)) < HEADER_BYTES_MIN

    def _named(self, request: Request) -> bool:
        try:
            return unpack_names(request.body)[0] in self._volumes
        except InvalidParameters:
            return False

    def _within(self, vid: int, index: int, verdict: Verdict) -> None:
        """Allows the request if the volume has a flat map with that entry."""

        def covers(header: InodeHeader | None) -> bool:
            return header is not None and not header.is_hypervolume and index < header.objects

        def got(result: int, data: Any) -> None:  # Any: the bytes on success
            if not result:
                self._headers[vid] = InodeHeader.unpack(data)
            verdict(result or (ALLOWED if covers(self._headers[vid]) else DENIED))

        if covers(self._headers.get(vid)):
            verdict(ALLOWED)
        else:
            self._read(inode_oid(vid), 0, FIELDS_BYTES, got)

    def _inherited(self, oid: int, verdict: Verdict) -> None:
        """Allows the read if the map of one of the client's volumes or snapshots names this ancestor's object."""
        if self._own(self._shown.get(oid, 0)):
            verdict(ALLOWED)
            return
        ancestor = vid_of(oid)

        def search() -> None:
            heirs = [vid for vid in self._state.vdis.living(ancestor) if self._own(vid)]
            self._search(oid, heirs, verdict)

        def tried(result: int) -> None:
            if result:
                search()
            else:
                verdict(ALLOWED)

        if self._own(last := self._heirs.get(ancestor, 0)):  # a golden image can have thousands of descendants
            self._search(oid, [last], tried)
        else:
            search()

    def _search(self, oid: int, heirs: list[int], verdict: Verdict) -> None:
        """Reads the entry in all of these maps at once."""
        left, outcome = len(heirs), DENIED

        def answered(vid: int, result: int) -> None:
            nonlocal left, outcome
            if not result:
                if len(self._shown) >= SHOWN_MAX:
                    self._shown.clear()
                self._shown[oid] = self._heirs[vid_of(oid)] = vid
            if outcome and result != DENIED:
                outcome = result
            left -= 1
            if not left:
                verdict(outcome)

        def check_volume(vid: int) -> None:
            def got(result: int, entry: Any) -> None:  # Any: the bytes on success
                if result or int.from_bytes(entry, "little") != owner_of(oid):
                    answered(vid, result or DENIED)
                else:
                    self._within(vid, index_of(oid), lambda result: answered(vid, result))

            self._read(inode_oid(vid), map_offset(index_of(oid)), MAP_ENTRY_BYTES, got)

        if not heirs:
            verdict(DENIED)
        for vid in heirs:
            check_volume(vid)


def _is_block(oid: int) -> bool:
    """A data object, with none of the reserved bits set."""
    return oid == data_oid(vid_of(oid), index_of(oid))
