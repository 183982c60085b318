"""Volumes over a blocking connection: look up, open, read, write with copy-on-write, create, snapshot, delete.

This is the client side of the protocol (docs/reference/wire-protocol.md#how-a-classic-client-uses-a-volume), request
for request as the original's tools send it: the client splits by object, copies on write, and writes the map entry
after each object that it created. It assumes that it is the only writer of a volume, as every block client does.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from struct import Struct
from typing import NamedTuple, TypeVar

from sheepdog.client.admin import Call, expect, refused
from sheepdog.client.block_map import BlockMap, block_map
from sheepdog.client.connection import Buffer, Response
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.ids import data_oid, format_oid, inode_oid
from sheepdog.model.inode import HEADER_BYTES, INODE_BYTES, NAME_BYTES, REFS_OFFSET, InodeHeader, name_field
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.remote_volumes import AS_STORED, FIELD_BYTES, OPEN_VOLUME, OPENED, READ_ONLY, Action
from sheepdog.wire.results import LACKS_DATA, Result, describe, error_for

# Released names of what ``sheepdog.wire`` declares.
# old_vid, new_vid, copies, set_bitmap, copy_policy, block_size_shift
VDI_STATE_VARIANT = Struct("<IIBBBB")
OP_CREATE_AND_WRITE_OBJ = Op.CREATE_AND_WRITE_OBJ
OP_READ_OBJ = Op.READ_OBJ
OP_WRITE_OBJ = Op.WRITE_OBJ
OP_DISCARD_OBJ = Op.DISCARD_OBJ
OP_NEW_VDI = Op.NEW_VDI
OP_GET_VDI_INFO = Op.GET_VDI_INFO
OP_DEL_VDI = Op.DEL_VDI
FLAG_COW = Flag.COW
FLAG_CACHE = Flag.CACHE
FLAG_DIRECT = Flag.DIRECT
RESULT_SUCCESS = Result.SUCCESS
RESULT_EIO = Result.EIO
RESULT_READONLY = Result.READONLY


RECLAIM_ENTRIES = 128  # map entries cleared by one request

FOLLOW_S = 30.0  # how long a write waits for a snapshot to complete
FOLLOW_PAUSE_S = 0.2

_VDI = Struct("<QIBBBBII8x")
_OUTDATED = (Result.NO_OBJ, Result.READONLY, Result.NO_VDI)  # the results that an outdated inode can cause

T = TypeVar("T")


class ObjectReadError(RequestError):
    """An object could not be read; the message is the one that dog prints."""


class ObjectWriteError(RequestError):
    """An object could not be written; the message is the one that dog prints."""


def unwritten(oid: int, result: int) -> ObjectWriteError:
    """The error for an object that a sheep could not write, with the reason that ``result`` stands for."""
    error = ObjectWriteError(f"Failed to write object {format_oid(oid)}: {describe(result)}", result=result)
    error.objects = (oid,)
    return error


def _explain(call: Call, error: RequestError) -> None:
    if error.result in LACKS_DATA:
        from sheepdog.client.absence import explained  # with the model of health, it would slow down the start of dog

        explained(call, error)


class OpenError(RequestError):
    """A vdi could not be opened; the message is the one that dog prints."""


class FoundVdi(NamedTuple):
    """What a lookup by name or a creation says."""

    vid: int
    attr_id: int
    copies: int
    block_size_shift: int


def pack_vdi_variant(
    *,
    size: int = 0,
    base_vid: int = 0,
    copies: int = 0,
    policy: int = 0,
    store_policy: int = 0,
    shift: int = 0,
    snap_id: int = 0,
    lock_type: int = 0,
) -> bytes:
    """The vdi variant of a request header."""
    return _VDI.pack(size, base_vid, copies, policy, store_policy, shift, snap_id, lock_type)


def unpack_vdi_reply(response: Response) -> FoundVdi:
    """The vdi variant of a response header."""
    header = response.header
    return FoundVdi(response.u32(24), response.u32(28), header[32], header[33])


def name_and_tag(name: bytes, tag: bytes = b"") -> bytes:
    """512 bytes: both fields padded with NUL."""
    return name.ljust(NAME_BYTES, b"\0") + tag.ljust(NAME_BYTES, b"\0")


def find_vdi(call: Call, name: bytes, *, snap_id: int = 0, tag: bytes = b"") -> FoundVdi:
    """The working vdi of that name, or the snapshot.

    :raises RequestError: with NO_VDI, NO_TAG or the state of the cluster; the message is the result's text.
    """
    variant = pack_vdi_variant(snap_id=snap_id)
    return unpack_vdi_reply(expect(call(Op.GET_VDI_INFO, variant=variant, body=name_and_tag(name, tag))))


def open_vdi(
    call: Call, name: bytes, *, snap_id: int = 0, tag: bytes = b"", header_only: bool = False, direct: bool = True
) -> Inode:
    """The inode of that vdi or snapshot.

    :param header_only: without its map, as much as a change of the header needs.
    :raises OpenError: not found or not readable; the message names what was asked for.
    :raises TransportError: no sheep.
    """
    try:
        found = find_vdi(call, name, snap_id=snap_id, tag=tag)
        inode = Inode.read(call, found.vid, header_only=header_only, direct=direct)
        if inode.header.is_deleted:  # since the lookup; its cleared map would read as zeros
            raise error_for(Result.NO_TAG if snap_id or tag else Result.NO_VDI)
        return inode
    except RequestError as error:
        failure = OpenError(
            f"Failed to open VDI {os.fsdecode(name)} (snapshot id: {snap_id} snapshot tag: {os.fsdecode(tag)}): "
            f"{error_text(error)}",
            result=error.result,
        )
        _explain(call, failure)
        raise failure from error


def error_text(error: RequestError) -> str:
    """The text of the error's result code."""
    return describe(error.result)


