"""The short way of small writes between sheep.

Of all that sheep say to each other most is this: the primary of an object brings a write of a few KiB to a holder, or a
gateway brings it to the primary. Such a request is served from the bytes that came, before it is an object of its own.

Nothing is decided here. Where anything is unusual (another epoch, an object that is missing, somebody who watches
requests), what came stays where it is, and goes the way of all requests, which alone knows what to do then. Nothing is
remembered either but which objects are plain (``Placer.plain``): whatever else could stand in the way is looked at each
time, so nobody has to tell of it. Where answers mean durable data, those of one receive wait for their flush together.
"""

from __future__ import annotations

from struct import Struct

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.objects.held_writes import HeldWrites
from sheepdog.daemon.objects.placement import Placer
from sheepdog.daemon.objects.primary import Primary
from sheepdog.daemon.objects.unsettled import Unsettled
from sheepdog.daemon.requests.connection import ClientConnection
from sheepdog.daemon.requests.dispatch import Dispatcher
from sheepdog.daemon.requests.stats import Stats
from sheepdog.daemon.state import OK, SheepState
from sheepdog.daemon.storage.shards import Shards
from sheepdog.toolkit.filestore.open_files import new_look
from sheepdog.wire.extensions import FORWARD_WRITE
from sheepdog.wire.header import FLAG_WRITE, HEADER_BYTES
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Op
from sheepdog.wire.results import Result

WRITE_PEER = int(Op.WRITE_PEER)
OLD_NODE_VER = int(Result.OLD_NODE_VER)

# As ``wire.header.REQUEST``, without what says nothing here: three fields in one, epoch, id, data_length, oid, cow_oid,
# offset, tail.
_HEADER = Struct("<IIIIQQ8xII")
_WRITE_PEER = SHEEP_PROTO_VER | WRITE_PEER << 8 | FLAG_WRITE << 16
_FORWARD_WRITE = SHEEP_PROTO_VER | FORWARD_WRITE << 8 | FLAG_WRITE << 16


class PeerWrites:
    """Of one sheep that stores objects."""

    def __init__(
        self,
        state: SheepState,
        dispatcher: Dispatcher,
        placer: Placer,
        primary: Primary,
        shards: Shards,
        held: HeldWrites,
        unsettled: Unsettled,
        stats: Stats,
    ) -> None:
        self._state = state
        self._dispatcher = dispatcher
        self._placer = placer
        self._primary = primary
        self._shards = shards
        self._held = held
        self._unsettled = unsettled
        self._stats = stats.peer

    def serve(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        """Of ``view[start:end]``, which came over the connection, the first requests are served.

        Returns where the others begin.
        """
        state = self._state
        shards = self._shards
        if self._dispatcher.tracer is not None or state.status is not OK or not state.alive() or not self._held.nothing:
            return start
        epoch = state.epoch
        stats = self._stats
        plain = self._placer.plain()
        first = start
        unflushed: list[ShardKey] = []
        made: list[int] = []
        look = None
        while end - start >= HEADER_BYTES:
            head, requested, id_, length, oid, sequence, offset, low_water = _HEADER.unpack_from(view, start)
            if (head != _WRITE_PEER and head != _FORWARD_WRITE) or requested != epoch:
                break
            body = start + HEADER_BYTES
            stop = body + length
            placement = plain[oid]
            if placement is None or not placement.identical or stop > end:
                break
            if head == _WRITE_PEER:
                if look is None and stop < end:
                    look = new_look()
                self._unsettled.applied(connection.applied, sequence, oid, low_water)
                if shards.try_write(placement.replica, offset, view[body:stop], look) != 0:
                    break
                if shards.durable:
                    unflushed.append(placement.replica)
                made.append(id_)
            elif placement.here and offset + length <= placement.object_bytes:
                stats.by_opcode[FORWARD_WRITE] += 1
                stats.active += 1
                done = _Forwarded(self, connection, epoch, id_).done
                self._primary.write(oid, offset, bytes(view[body:stop]), placement, done)
            else:
                break
            stats.rx_bytes += length
            start = stop
        if start > first:
            connection.serve_sheep()
            stats.by_opcode[WRITE_PEER] += len(made)
        if unflushed:
            stats.active += len(made)
            shards.commit_all(unflushed, _Applied(self, connection, epoch, made).flushed)
        elif made:
            connection.answer(WRITE_PEER, made, 0, start == end)
        return start

    def applied(self, connection: ClientConnection, epoch: int, ids: list[int], result: int) -> None:
        """Writes that a primary brought are on stable storage, or that failed."""
        self._stats.active -= len(ids)
        connection.answer(WRITE_PEER, ids, self._at_epoch(epoch, result))

    def forwarded(self, connection: ClientConnection, epoch: int, id_: int, result: int) -> None:
        """A write that a gateway brought is over."""
        self._stats.active -= 1
        connection.answer(FORWARD_WRITE, (id_,), self._at_epoch(epoch, result))

    def _at_epoch(self, epoch: int, result: int) -> int:
        """A change that began under an older epoch may have missed a new holder."""
        return OLD_NODE_VER if not result and self._state.epoch != epoch else result


class _Applied:
    __slots__ = ("connection", "epoch", "ids", "writes")

    def __init__(self, writes: PeerWrites, connection: ClientConnection, epoch: int, ids: list[int]) -> None:
        self.writes = writes
        self.connection = connection
        self.epoch = epoch
        self.ids = ids

    def flushed(self, result: int, _: object) -> None:
        self.writes.applied(self.connection, self.epoch, self.ids, result)


class _Forwarded:
    __slots__ = ("connection", "epoch", "id", "writes")

    def __init__(self, writes: PeerWrites, connection: ClientConnection, epoch: int, id_: int) -> None:
        self.writes = writes
        self.connection = connection
        self.epoch = epoch
        self.id = id_

    def done(self, result: int) -> None:
        self.writes.forwarded(self.connection, self.epoch, self.id, result)
