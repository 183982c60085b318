"""The short way of small reads between sheep: a gateway without a copy asks the primary.

As in ``peer_writes`` nothing is decided here. What is not in memory, not right, missing or of another epoch goes the
way of all requests, and so do strips.
"""

from __future__ import annotations

from struct import Struct

from sheepdog.contracts.store import Buffer
from sheepdog.daemon.objects.placement import Placer
from sheepdog.daemon.requests.connection import ClientConnection
from sheepdog.daemon.requests.dispatch import Dispatcher
from sheepdog.daemon.requests.stats import Stats
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.storage.shards import INLINE_BYTES_MAX, Shards
from sheepdog.errors import SheepdogError
from sheepdog.wire.header import HEADER_BYTES, RESPONSE
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Op

READ_PEER = int(Op.READ_PEER)

# As ``wire.header.REQUEST``, without what says nothing here: three fields in one, epoch, id, data_length, oid,
# copy_policy, offset.
_HEADER = Struct("<IIIIQ9xB6xI4x")
_READ = SHEEP_PROTO_VER | READ_PEER << 8


class PeerReads:
    """Of one sheep that stores objects."""

    def __init__(self, state: SheepState, dispatcher: Dispatcher, placer: Placer, shards: Shards, stats: Stats) -> None:
        self._state = state
        self._dispatcher = dispatcher
        self._placer = placer
        self._shards = shards
        self._stats = stats.peer

    def serve(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        """Of ``view[start:end]``, which came over the connection, the first requests are served.

        Returns where the others begin.
        """
        state, shards = self._state, self._shards
        if self._dispatcher.tracer is not None or not state.serving or shards.gate is not None:
            return start
        epoch = state.epoch
        placement_of = self._placer.placement
        read = shards.store.try_read_into
        answers: list[Buffer] = []
        total = 0
        while end - start >= HEADER_BYTES:
            head, requested, id_, length, oid, policy, offset = _HEADER.unpack_from(view, start)
            if head != _READ or requested != epoch or policy or length > INLINE_BYTES_MAX:
                break
            placement = placement_of(oid)
            if not placement.identical:
                break
            answer = bytearray(HEADER_BYTES + length)
            try:
                if read(placement.replica, memoryview(answer)[HEADER_BYTES:], offset_bytes=offset) != length:
                    break
            except SheepdogError:
                break  # who reads it again tells of it
            RESPONSE.pack_into(answer, 0, 0, READ_PEER, 0, epoch, id_, length, 0, b"")
            answers.append(answer)
            total += length
            start += HEADER_BYTES
        if answers:
            connection.serve_sheep()
            connection.send(answers)
            self._stats.by_opcode[READ_PEER] += len(answers)
            self._stats.tx_bytes += total
        return start