def create_vdi(
    call: Call,
    name: bytes,
    *,
    size: int,
    base_vid: int = 0,
    copies: int = 0,
    policy: int = 0,
    store_policy: int = 0,
    shift: int = 0,
    snap_id: int = 0,
) -> FoundVdi:
    """Creates a vdi.

    :param base_vid: the vdi or snapshot that it continues or clones; 0 for a fresh one.
    :param snap_id: not 0 to make ``base_vid``, the working vdi, a snapshot.
    :raises RequestError: refused; the message is the result's text.
    """
    variant = pack_vdi_variant(
        size=size,
        base_vid=base_vid,
        copies=copies,
        policy=policy,
        store_policy=store_policy,
        shift=shift,
        snap_id=snap_id,
    )
    return unpack_vdi_reply(expect(call(Op.NEW_VDI, variant=variant, body=name.ljust(NAME_BYTES, b"\0"))))


def create_like(call: Call, name: bytes, like: InodeHeader, *, base_vid: int, snapshot: bool = False) -> FoundVdi:
    """Create a vdi with the size, redundancy, store policy and object size of ``like``.

    :param snapshot: whether ``base_vid``, the working vdi, becomes a snapshot.
    :raises RequestError: the sheep refused.
    """
    return create_vdi(
        call,
        name,
        size=like.vdi_size,
        base_vid=base_vid,
        copies=like.nr_copies,
        policy=like.copy_policy,
        store_policy=like.store_policy,
        shift=like.block_size_shift,
        snap_id=1 if snapshot else 0,
    )


def delete_vdi(call: Call, name: bytes, *, snap_id: int = 0, tag: bytes = b"") -> None:
    """Deletes the vdi or snapshot. Its map must have been cleared before.

    :raises RequestError: refused; the message is the result's text.
    """
    variant = pack_vdi_variant(snap_id=snap_id)
    expect(call(Op.DEL_VDI, variant=variant, body=name_and_tag(name, tag)))


def read_object(call: Call, oid: int, length: int, *, offset: int = 0, direct: bool = True) -> bytearray:
    """Reads ``length`` bytes of an object. Bytes beyond its end read as zeros.

    :raises ObjectReadError: refused.
    """
    response = call(Op.READ_OBJ, flags=Flag.DIRECT if direct else 0, oid=oid, offset=offset, data_length=length)
    return bytes_read(response, oid, length)


