"""Decodes runs of small reads, writes and creations straight from a receive buffer.

Building and dispatching a ``Request`` costs about as much as a small cached read itself. This fast path therefore
parses the frequent requests in place, and calls the same methods as ``ClientRequests`` and ``peer_requests``. It
decides no result itself. It stops at the first unusual or incomplete request, where the general decoder continues.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.primary import BATCH_MAX, PlainChange
from sheepdog.daemon.data.objects.replica import Incoming, Replica
from sheepdog.daemon.data.requests import loads
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.retries import as_of
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.storage.shards import INLINE_BYTES_MAX
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import TYPE_BITS, vid_of
from sheepdog.wire.extensions import FORWARD_CREATE, FORWARD_WRITE, ONLY_NEW
from sheepdog.wire.header import FLAG_WRITE, HEADER_BYTES, RESPONSE, head_of, request_fields
from sheepdog.wire.opcodes import PROTO_VER, SHEEP_PROTO_VER, Flag, Op
from sheepdog.wire.peer_messages import READ_PEER, WRITE_PEER, unpack_small_write

READ_OBJ = int(Op.READ_OBJ)
WRITE_OBJ = int(Op.WRITE_OBJ)
CREATE_PEER = int(Op.CREATE_AND_WRITE_PEER)
OPCODE_AT, FLAGS_AT, INDEX_AT = 1, 2, 34  # in a header
WIDE_BYTES_MIN = 16 << 10  # of writes that are often cut by the end of the usual receive buffer

_unpack = request_fields("head", "epoch", "id", "data_length", "oid", "copies", "copy_policy", "offset").unpack_from
_MEANT = head_of(0, 0xFF, FLAG_WRITE | Flag.TGT)  # of a client's header; its other flags do not change the path
_CACHED = head_of(0, 0, Flag.CACHE)
_CLIENT_READ = head_of(0, READ_OBJ)
_CLIENT_WRITE = head_of(0, WRITE_OBJ, FLAG_WRITE)
_PEER_READ = head_of(SHEEP_PROTO_VER, READ_PEER)
_PEER_WRITE = head_of(SHEEP_PROTO_VER, WRITE_PEER, FLAG_WRITE)
_FORWARDED_WRITE = head_of(SHEEP_PROTO_VER, FORWARD_WRITE, FLAG_WRITE)
_PEER_CREATE = head_of(SHEEP_PROTO_VER, CREATE_PEER, FLAG_WRITE)
_DIRECT_CREATE = _PEER_CREATE | head_of(0, 0, ONLY_NEW)
_FORWARDED_CREATE = head_of(SHEEP_PROTO_VER, FORWARD_CREATE, FLAG_WRITE)
_FORWARDED_COPY = _FORWARDED_CREATE | head_of(0, 0, Flag.COW)


class BatchDecoder:
    """Each method takes requests from the front of ``view[start:end]``, and returns where it stopped."""

    def __init__(self, dispatcher: Dispatcher, gateway: Gateway, replica: Replica | None, stats: Stats) -> None:
        self._state = gateway.state
        self._dispatcher = dispatcher
        self._gateway = gateway
        self._replica = replica
        self._stats = stats
        self._by_opcode = {
            READ_OBJ: self._reads,
            READ_PEER: self._reads,
            WRITE_OBJ: self._client_writes,
            WRITE_PEER: self._peer_writes,
            FORWARD_WRITE: self._peer_writes,
            CREATE_PEER: self._peer_creations,
            FORWARD_CREATE: self._peer_creations,
        }

    def decode(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        """See ``wire.codec.First``. A tracer needs ``Request`` objects, so nothing is taken while there is one."""
        # One check covers all requests: they were sent before it, so no newer write can have ended elsewhere.
        if self._dispatcher.tracer is None and self._state.serving:
            while end - start >= HEADER_BYTES and (take := self._by_opcode.get(view[start + OPCODE_AT])):
                before, start = start, take(connection, view, start, end)
                if start == before:
                    break
        return start

    def _reads(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        """Serves reads. What a classic store has in the page cache is read straight into the response."""
        gateway, opcode, epoch = self._gateway, view[start + OPCODE_AT], self._state.epoch
        of_client, shards, placer = opcode == READ_OBJ, gateway.shards, gateway.placer
        may_hold, timing = (self._dispatcher.may_hold, self._stats.loads) if of_client else (None, None)
        is_open = shards is not None and not (shards.gate or shards.withholds or shards.store.abilities.locate)
        read = shards.store.checked.try_read_into if shards is not None and is_open else None
        stats, plain = self._stats.gateway if of_client else self._stats.peer, placer.plain()
        responses: list[Buffer] = []
        first, total = start, 0
        while end - start >= HEADER_BYTES:
            head, asked_in, id_, length, oid, copies, policy, offset = _unpack(view, start)
            if length > INLINE_BYTES_MAX or oid & TYPE_BITS or (may_hold is not None and may_hold(oid)):
                break
            if of_client:
                if head & _MEANT != _CLIENT_READ or head & 0xFF > PROTO_VER:
                    break
                placement = plain[oid]
                is_here = placement is not None and placement.identical and gateway.reads_here(oid, placement)
                key = placement.replica if placement is not None and is_here else None
            elif head != _PEER_READ or asked_in != epoch:
                break
            elif policy:
                key = None if gateway.striped.undo.is_half_way(oid) else ShardKey(oid, view[start + INDEX_AT])
            else:
                placement = plain[oid] or placer.placement(oid)
                key = placement.replica if placement.identical else None
            if key is not None and read is not None:
                ended = None if timing is None else timing.timed(loads.READ, vid_of(oid), length, _nothing)
                response = bytearray(HEADER_BYTES + length)
                try:
                    count = read(key, memoryview(response)[HEADER_BYTES:], offset_bytes=offset)
                except SheepdogError:
                    count = None  # the read path meets the error again, and handles it
                if count == length:
                    RESPONSE.pack_into(response, 0, 0, opcode, 0, epoch, id_, length, 0, b"")
                    responses.append(response)
                    if ended is not None:
                        ended(0, None)
                    total += length
                    start += HEADER_BYTES
                    if start - first == BATCH_MAX * HEADER_BYTES:  # the client can work while the rest is read
                        connection.send(responses)
                        connection.flush()
                        responses = []
                    continue
            if not of_client and (shards is None or key is None or not policy):
                break  # a replica that is missing may have to be fetched
            stats.active += 1
            connection.began(length)
            total += length
            start += HEADER_BYTES
            if shards is not None and key is not None and not of_client:
                shards.read(key, offset, length, partial(self._shard_read, connection, epoch, id_, length))
                continue
            done: loads.Done = partial(self._ended, connection, READ_OBJ, id_, oid, length)
            if timing is not None:
                done = timing.timed(loads.READ, vid_of(oid), length, done)
            try:
                gateway.submit_read(oid, offset, length, done, copies=copies)
            except Exception as error:
                done(self._dispatcher.failed(READ_OBJ, error).result, None)
        if len(responses) == 1 and start == end:
            connection.send_now(responses[0])
        elif responses:
            connection.send(responses)
        if start > first and not of_client:
            connection.serve_sheep()
        stats.by_opcode[opcode] += (start - first) // HEADER_BYTES
        stats.tx_bytes += total
        return start

    def _shard_read(
        self, connection: ClientConnection, epoch: int, id_: int, length: int, result: int, data: Any
    ) -> None:  # Any: the bytes of a successful read
        self._stats.peer.active -= 1
        result = as_of(epoch, self._state.epoch, result)
        connection.ended(READ_PEER, id_, length, result, None if result else data)

    def _client_writes(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        submit, may_hold = self._gateway.submit_write, self._dispatcher.may_hold
        stats, timing = self._stats.gateway, self._stats.loads
        while (body := start + HEADER_BYTES) <= end:
            head, _, id_, length, oid, copies, policy, offset = _unpack(view, start)
            if head & _MEANT != _CLIENT_WRITE or head & 0xFF > PROTO_VER or oid & TYPE_BITS:
                break
            if body + length > end:
                if WIDE_BYTES_MIN <= length <= INLINE_BYTES_MAX:
                    connection.widen()
                break
            if may_hold is not None and may_hold(oid):
                break
            start = body + length
            stats.active += 1
            stats.by_opcode[WRITE_OBJ] += 1
            stats.rx_bytes += length
            connection.began(length)
            done: loads.Done = partial(self._ended, connection, WRITE_OBJ, id_, oid, length)
            if timing is not None:
                done = timing.timed(loads.WRITE, vid_of(oid), length, done)
            data, cacheable = view[body:start].tobytes(), bool(head & _CACHED)
            submit(oid, offset, data, done, copies=copies, policy=policy, client=connection, cacheable=cacheable)
        return start

    def _ended(
        self, connection: ClientConnection, opcode: int, id_: int, oid: int, length: int, result: int, data: Any
    ) -> None:  # Any: the bytes of a successful read
        self._stats.gateway.active -= 1
        if result:
            connection.log_failure(opcode, oid, result)
        connection.ended(opcode, id_, length, result, None if result else data)

    def _peer_writes(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        """Takes writes to plain replicated objects, from their primary or from a gateway to this primary."""
        opcode, epoch, plain = view[start + OPCODE_AT], self._state.epoch, self._gateway.placer.plain()
        wanted, first = _PEER_WRITE if opcode == WRITE_PEER else _FORWARDED_WRITE, start
        if cached := bool(view[start + FLAGS_AT] & Flag.CACHE):  # a batch is cached as a whole, or not at all
            wanted |= _CACHED
        respond = partial(self._respond, connection, opcode, epoch)
        replicated: list[Incoming] = []
        forwarded: list[PlainChange] = []
        while (body := start + HEADER_BYTES) <= end:
            head, asked_in, id_, length, oid, sequence, offset, low_water = unpack_small_write(view, start)
            if head != wanted or asked_in != epoch or (stop := body + length) > end:
                break
            placement = plain[oid]
            if placement is None or not placement.identical:
                break
            if opcode == WRITE_PEER:
                replicated.append((id_, placement.replica, offset, view[body:stop], sequence, low_water))
            elif placement.here:
                data, done = bytes(view[body:stop]), partial(respond, (id_,))
                forwarded.append(PlainChange(oid, offset, data, placement, done, cached=cached))
            else:
                break
            start = stop
        if start == first or self._replica is None:
            return first
        self._began(connection, opcode, len(replicated) + len(forwarded), start - first)
        if replicated:
            self._replica.write(connection, replicated, respond, borrowed=True, cached=cached)
        else:
            self._gateway.changes.apply(forwarded)
        return start

    def _peer_creations(self, connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
        """As ``_peer_writes``, for new objects of one size in a thin cluster."""
        if self._replica is None or not self._state.thin:
            return start
        opcode, epoch, plain = view[start + OPCODE_AT], self._state.epoch, self._gateway.placer.plain()
        respond, first, size = partial(self._respond, connection, opcode, epoch), start, 0
        only_new, is_quiet = _unpack(view, start)[0] == _DIRECT_CREATE, self._gateway.primary.is_quiet
        replicated: list[Incoming] = []
        forwarded: list[PlainChange] = []
        while (body := start + HEADER_BYTES) <= end:
            head, asked_in, id_, length, oid, reused, offset, low_water = unpack_small_write(view, start)
            if head >> 8 & 0xFF != opcode or asked_in != epoch or (stop := body + length) > end:
                break
            placement = plain[oid]
            if placement is None or not (placement.identical and placement.local):
                break
            size = size or placement.object_bytes
            if size != placement.object_bytes or offset + length > size:
                break
            if (head == _DIRECT_CREATE and is_quiet(oid)) if only_new else head == _PEER_CREATE:
                self._gateway.striped.undo.forget(oid)
                replicated.append((id_, placement.replica, offset, view[body:stop], reused, low_water))
            elif head in (_FORWARDED_CREATE, _FORWARDED_COPY) and placement.here:
                data, done = bytes(view[body:stop]), partial(respond, (id_,))
                source = reused if head == _FORWARDED_COPY else 0
                forwarded.append(PlainChange(oid, offset, data, placement, done, FORWARD_CREATE, source))
            else:
                break
            start = stop
        if start > first:
            self._began(connection, opcode, len(replicated) + len(forwarded), start - first)
        if replicated:
            self._replica.create(connection, replicated, size, respond, only_new=only_new)
        elif forwarded:
            self._gateway.changes.apply(forwarded)
        return start

    def _began(self, connection: ClientConnection, opcode: int, count: int, total_bytes: int) -> None:
        stats = self._stats.peer
        stats.active += count
        stats.by_opcode[opcode] += count
        stats.rx_bytes += total_bytes - count * HEADER_BYTES
        connection.serve_sheep()

    def _respond(
        self, connection: ClientConnection, opcode: int, epoch: int, ids: Sequence[int], result: int, _: object = None
    ) -> None:
        stats = self._stats.peer
        stats.active -= len(ids)
        connection.answer(opcode, ids, as_of(epoch, self._state.epoch, result), not stats.active)


def _nothing(_: object, __: object) -> None:
    """Does nothing, because the caller builds the response."""
