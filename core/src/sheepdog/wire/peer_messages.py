"""The object requests that sheep send to each other, with named fields.

All of them use the object variant of the 48-byte header, and several reuse its fields: ``cow_oid`` can carry a source
object, a sequence number, a length or a lease number, and ``tgt_epoch`` a sequence number, a start count or a boolean.
This module is the only place that knows these assignments. ``header`` encodes a message, and ``of`` decodes it where
the receiver needs a reused field.

``sequence`` is the sender's number of a change, and ``low_water`` says that all its changes with smaller numbers are
complete. ``index`` is the position of a shard in the object's placement.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import starmap
from struct import Struct
from typing import ClassVar, Self

from sheepdog.model.ids import NO_OIDS, ShardKey
from sheepdog.wire import extensions as own
from sheepdog.wire.header import FLAG_WRITE, REQUEST, Buffer, Request, Response, request_fields
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Flag, Op

READ_PEER = int(Op.READ_PEER)
WRITE_PEER = int(Op.WRITE_PEER)
CACHED_WRITE = FLAG_WRITE | Flag.CACHE
REMOVALS_MAX = 1024  # of one ``BatchRemoval``
_KEY = Struct("<Qb")
_pack = REQUEST.pack

unpack_small_write = request_fields(
    "head", "epoch", "id", "data_length", "oid", "cow_oid", "offset", "tail"
).unpack_from
"""Of a ``ReplicaWrite`` or a forwarded write: head, epoch, id, length, oid, sequence, offset and low-water mark."""


def _header(
    opcode: int,
    epoch: int,
    id_: int,
    oid: int,
    *,
    data: Buffer | None = None,
    length: int = 0,
    flags: int = 0,
    cow_oid: int = 0,
    copies: int = 0,
    policy: int = 0,
    index: int = 0,
    tgt_epoch: int = 0,
    offset: int = 0,
    tail: int = 0,
) -> bytes:
    if data is not None:
        flags, length = flags | FLAG_WRITE, len(data)
    return _pack(
        SHEEP_PROTO_VER, opcode, flags, epoch, id_, length,
        oid, cow_oid, copies, policy, index, 0, tgt_epoch, offset, tail,
    )  # fmt: skip


class Message(ABC):
    """What a connection to another sheep needs to know of a request."""

    __slots__ = ()

    opcode: int
    data: Buffer = b""
    low_water: int = 0
    numbered: ClassVar[bool] = False
    """The receiver remembers the request until a later low-water mark covers it."""
    result_only: ClassVar[bool] = False
    """The sender uses nothing of the response but its result."""

    @abstractmethod
    def header(self, epoch: int, id_: int) -> bytes:
        """The 48 bytes that precede ``data``."""


# ---- from a gateway to the primary


@dataclass(slots=True)
class ForwardedChange(Message):
    """A write, creation, removal or discard, for the primary to order."""

    result_only = True

    opcode: int  # FORWARD_WRITE, FORWARD_CREATE, FORWARD_REMOVE or DISCARD
    oid: int
    offset: int
    data: Buffer = b""
    copies: int = 0
    policy: int = 0
    source: int = 0  # of a creation: the object whose bytes surround ``data``; of a write: the inode that must name it
    length: int = 0  # of a discard
    cached: bool = False  # of a write: the replicas may acknowledge it before it is durable

    def header(self, epoch: int, id_: int) -> bytes:
        reused = self.length if self.opcode == own.DISCARD else self.source
        flags = (Flag.COW if reused or self.opcode == own.DISCARD else 0) | (Flag.CACHE if self.cached else 0)
        return _header(
            self.opcode, epoch, id_, self.oid, data=self.data, copies=self.copies, policy=self.policy,
            offset=self.offset, cow_oid=reused, flags=flags,
        )  # fmt: skip

    @classmethod
    def of(cls, request: Request) -> Self:
        reused = request.cow_oid if request.flags & Flag.COW else 0
        source, length = (0, reused) if request.opcode == own.DISCARD else (reused, 0)
        return cls(
            request.opcode, request.oid, request.offset, request.body, request.copies, request.copy_policy,
            source, length, bool(request.flags & Flag.CACHE),
        )  # fmt: skip


@dataclass(slots=True)
class ForwardedRead(Message):
    """A read of an erasure-coded object that the primary computes between two changes."""

    opcode = own.FORWARD_READ

    oid: int
    offset: int
    length: int
    copies: int
    policy: int

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(
            self.opcode, epoch, id_, self.oid, offset=self.offset, length=self.length, copies=self.copies,
            policy=self.policy,
        )  # fmt: skip


@dataclass(slots=True)
class Resync(Message):
    """The primary is to give all nodes of the object the same version."""

    opcode = own.SETTLE

    oid: int
    divergent: bool  # the shards may differ; otherwise some are only missing
    if_needed: bool = False  # only if the primary knows a reason

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(self.opcode, epoch, id_, self.oid, offset=2 if self.if_needed else int(self.divergent))

    @classmethod
    def of(cls, request: Request) -> Self:
        return cls(request.oid, request.offset == 1, request.offset == 2)


@dataclass(slots=True)
class LeaseRequest(Message):
    """A gateway asks for an object's write lease (LEND), or the primary revokes it (RECALL)."""

    opcode: int
    oid: int
    number: int  # chosen by the gateway

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(self.opcode, epoch, id_, self.oid, cow_oid=self.number)

    @classmethod
    def of(cls, request: Request) -> Self:
        return cls(request.opcode, request.oid, request.cow_oid)