def bytes_read(response: Response, oid: int, length: int) -> bytearray:
    """Returns the data of a read's answer, or raises, as ``read_object`` does."""
    if response.result != Result.SUCCESS:
        error = ObjectReadError(f"Failed to read object {format_oid(oid)} {refused(response)}", result=response.result)
        error.objects = (oid,)
        raise error
    if len(response.body) < length:
        response.body.extend(bytes(length - len(response.body)))
    return response.body


def write_object(
    call: Call,
    oid: int,
    data: Buffer,
    *,
    offset: int = 0,
    copies: int,
    policy: int = 0,
    create: bool = False,
    cow_oid: int = 0,
    flags: int = 0,
) -> None:
    """Writes the bytes to every current replica node of the object.

    :param create: make the object; its other bytes are zero, or those of ``cow_oid``.
    :param flags: DIRECT or CACHE.
    :raises ObjectWriteError: refused.
    """
    response = call(
        Op.CREATE_AND_WRITE_OBJ if create else Op.WRITE_OBJ,
        flags=flags | (Flag.COW if cow_oid else 0),
        oid=oid,
        cow_oid=cow_oid,
        copies=copies,
        copy_policy=policy,
        offset=offset,
        body=data,
    )
    if response.result != Result.SUCCESS:
        raise unwritten(oid, response.result)


class Inode:
    """An inode as read from the cluster. ``map`` is empty when only the header was read."""

    __slots__ = ("_map", "_twin", "buffer", "call", "header")

    def __init__(self, call: Call, buffer: bytearray) -> None:
        self.call = call
        self.buffer = buffer
        """As it was read, with the map's changes since then."""
        self.header = InodeHeader.unpack(buffer)
        self._map: BlockMap | None = None
        self._twin: Inode | None = None

    @classmethod
    def read(cls, call: Call, vid: int, *, header_only: bool = False, direct: bool = True) -> Inode:
        """:raises ObjectReadError: refused."""
        length = HEADER_BYTES if header_only else INODE_BYTES
        return cls(call, read_object(call, inode_oid(vid), length, direct=direct))

    @property
    def vid(self) -> int:
        return self.header.vdi_id

    @property
    def oid(self) -> int:
        return inode_oid(self.header.vdi_id)

    @property
    def object_bytes(self) -> int:
        return 1 << self.header.block_size_shift

    @property
    def map(self) -> BlockMap:
        """Which vid owns which data object."""
        if self._map is None:
            # The map refers to a copy of this object that shares the buffer. With a reference cycle, the 12 MiB of each
            # opened volume would wait for the garbage collector, which counts objects and not bytes.
            self._twin = copy(self)
            self._map = block_map(self._twin)
        return self._map

    def write(self, data: Buffer, *, offset: int = 0, flags: int = 0) -> None:
        """Writes the bytes to the stored inode, without changing ``buffer``.

        :raises ObjectWriteError: refused.
        """
        copies, policy = self.header.nr_copies, self.header.copy_policy
        write_object(self.call, self.oid, data, offset=offset, copies=copies, policy=policy, flags=flags)

    def read_node(self, oid: int, length: int) -> bytearray:
        """The bytes of an object that holds a part of the map.

        :raises ObjectReadError: refused.
        """
        return read_object(self.call, oid, length)

    def write_node(self, oid: int, data: Buffer, *, create: bool, flags: int = 0) -> None:
        """Writes an object that holds a part of the map.

        :raises ObjectWriteError: refused.
        """
        write_object(self.call, oid, data, copies=self.header.nr_copies, create=create, flags=flags)

    def write_header(self, header: InodeHeader, *, flags: int = Flag.DIRECT) -> None:
        """Stores the header. The bytes after its known fields stay as they were read.

        :raises ObjectWriteError: refused.
        """
        fields = header.pack()[:572]
        self.write(fields + bytes(self.buffer[len(fields) : HEADER_BYTES]), flags=flags)
        self.header = header
        if self._twin is not None:
            self._twin.header = header


class Piece(NamedTuple):
    """A range of a volume inside one object."""

    object_index: int
    offset: int
    length: int


