"""The requests that a recovering node sends to other nodes as CBOR maps, with the opcode CENSUS.

The key ``do`` names the request. A release that does not know one refuses it with INVALID_PARMS.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar, Self, TypeAlias

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.repair.recovery.records.block_record import OFFSET_MAX
from sheepdog.errors import InvalidParameters, ProtocolError
from sheepdog.model.node import NodeId

SHARDS_MAX = 256  # in one request
BLOCKS_MAX = 64


@dataclass(frozen=True)
class Query:
    """A request of recovery."""

    do: ClassVar[str]

    def pack(self) -> Fields:
        """The map that is sent, with the fields in the order of their declaration."""
        return {"do": self.do, **vars(self)}


Ask: TypeAlias = Callable[[NodeId, Query], Awaitable[Fields]]
"""Sends a node a query, and returns its answer."""


@dataclass(frozen=True)
class AllowanceQuery(Query):
    """Asks for the rate of recovery that the node's guests tolerate."""

    do = "allowance"


@dataclass(frozen=True)
class RecordQuery(Query):
    """Asks which objects have changed after the epoch ``since``, in the cluster that was formatted at ``ctime``."""

    do = "record"
    ctime: int
    since: int


@dataclass(frozen=True)
class ChangesQuery(RecordQuery):
    """As ``RecordQuery``, for the blocks that have changed after the period ``after``; with -1, for none."""

    do = "changed"
    after: int


@dataclass(frozen=True)
class ObjectsQuery(Query):
    """Asks for a page of the node's inventory. All pages of one listing have the same ``number``."""

    do = "objects"
    epoch: int
    number: str
    after: int

    @classmethod
    def unpack(cls, fields: Fields) -> Self:
        """:raises ProtocolError: a field has another type."""
        return cls(
            messages.integer(fields, "epoch"), messages.text(fields, "number"), messages.integer(fields, "after")
        )


@dataclass(frozen=True)
class BatchQuery(Query):
    """Is about up to ``SHARDS_MAX`` live shards. Only a node in that epoch answers."""

    epoch: int
    keys: Sequence[ShardKey]

    def pack(self) -> Fields:
        return super().pack() | {"keys": list(map(list, self.keys))}


@dataclass(frozen=True)
class LiveQuery(BatchQuery):
    """Asks which of the shards are live and intact."""

    do = "live"


@dataclass(frozen=True)
class SumsQuery(BatchQuery):
    """Asks for the summary of each shard's checksums."""

    do = "sums"


@dataclass(frozen=True)
class RelativeQuery(BatchQuery):
    """Asks for the base from which the node could build one shard, with its fingerprints in that ``field``."""

    do = "relative"
    field: int


@dataclass(frozen=True)
class ReplicasQuery(BatchQuery):
    """Asks for the replicas, up to about ``bytes`` in all. One that matches its entry in ``digests`` is not sent."""

    do = "replicas"
    bytes: int
    digests: Sequence[object]


@dataclass(frozen=True)
class ChangedBlocksQuery(BatchQuery):
    """Asks for the content of some blocks of each replica. ``blocks`` has a bitmap for each."""

    do = "copy"
    blocks: Sequence[int]

    def pack(self) -> Fields:
        """The bitmaps become bytes, because a request has no numbers of more than 64 bits."""
        return super().pack() | {"blocks": [one.to_bytes(one.bit_length() + 7 >> 3, "little") for one in self.blocks]}


@dataclass(frozen=True)
class BadBlocksQuery(Query):
    """Asks for the bad blocks of the live shard, or of a version that was valid in the epoch ``since`` or later."""

    do = "bad"
    epoch: int
    oid: int
    index: int
    since: int


@dataclass(frozen=True)
class BlocksQuery(Query):
    """Asks for up to ``BLOCKS_MAX`` blocks of each version, as they are stored. ``shards`` is 0 for replicas."""

    do = "blocks"
    epoch: int
    oid: int
    shards: int
    blocks: Sequence[int]


@dataclass(frozen=True)
class GoodBlocksQuery(BlocksQuery):
    """As ``BlocksQuery``, but a bad block is sent as an empty one."""

    do = "good-blocks"


