"""The short way of small writes that clients ask for: to the gateway from the bytes that came.

As in ``peer_writes`` nothing is decided here. What is no data, has flags that mean something, has not come whole, or is
watched by somebody, stays where it is, and goes the way of all requests.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from struct import Struct

from sheepdog.daemon.objects.attempts import Done
from sheepdog.daemon.objects.convoys import WRITES_MAX, Write, start_convoy
from sheepdog.daemon.objects.gateway import Gateway
from sheepdog.daemon.requests import loads
from sheepdog.daemon.requests.connection import ClientConnection
from sheepdog.daemon.requests.dispatch import Dispatcher
from sheepdog.daemon.requests.stats import Stats
from sheepdog.daemon.state import OK, SheepState
from sheepdog.daemon.storage.shards import INLINE_BYTES_MAX
from sheepdog.model.ids import TYPE_BITS, vid_of
from sheepdog.toolkit.filestore.open_files import new_look
from sheepdog.wire.header import FLAG_WRITE, HEADER_BYTES, Buffer, pack_answer
from sheepdog.wire.opcodes import PROTO_VER, Flag, Op

WRITE_OBJ = int(Op.WRITE_OBJ)
WIDE_BYTES_MIN = 16 << 10  # of writes that are often cut by the end of the usual receive buffer
MISSES_MAX = 2  # convoys that are tried in vain for one receive: among many sheep few objects have the same holders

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
        writes: list[Write] = []
        first = start
        while (body := start + HEADER_BYTES) <= end:
            head, id_, length, oid, copies, policy, offset = _HEADER.unpack_from(view, start)
            if head & _TELLING != _WRITE or head & 0xFF > PROTO_VER or oid & TYPE_BITS:
                break
            if body + length > end:
                if WIDE_BYTES_MIN <= length <= INLINE_BYTES_MAX:
                    connection.widen()
                break
            start = body + length
            writes.append((oid, offset, view[body:start].tobytes(), copies, policy, id_))
        count, counts, timing = len(writes), self._stats.gateway, self._stats.loads
        length = start - first - count * HEADER_BYTES
        counts.active += count
        counts.by_opcode[WRITE_OBJ] += count
        counts.rx_bytes += length
        connection.began(length, count)
        look = new_look() if count > 1 and timing is None else None
        at = misses = 0
        while at < count:
            if look is not None and misses < MISSES_MAX:
                ended = partial(self._ended, connection)
                taken = start_convoy(self._gateway, writes[at : at + WRITES_MAX], connection, ended, look)
                if taken:
                    at += taken
                    continue
                misses += 1
            oid, offset, data, copies, policy, _ = write = writes[at]
            at += 1
            done: Done = partial(self._ended, connection, (write,))
            if timing is not None:
                done = timing.timed(loads.WRITE, vid_of(oid), len(data), done)
            try:
                self._gateway.submit_write(oid, offset, data, done, copies=copies, policy=policy, client=connection)
            except Exception as error:
                done(dispatcher.failed(WRITE_OBJ, error).result, None)
        return start

    def _ended(self, connection: ClientConnection, writes: Sequence[Write], result: int, _: object) -> None:
        answers: list[Buffer] = []
        epoch, length = self._state.epoch, 0
        for _, _, data, _, _, id_ in writes:
            length += len(data)
            answers.append(pack_answer(WRITE_OBJ, epoch, id_, 0, result))
        if result:
            connection.log_failure(WRITE_OBJ, writes[0][0], result)
        self._stats.gateway.active -= len(writes)
        connection.ended(length, [b"".join(answers)], len(writes))