# ---- to a node that stores a replica or shard


@dataclass(slots=True)
class ShardRead(Message):
    """Bytes of a replica, or of the shard with that index."""

    opcode = READ_PEER

    oid: int
    offset: int
    length: int
    index: int = 0
    policy: int = 0
    flags: int = 0  # RECOVERY and its variants
    stale_epoch: int = 0  # for recovery: the epoch of the wanted version

    def header(self, epoch: int, id_: int) -> bytes:
        return _pack(
            SHEEP_PROTO_VER, READ_PEER, self.flags, epoch, id_, self.length,
            self.oid, 0, 0, self.policy, self.index, 0, self.stale_epoch, self.offset, 0,
        )  # fmt: skip


@dataclass(slots=True)
class ReplicaWrite(Message):
    """Bytes of an existing replica are replaced."""

    opcode = WRITE_PEER
    numbered = result_only = True

    oid: int
    offset: int
    data: Buffer = b""
    copies: int = 0
    sequence: int = 0
    low_water: int = 0
    cached: bool = False  # the replica may acknowledge it before it is durable

    def header(self, epoch: int, id_: int) -> bytes:
        return _pack(
            SHEEP_PROTO_VER, WRITE_PEER, CACHED_WRITE if self.cached else FLAG_WRITE, epoch, id_, len(self.data),
            self.oid, self.sequence, self.copies, 0, 0, 0, 0, self.offset, self.low_water,
        )  # fmt: skip

    @classmethod
    def of(cls, request: Request) -> Self:
        cached = bool(request.flags & Flag.CACHE)
        return cls(request.oid, request.offset, request.body, request.copies, request.cow_oid, request.tail, cached)


@dataclass(slots=True)
class ReplicaDiscard(Message):
    """Bytes of an existing replica become zeros that need no space."""

    opcode = own.DISCARD
    numbered = True

    oid: int
    offset: int
    length: int
    copies: int
    sequence: int
    low_water: int = 0

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(
            self.opcode, epoch, id_, self.oid, offset=self.offset, length=self.length, copies=self.copies,
            cow_oid=self.sequence, tail=self.low_water,
        )  # fmt: skip

    @classmethod
    def of(cls, request: Request) -> Self | None:
        """``None`` for a ``ForwardedChange``, which has the same opcode."""
        if request.flags & Flag.COW:
            return None
        return cls(request.oid, request.offset, request.data_length, request.copies, request.cow_oid, request.tail)


@dataclass(slots=True)
class ShardChange(Message):
    """A replica or shard is created, or pieces of a shard are replaced."""

    numbered = result_only = True

    opcode: int  # CREATE_AND_WRITE_PEER, WRITE_PEER, or STRIP_WRITE with several pieces in ``data``
    oid: int
    offset: int
    data: Buffer = b""
    copies: int = 0
    policy: int = 0
    index: int = 0
    sequence: int = 0  # 0 for a resync; with erasure coding, the upper half identifies the sender
    low_water: int = 0
    sender_start: int = 0  # with erasure coding: a count that grows with each start of the sender
    discards: bool = False  # the data is zeros that need no space
    reserves: bool = False  # of a creation: the shard gets all its space, even in a thin cluster
    base: int = 0  # of a creation: the epoch of the stale version to which ``data`` is a patch
    only_new: bool = False  # of a creation: it must not replace a replica

    def header(self, epoch: int, id_: int) -> bytes:
        flags = own.DISCARDS if self.discards else own.RESERVES if self.reserves else own.PATCHES if self.base else 0
        if self.only_new:
            flags |= own.ONLY_NEW
        return _header(
            self.opcode, epoch, id_, self.oid, data=self.data, offset=self.offset, copies=self.copies,
            policy=self.policy, index=self.index, cow_oid=self.sequence, tail=self.low_water,
            tgt_epoch=self.base or self.sender_start, flags=flags,
        )  # fmt: skip

    @classmethod
    def of(cls, request: Request) -> Self:
        return cls(
            request.opcode, request.oid, request.offset, request.body, request.copies, request.copy_policy,
            request.ec_index, request.cow_oid, request.tail, request.tgt_epoch, bool(request.flags & own.DISCARDS),
            bool(request.flags & own.RESERVES), request.tgt_epoch if request.flags & own.PATCHES else 0,
            bool(request.flags & own.ONLY_NEW),
        )  # fmt: skip


