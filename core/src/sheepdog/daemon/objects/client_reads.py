"""The short way of small reads that clients ask for.

Most of what a guest reads lies in this sheep's own page cache, or in that of the object's primary. Such a request is
answered from the bytes that came, or passed on, before it is an object of its own. As in ``peer_writes`` nothing is
decided here: where anything is unusual (bytes that are not in memory or not right, strips, somebody who watches
requests), what came stays where it is, and goes the way of all requests.
"""

from __future__ import annotations

from struct import Struct
from typing import Any

from sheepdog.daemon.objects.gateway import Gateway
from sheepdog.daemon.requests import loads
from sheepdog.daemon.requests.connection import HEAD_START, ClientConnection
from sheepdog.daemon.requests.dispatch import Dispatcher
from sheepdog.daemon.requests.stats import Stats
from sheepdog.daemon.state import OK, SheepState
from sheepdog.daemon.storage.shards import INLINE_BYTES_MAX, Shards
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import VID_MASK, VID_SHIFT
from sheepdog.wire.header import FLAG_WRITE, HEADER_BYTES, RESPONSE, Buffer
from sheepdog.wire.opcodes import PROTO_VER, Flag, Op

READ_OBJ = int(Op.READ_OBJ)

# As ``wire.header.REQUEST``, without what says nothing here: three fields in one, id, data_length, oid, offset.
_HEADER = Struct("<I4xIIQ16xI4x")
_READ = READ_OBJ << 8
_TELLING = 0xFF00 | (FLAG_WRITE | Flag.TGT) << 16  # of the first field; other flags mean nothing to a read


class ClientReads:
    """Of one sheep that stores objects."""

    def __init__(
        self, state: SheepState, dispatcher: Dispatcher, gateway: Gateway, shards: Shards | None, stats: Stats
    ) -> None:
        self._state = state
        self._dispatcher = dispatcher
        self._gateway = gateway
        self._shards = shards
        self._stats = stats

    def serve(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        """Of ``view[start:end]``, which came over the connection, the first requests are served.

        Returns where the others begin.
        """
        state, dispatcher, shards, stats = self._state, self._dispatcher, self._shards, self._stats
        if (
            dispatcher.tracer is not None or dispatcher.holds or state.status is not OK
            or (shards is not None and shards.gate is not None)
            or not state.alive()  # once for all: they were asked before, so no newer write can have ended elsewhere
        ):  # fmt: skip
            return start
        epoch = state.epoch
        timed = None if stats.loads is None else stats.loads.timed
        ended = None
        plain = self._gateway.placer.plain()
        reads_here = self._gateway.reads_here
        read = _nothing_here if shards is None else shards.store.try_read_into
        answers: list[Buffer] = []
        total = passed = 0
        first, head_start = start, start + HEAD_START * HEADER_BYTES
        while end - start >= HEADER_BYTES:
            head, id_, length, oid, offset = _HEADER.unpack_from(view, start)
            if head & _TELLING != _READ or head & 0xFF > PROTO_VER or length > INLINE_BYTES_MAX:
                break
            placement = plain[oid]
            if placement is None or not placement.identical:
                break
            if not reads_here(oid, placement):
                if placement.local or timed is not None:
                    break
                connection.began(length)
                done = _Passed(self, connection, id_, oid, length).done
                self._gateway.read_far(oid, offset, length, done, 0, placement)
                passed += 1
                total += length
                start += HEADER_BYTES
                continue
            if timed is not None:
                ended = timed(loads.READ, oid >> VID_SHIFT & VID_MASK, length, _nothing)
            answer = bytearray(HEADER_BYTES + length)
            try:
                if read(placement.replica, memoryview(answer)[HEADER_BYTES:], offset_bytes=offset) != length:
                    break
            except SheepdogError:
                break  # who reads it again tells of it
            if ended is not None:
                ended(0, None)
            RESPONSE.pack_into(answer, 0, 0, READ_OBJ, 0, epoch, id_, length, 0, b"")
            answers.append(answer)
            total += length
            start += HEADER_BYTES
            if start == head_start:
                connection.send(answers)
                connection.flush()
                answers = []
        if len(answers) == 1 and start == end:
            connection.send_now(answers[0])
        elif answers:
            connection.send(answers)
        stats.gateway.by_opcode[READ_OBJ] += (start - first) // HEADER_BYTES
        stats.gateway.active += passed
        stats.gateway.tx_bytes += total
        return start

    def told(self, read: _Passed, result: int, body: Buffer) -> None:
        """The answer to a read that was passed on."""
        self._stats.gateway.active -= 1
        if result:
            read.connection.log_failure(READ_OBJ, read.oid, result)
        header = RESPONSE.pack(0, READ_OBJ, 0, self._state.epoch, read.id, len(body), result, b"")
        read.connection.ended(read.length, [header, body] if body else [header])


class _Passed:
    """A read that others answer."""

    __slots__ = ("connection", "id", "length", "oid", "reads")

    def __init__(self, reads: ClientReads, connection: ClientConnection, id_: int, oid: int, length: int) -> None:
        self.reads = reads
        self.connection = connection
        self.id = id_
        self.oid = oid
        self.length = length

    def done(self, result: int, data: Any) -> None:  # Any: the bytes on success
        self.reads.told(self, result, b"" if result else data)


def _nothing_here(*_: object, offset_bytes: int) -> None:
    """A gateway has no store."""


def _nothing(_: object, __: object) -> None:
    """Nobody waits to hear that the read was counted."""
