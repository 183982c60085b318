"""Small writes that a client has sent together, and that go to the same holders, stay together.

What concerns all of them is looked at once, their requests are packed once for all holders, and they end when the last
answer is in. Each has its own number, its place in its object's lane and its own result, and holders see ordinary
requests. Nothing is decided here: a write that this sheep cannot order and make at once goes to
``Gateway.submit_write``, and one that fails goes on alone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from struct import Struct
from typing import TypeAlias

from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.objects.gateway import FirstAttempt, Gateway
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.objects.primary import WRITE_PEER, Lane, worse
from sheepdog.daemon.requests.client import Client
from sheepdog.daemon.requests.peers import HEAD_START
from sheepdog.daemon.storage.shards import INLINE_BYTES_MAX
from sheepdog.toolkit.filestore.open_files import Look
from sheepdog.wire.header import FLAG_WRITE, Response
from sheepdog.wire.opcodes import SHEEP_PROTO_VER

logger = logging.getLogger(__name__)

WRITES_MAX = HEAD_START  # the holders work on these while the next are made here

Write: TypeAlias = tuple[int, int, bytes, int, int, int]  # oid, offset, data, copies, policy, the client's id of it
Ended: TypeAlias = Callable[[Sequence[Write], int, None], None]  # some writes, and the result of each of them

# As ``wire.header.REQUEST``: three fields in one, epoch, id, data_length, oid, cow_oid, copies, offset, tail.
_pack = Struct("<IIIIQQB7xII").pack
_WRITE_PEER = SHEEP_PROTO_VER | WRITE_PEER << 8 | FLAG_WRITE << 16


def start_convoy(gateway: Gateway, writes: list[Write], client: Client, ended: Ended, look: Look) -> int:
    """So many of the first writes are on their way, maybe none."""
    state, primary, plain = gateway.state, gateway.primary, gateway.placer.plain()
    first = plain[writes[0][0]]
    if first is None or len(writes) < 2 or not _same_holders(first, plain[writes[1][0]]):
        return 0
    if not state.serving or primary.behind or not client.is_open():
        return 0
    id_ = first_id = gateway.peers.common_ids(first.links, len(writes))
    if not id_:
        return 0
    shards = gateway.shards if first.local else None
    epoch, unsettled, writing, borrowed = state.epoch, primary.unsettled, gateway.in_flight, gateway.loans.borrowed
    begun: list[tuple[int, Lane, int, ShardKey]] = []
    requests: list[Buffer] = []
    for oid, offset, data, _, _, _ in writes:
        placement, length = plain[oid], len(data)
        if (
            placement is None or placement.keepers != first.keepers or not (placement.here or oid in borrowed)
            or placement.primary not in client.fenced
            or length > INLINE_BYTES_MAX or offset + length > placement.object_bytes
            or (lane := primary.join(oid)) is None
        ):  # fmt: skip
            break
        sequence = unsettled.begin(oid)
        try:
            made = shards is None or shards.try_write(placement.replica, offset, data, look) == 0
        except Exception:  # those before it must leave in any case
            logger.exception("a write of oid=%016x failed", oid)
            made = False
        if not made:
            unsettled.end(sequence, complete=True)
            primary.leave(oid, lane)
            break
        writing[oid] = writing.get(oid, 0) + 1
        begun.append((oid, lane, sequence, placement.replica))
        requests += (
            _pack(_WRITE_PEER, epoch, id_, length, oid, sequence, first.copies, offset, unsettled.low_water),
            data,
        )
        id_ += 1
    if begun:
        convoy = _Convoy(gateway, client, ended, epoch, writes[: len(begun)], begun, range(first_id, id_))
        convoy.left = len(begun) * len(first.links)
        gateway.peers.send_common(first.links, convoy.ids, requests, unsettled.low_water, convoy.answered)
        if shards is not None and shards.durable:
            convoy.left += 1
            shards.commit_all([key for _, _, _, key in begun], convoy.flushed)
    return len(begun)


def _same_holders(one: Placement, other: Placement | None) -> bool:
    return other is not None and one.identical and one.keepers == other.keepers


class _Convoy:
    __slots__ = ("begun", "client", "ended", "epoch", "failed", "gateway", "ids", "left", "writes")

    def __init__(
        self,
        gateway: Gateway,
        client: Client,
        ended: Ended,
        epoch: int,
        writes: list[Write],
        begun: list[tuple[int, Lane, int, ShardKey]],
        ids: range,
    ) -> None:
        self.gateway = gateway
        self.client = client
        self.ended = ended
        self.epoch = epoch
        self.writes = writes
        self.begun = begun
        self.ids = ids
        self.left = 0  # answers, and the flush here
        self.failed: dict[int, int] = {}  # id -> result

    def flushed(self, result: int, _: object) -> None:
        self.answered(Response(self.gateway.primary.ended_at(self.epoch, result)))

    def answered(self, response: Response) -> None:
        if response.result:
            # What names none of them, as a broken connection, may concern each.
            for id_ in (response.id,) if response.id in self.ids else self.ids:
                self.failed[id_] = worse(self.failed.get(id_, 0), response.result)
        self.left -= 1
        if self.left:
            return
        if self.failed:
            self._part()
            return
        gateway = self.gateway
        primary = gateway.primary
        for oid, lane, sequence, _ in self.begun:
            primary.unsettled.end(sequence, True)
            primary.leave(oid, lane)
            gateway.ended(oid)
        self.ended(self.writes, 0, None)

    def _part(self) -> None:
        primary = self.gateway.primary
        for id_, write, (_, lane, sequence, _) in zip(self.ids, self.writes, self.begun, strict=True):
            oid, offset, data, copies, policy, _ = write
            result, done = self.failed.get(id_, 0), partial(self.ended, (write,))
            primary.unsettled.end(sequence, complete=not result)
            primary.leave(oid, lane)
            FirstAttempt(self.gateway, oid, offset, data, done, copies, policy, self.client, self.epoch).applied(result)