@dataclass(slots=True)
class ShardCopy(Message):
    """A replica or shard is created as a copy of that of ``source``. In a thin cluster, a write may follow in it."""

    opcode = own.COPY_SHARD
    numbered = True

    oid: int
    source: int
    summary: int  # of the source's checksums, or 0
    copies: int
    policy: int
    index: int
    sequence: int
    low_water: int = 0
    data: Buffer = b""  # from ``pack_write``

    @staticmethod
    def pack_write(offset: int, data: Buffer) -> bytes:
        """Empty for no data."""
        return offset.to_bytes(4, "little") + data if len(data) else b""

    @staticmethod
    def unpack_write(body: Buffer) -> tuple[int, Buffer]:
        """The offset and the data."""
        return int.from_bytes(body[:4], "little"), memoryview(body)[4:]

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(
            self.opcode, epoch, id_, self.oid, cow_oid=self.source, offset=self.summary, copies=self.copies,
            policy=self.policy, index=self.index, tgt_epoch=self.sequence, tail=self.low_water, data=self.data or None,
        )  # fmt: skip

    @classmethod
    def of(cls, request: Request) -> Self:
        return cls(
            request.oid, request.cow_oid, request.offset, request.copies, request.copy_policy, request.ec_index,
            request.tgt_epoch, request.tail, request.body,
        )  # fmt: skip


@dataclass(slots=True)
class ShardRemoval(Message):
    """A replica or shard is removed."""

    opcode = int(Op.REMOVE_PEER)

    oid: int
    index: int
    policy: int
    low_water: int = 0

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(self.opcode, epoch, id_, self.oid, index=self.index, policy=self.policy, tail=self.low_water)


@dataclass(slots=True)
class BatchRemoval(Message):
    """Many replicas and shards are removed, or with ``forwarded`` many objects by their primary.

    This is REMOVE_PEER for the object 0.
    """

    opcode = int(Op.REMOVE_PEER)

    data: Buffer = b""  # from ``pack``
    forwarded: bool = False

    @staticmethod
    def pack(keys: Iterable[tuple[int, int]]) -> bytes:
        """:param keys: an oid and the index of its shard, or -1."""
        return b"".join(starmap(_KEY.pack, keys))

    def keys(self) -> list[ShardKey] | None:
        """``None`` if the request is malformed."""
        if not 0 < len(self.data) <= REMOVALS_MAX * _KEY.size or len(self.data) % _KEY.size:
            return None
        keys = list(starmap(ShardKey, _KEY.iter_unpack(self.data)))
        return None if any(oid in NO_OIDS or index < -1 for oid, index in keys) else keys

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(self.opcode, epoch, id_, 0, data=self.data, offset=int(self.forwarded))

    @classmethod
    def of(cls, request: Request) -> Self | None:
        """``None`` for any other request."""
        is_batch = not request.oid and request.opcode == cls.opcode and len(request.body)
        return cls(request.body, bool(request.offset)) if is_batch else None


@dataclass(slots=True)
class LowWater(Message):
    """Nothing but the sender's low-water mark."""

    opcode = own.LOW_WATER

    low_water: int = 0

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(self.opcode, epoch, id_, 0, tail=self.low_water)

    @classmethod
    def of(cls, request: Request) -> Self:
        return cls(request.tail)


@dataclass(slots=True)
class CacheFlush(Message):
    """The node makes its cached writes durable, and responds with the verifier of its cache, 0 if it has none."""

    opcode = own.CACHE_FLUSH

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(self.opcode, epoch, id_, 0)

    @staticmethod
    def variant(verifier: int) -> bytes:
        """The variant of the response, which carries the verifier."""
        return verifier.to_bytes(8, "little")

    @staticmethod
    def verifier_of(response: Response) -> int:
        return int.from_bytes(response.variant[:8], "little")


# ---- the undo records of erasure-coded writes


@dataclass(slots=True)
class UndoHello(Message):
    """Shard changes will follow whose sequence numbers have the upper half of ``base``."""

    opcode = own.STRIP_HELLO
    numbered = True

    base: int
    low_water: int = 0

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(self.opcode, epoch, id_, 0, cow_oid=self.base, tail=self.low_water)

    @classmethod
    def of(cls, request: Request) -> Self:
        return cls(request.cow_oid, request.tail)


@dataclass(slots=True)
class UndoQuery(Message):
    """Which change of the object is on record, and is the change ``sequence`` known to be complete?"""

    opcode = own.STRIP_STATE

    oid: int
    sequence: int
    length: int  # of the response, at most

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(self.opcode, epoch, id_, self.oid, cow_oid=self.sequence, length=self.length)

    @classmethod
    def of(cls, request: Request) -> Self:
        return cls(request.oid, request.cow_oid, request.data_length)


@dataclass(slots=True)
class UndoDecision(Message):
    """The change ``sequence`` stays, or is rolled back."""

    opcode = own.STRIP_DECIDE

    oid: int
    sequence: int
    stays: bool
    missed_in: int = 0  # the epoch of the decision, if one of the change's nodes was absent then

    def header(self, epoch: int, id_: int) -> bytes:
        return _header(
            self.opcode, epoch, id_, self.oid, cow_oid=self.sequence, tgt_epoch=int(self.stays), offset=self.missed_in
        )

    @classmethod
    def of(cls, request: Request) -> Self:
        return cls(request.oid, request.cow_oid, bool(request.tgt_epoch), request.offset)