def split(offset: int, length: int, object_bytes: int) -> Iterator[Piece]:
    """The range by objects, ascending."""
    end = offset + length
    while offset < end:
        index, inside = divmod(offset, object_bytes)
        step = min(object_bytes - inside, end - offset)
        yield Piece(index, inside, step)
        offset += step


class Volume:
    """An open volume: reads and writes any range. One request at a time.

    A snapshot or a move gives the volume a new vid, and may remove objects that the map in memory names. When a request
    fails for that reason, ``inode`` is read again and the request is repeated.
    """

    base = 0
    """The offset of the guest's data in the objects. It skips the header of an encrypted volume (``client.plain``)."""
    thin = True
    """Whether holes read as zeros."""

    def __init__(self, inode: Inode, *, flags: int = 0) -> None:
        """:param flags: sent with every write (CACHE)."""
        self.inode = inode
        self.flags = flags

    @classmethod
    def open(cls, call: Call, name: bytes, *, snap_id: int = 0, tag: bytes = b"") -> Volume:
        """:raises OpenError: not found or not readable."""
        return cls(open_vdi(call, name, snap_id=snap_id, tag=tag))

    @property
    def size(self) -> int:
        return self.inode.header.vdi_size

    def read_piece(self, piece: Piece) -> Buffer:
        """The bytes of one object's range; holes read as zeros.

        :raises ObjectReadError: refused.
        """
        return self._explaining(lambda: self._read_piece(piece))

    def _explaining(self, request: Callable[[], T]) -> T:
        try:
            return self._following(request)
        except (ObjectReadError, ObjectWriteError) as error:
            _explain(self.inode.call, error)
            raise

    def _following(self, request: Callable[[], T]) -> T:
        """Repeats the request for as long as it fails because the inode in memory is outdated."""
        deadline = time.monotonic() + FOLLOW_S
        while True:
            try:
                return request()
            except (ObjectReadError, ObjectWriteError) as error:
                former = self.inode
                if error.result not in _OUTDATED or (former.header.is_snapshot and error.result == Result.READONLY):
                    raise
                try:
                    self.inode = _present_inode(former)
                except RequestError as failure:
                    if failure.result != Result.NO_VDI:
                        raise error from failure
                    gone = "deleted" if former.header.is_snapshot else "deleted or rolled back"
                    text = f"{error} ({os.fsdecode(former.header.name)} has been {gone})"
                    raise type(error)(text, result=error.result) from failure
                if self.inode.buffer[:REFS_OFFSET] == former.buffer[:REFS_OFFSET]:
                    # Nothing has changed, so the object is lost, unless a snapshot is just being made.
                    if error.result != Result.READONLY or time.monotonic() > deadline:
                        raise
                    time.sleep(FOLLOW_PAUSE_S)

    def _read_piece(self, piece: Piece) -> Buffer:
        vid = self.inode.map.get(piece.object_index)
        if not vid:
            return bytes(piece.length)
        return read_object(
            self.inode.call, data_oid(vid, piece.object_index), piece.length, offset=piece.offset, direct=False
        )

    def read(self, offset: int, length: int) -> bytes:
        """:raises ObjectReadError: refused."""
        return b"".join(self.read_piece(piece) for piece in split(self.base + offset, length, self.inode.object_bytes))

    def write_piece(self, piece: Piece, data: Buffer) -> None:
        """Writes the bytes, and adds the object to the map if it is new.

        :raises ObjectWriteError: refused.
        """
        self._explaining(lambda: self._write_piece(piece, data))

    def _write_piece(self, piece: Piece, data: Buffer) -> None:
        inode = self.inode
        header = inode.header
        owner = inode.map.get(piece.object_index)
        create = owner != header.vdi_id
        write_object(
            inode.call,
            data_oid(header.vdi_id, piece.object_index),
            data,
            offset=piece.offset,
            copies=header.nr_copies,
            policy=header.copy_policy,
            create=create,
            cow_oid=data_oid(owner, piece.object_index) if create and owner else 0,
            flags=self.flags,
        )
        if create:
            inode.map.store(piece.object_index, header.vdi_id, flags=self.flags)

    def write(self, offset: int, data: Buffer) -> None:
        """:raises ObjectWriteError: refused; earlier objects of the range are written."""
        view = memoryview(data)
        done = 0
        for piece in split(self.base + offset, len(view), self.inode.object_bytes):
            self.write_piece(piece, view[done : done + piece.length])
            done += piece.length

    def discard(self, offset: int, length: int) -> None:
        """Frees the whole objects inside the range, which then read as zeros. The rest is unchanged.

        :raises ObjectWriteError: refused.
        """
        size = self.inode.object_bytes
        for piece in split(self.base + offset, length, size):
            last = piece.object_index == self.inode.header.objects - 1
            whole = piece.offset == 0 and (piece.length == size or (last and offset + length >= self.size))
            if whole:
                self._following(partial(self._free, piece.object_index))

    def _free(self, index: int) -> None:
        if self.inode.map.get(index):
            self.inode.map.store(index, 0)