@dataclass(frozen=True)
class StaleBlocksQuery(GoodBlocksQuery):
    """As ``GoodBlocksQuery``, only for the stale versions that have all writes up to the epoch ``since``."""

    do = "stale-blocks"
    since: int


@dataclass(frozen=True)
class UnchangedQuery(BlocksQuery):
    """Asks since which epoch these blocks of the node's live shard are unchanged."""

    do = "unchanged"


@dataclass(frozen=True)
class MarksQuery(Query):
    """Asks for the objects that the node had marked when it crashed (``disputed``)."""

    do = "marks"


@dataclass(frozen=True)
class LastWritesQuery(Query):
    """Asks for the writes to a replica that the node's log had when it crashed."""

    do = "last-writes"
    oid: int


def unpack(
    fields: Fields,
) -> AllowanceQuery | RecordQuery | BatchQuery | BadBlocksQuery | BlocksQuery | MarksQuery | LastWritesQuery:
    """The query that recovery has to answer. The census answers an ``ObjectsQuery``.

    :raises InvalidParameters: the query is unknown.
    :raises ProtocolError: a field has another type.
    """

    def number(key: str) -> int:
        return messages.integer(fields, key)

    def within(value: object, first: int, end: int) -> int:
        if not isinstance(value, int) or not first <= value < end:
            raise ProtocolError("a number in a query of recovery is out of range")
        return value

    match fields.get("do"):
        case AllowanceQuery.do:
            return AllowanceQuery()
        case MarksQuery.do:
            return MarksQuery()
        case LastWritesQuery.do:
            return LastWritesQuery(within(fields.get("oid"), 0, 1 << 64))
        case RecordQuery.do:
            return RecordQuery(number("ctime"), number("since"))
        case ChangesQuery.do:
            return ChangesQuery(number("ctime"), number("since"), within(fields.get("after"), -1, 1 << 64))
        case ChangedBlocksQuery.do:
            packed = messages.sequence(fields, "blocks")
            numbers = (int.from_bytes(one, "little") if isinstance(one, bytes) else None for one in packed)
            bitmaps = [within(one, 0, 1 << (OFFSET_MAX >> 12)) for one in numbers]
            within(sum(one.bit_count() for one in bitmaps), 0, OFFSET_MAX >> 11)
            return ChangedBlocksQuery(number("epoch"), _keys(fields), bitmaps)
        case LiveQuery.do:
            return LiveQuery(number("epoch"), _keys(fields))
        case SumsQuery.do:
            return SumsQuery(number("epoch"), _keys(fields))
        case RelativeQuery.do:
            return RelativeQuery(number("epoch"), _keys(fields), number("field"))
        case ReplicasQuery.do:
            return ReplicasQuery(number("epoch"), _keys(fields), number("bytes"), messages.sequence(fields, "digests"))
        case BadBlocksQuery.do:
            oid, index = within(fields.get("oid"), 0, 1 << 64), within(fields.get("index"), -1, 32)
            return BadBlocksQuery(number("epoch"), oid, index, number("since"))
        case BlocksQuery.do | GoodBlocksQuery.do | StaleBlocksQuery.do | UnchangedQuery.do:
            oid, shards = within(fields.get("oid"), 0, 1 << 64), within(fields.get("shards"), 0, 32)
            blocks = [within(block, 0, 1 << 20) for block in messages.sequence(fields, "blocks")[:BLOCKS_MAX]]
            if fields["do"] == StaleBlocksQuery.do:
                return StaleBlocksQuery(number("epoch"), oid, shards, blocks, number("since"))
            kind = next(one for one in (BlocksQuery, GoodBlocksQuery, UnchangedQuery) if one.do == fields["do"])
            return kind(number("epoch"), oid, shards, blocks)
    raise InvalidParameters("unknown question of a census")


def _keys(fields: Fields) -> list[ShardKey]:
    keys: list[ShardKey] = []
    for pair in messages.sequence(fields, "keys"):
        match pair:
            case [int(oid), int(index)] if 0 <= oid < 1 << 64 and -1 <= index < 32 and len(keys) < SHARDS_MAX:
                keys.append(ShardKey(oid, index))
            case _:
                raise ProtocolError(f"a batch names at most {SHARDS_MAX} shards, each by its object and index")
    return keys
