"""The short way of small writes that clients ask for: to the gateway from the bytes that came.

As in ``peer_writes`` nothing is decided here. What is no data, has flags that mean something, has not come whole, or is
watched by somebody, stays where it is, and goes the way of all requests.
"""

from __future__ import annotations

from functools import partial
from struct import Struct

from sheepdog.daemon.objects.attempts import Done
from sheepdog.daemon.objects.gateway import Gateway
from sheepdog.daemon.requests import loads
from sheepdog.daemon.requests.connection import ClientConnection
from sheepdog.daemon.requests.dispatch import Dispatcher
from sheepdog.daemon.requests.stats import Stats
from sheepdog.daemon.state import OK, SheepState
from sheepdog.model.ids import TYPE_BITS, vid_of
from sheepdog.wire.header import FLAG_WRITE, HEADER_BYTES, RESPONSE
from sheepdog.wire.opcodes import PROTO_VER, Flag, Op

WRITE_OBJ = int(Op.WRITE_OBJ)

# As ``wire.header.REQUEST``, without what says nothing here: three fields in one, id, data_length, oid, copies,
# copy_policy, offset.
_HEADER = Struct("<I4xIIQ8xBB6xI4x")
_WRITE = WRITE_OBJ << 8 | FLAG_WRITE << 16
_TELLING = 0xFF00 | (FLAG_WRITE | Flag.TGT) << 16  # of the first field; other flags mean nothing to a write


class ClientWrites:
    """Of one sheep."""

    def __init__(self, state: SheepState, dispatcher: Dispatcher, gateway: Gateway, stats: Stats) -> None:
        self._state = state
        self._dispatcher = dispatcher
        self._gateway = gateway
        self._stats = stats

    def serve(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        """Of ``view[start:end]``, which came over the connection, the first requests are on their way.

        Returns where the others begin.
        """
        dispatcher = self._dispatcher
        if dispatcher.tracer is not None or dispatcher.holds or self._state.status is not OK:
            return start
        counts, timing = self._stats.gateway, self._stats.loads
        while end - start >= HEADER_BYTES:
            head, id_, length, oid, copies, policy, offset = _HEADER.unpack_from(view, start)
            body = start + HEADER_BYTES
            if head & _TELLING != _WRITE or head & 0xFF > PROTO_VER or oid & TYPE_BITS or body + length > end:
                break
            start = body + length
            counts.active += 1
            counts.by_opcode[WRITE_OBJ] += 1
            counts.rx_bytes += length
            connection.began(length)
            done: Done = partial(self._ended, connection, id_, length)
            if timing is not None:
                done = timing.timed(loads.WRITE, vid_of(oid), length, done)
            data = view[body:start].tobytes()
            try:
                self._gateway.submit_write(oid, offset, data, done, copies=copies, policy=policy, client=connection)
            except Exception as error:
                done(dispatcher.failed(WRITE_OBJ, error).result, None)
        return start

    def _ended(self, connection: ClientConnection, id_: int, length: int, result: int, _: object) -> None:
        self._stats.gateway.active -= 1
        connection.ended(length, [RESPONSE.pack(0, WRITE_OBJ, 0, self._state.epoch, id_, 0, result, b"")])