def _present_inode(former: Inode) -> Inode:
    """The inode that the same volume or snapshot has now.

    :raises RequestError: with NO_VDI, it was deleted or rolled back, even if another volume has its name.
    """
    inode = Inode.read(former.call, former.vid if former.header.is_snapshot else _present_vid(former))
    while not former.header.is_snapshot and (inode.header.is_snapshot or inode.header.is_deleted):
        vid = _present_vid(former)  # a further snapshot or move may have come in between
        if vid == inode.vid:
            return former  # it is still being made
        inode = Inode.read(former.call, vid)
    if inode.header.is_deleted:
        raise RequestError(describe(Result.NO_VDI), result=Result.NO_VDI)
    return inode


def _present_vid(former: Inode) -> int:
    """Asks the sheep, which also follows renames. If it refuses this client, the volume is found by its old name."""
    call, name = former.call, former.header.name
    names = b"".join(field.ljust(FIELD_BYTES, b"\0") for field in (name, b"", b"a client"))
    response = call(OPEN_VOLUME, ec_index=Action.OPEN, cow_oid=former.vid, copies=READ_ONLY | AS_STORED, body=names)
    if response.result not in (Result.INVALID_PARMS, Result.NOT_PERMITTED):
        number, vid, _, _ = OPENED.unpack_from(expect(response).header, 20)
        call(OPEN_VOLUME, ec_index=Action.CLOSE, tgt_epoch=number)
        return int(vid)
    vid = find_vdi(call, name).vid
    header = Inode.read(call, vid, header_only=True).header
    while header.vdi_id != former.vid:
        if not header.parent_vdi_id or header.snap_id <= former.header.snap_id:
            raise RequestError(describe(Result.NO_VDI), result=Result.NO_VDI)
        header = Inode.read(call, header.parent_vdi_id, header_only=True).header
    return vid


def clear_map(
    inode: Inode, *, batch: int = RECLAIM_ENTRIES, pause_s: float = 0, entries_max: int | None = None
) -> None:
    """Clears the map, or its first ``entries_max`` allocated entries, so that the daemon drops the references.

    :param batch: allocated entries per request.
    :param pause_s: wait between two requests.
    :raises ObjectWriteError: refused; entries before it are cleared.
    """
    indexes, batch = [index for index, _ in inode.map.items()][:entries_max], max(batch, 1)
    for start in range(0, len(indexes), batch):
        if pause_s and start:
            time.sleep(pause_s)
        some = indexes[start : start + batch]
        inode.map.clear(some[0], some[-1])


def set_tag(inode: Inode, tag: bytes) -> None:
    """Writes the tag to the stored inode.

    :raises InvalidParameters: the tag does not fit into its field.
    :raises ObjectWriteError: refused.
    """
    inode.write(name_field(tag, "tag"), offset=NAME_BYTES)


__all__ = [
    "Inode",
    "ObjectReadError",
    "ObjectWriteError",
    "OpenError",
    "Piece",
    "TransportError",
    "Volume",
    "clear_map",
    "create_vdi",
    "delete_vdi",
    "find_vdi",
    "open_vdi",
    "read_object",
    "split",
    "write_object",
]
