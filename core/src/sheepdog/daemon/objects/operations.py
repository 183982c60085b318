"""Object requests as they come in: from clients (gateway operations) and from other sheep (peer operations).

A peer operation is served only under the same epoch: an older one is refused, a newer one waits until this sheep gets
there. What is applied for another sheep is logged per connection until it is known to be complete (see ``unsettled``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.catalog.classic_map_writes import ClassicMaps
from sheepdog.daemon.catalog.header_writes import HeaderWrites
from sheepdog.daemon.catalog.inode_coherence import Coherence
from sheepdog.daemon.objects import striped_undo
from sheepdog.daemon.objects.changes import Changes
from sheepdog.daemon.objects.client_reads import READ_OBJ, ClientReads
from sheepdog.daemon.objects.client_writes import WRITE_OBJ, ClientWrites
from sheepdog.daemon.objects.copying import Copying
from sheepdog.daemon.objects.gateway import Gateway
from sheepdog.daemon.objects.held_writes import HeldWrites
from sheepdog.daemon.objects.missing import Recovery, part_of
from sheepdog.daemon.objects.peer_reads import READ_PEER, PeerReads
from sheepdog.daemon.objects.peer_writes import WRITE_PEER, PeerWrites
from sheepdog.daemon.objects.primary import Primary
from sheepdog.daemon.objects.references import is_map_write
from sheepdog.daemon.objects.striped import unpack_pieces
from sheepdog.daemon.objects.unsettled import Unsettled
from sheepdog.daemon.requests import auditing, loads
from sheepdog.daemon.requests.connection import ClientConnection
from sheepdog.daemon.requests.dispatch import Dispatcher
from sheepdog.daemon.requests.fencing import Fences
from sheepdog.daemon.requests.stats import Stats
from sheepdog.daemon.runtime.awaiting import result_of
from sheepdog.daemon.runtime.outbox import Outbox
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.storage.shards import Shards
from sheepdog.daemon.storage.strip_memory import Pieces
from sheepdog.model.ids import (
    INODE_BIT,
    NO_OIDS,
    REPLICATED_BITS,
    VID_MASK,
    VID_SHIFT,
    is_data,
    is_ledger,
    is_sparse,
    vid_of,
)
from sheepdog.model.inode import SHORT_INODE_BYTES
from sheepdog.wire.extensions import (
    ASKER_COMPARES,
    COPY_SHARD,
    DISCARD,
    DISCARDS,
    FENCE_MARK,
    FORWARD_CREATE,
    FORWARD_DECREF,
    FORWARD_READ,
    FORWARD_REMOVE,
    FORWARD_WRITE,
    LEND,
    LOW_WATER,
    OWN_OPCODES,
    RECALL,
    RECOVERY_POINT,
    SETTLE,
    STRIP_WRITE,
)
from sheepdog.wire.header import HEADER_BYTES, Request, Response
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.payloads import RefRequest
from sheepdog.wire.results import Result

_Serve: TypeAlias = Callable[[ClientConnection, Request], None]

new_tuple = tuple.__new__
OPCODE_AT = 1  # in a header
READ_BYTES_MAX = 64 * 1024 * 1024  # unless there are larger objects


class ObjectOperations:
    """Registers and serves the data path's opcodes."""

    def __init__(
        self,
        state: SheepState,
        dispatcher: Dispatcher,
        gateway: Gateway,
        primary: Primary,
        changes: Changes,
        shards: Shards | None,
        unsettled: Unsettled,
        stats: Stats,
        outbox: Outbox,
        fences: Fences,
        copying: Copying,
    ) -> None:
        self._state = state
        self._dispatcher = dispatcher
        self._fences = fences
        self._copying = copying
        self._gateway = gateway
        self._primary = primary
        self._changes = changes
        self._shards = shards
        self._unsettled = unsettled
        self._stats = stats
        self._outbox = outbox
        self.recovery: Recovery | None = None
        self._held: HeldWrites | None = None
        self.coherence: Coherence | None = None
        self.header_writes: HeaderWrites | None = None
        self.maps: ClassicMaps | None = None
        self._early: deque[tuple[ClientConnection, Request, _Serve]] = deque()
        state.observe(self._epoch_changed)
        path = dispatcher.path
        path(Op.READ_OBJ, self._read_obj)
        path(Op.WRITE_OBJ, self._write_obj)
        path(Op.CREATE_AND_WRITE_OBJ, self._create_obj)
        path(Op.REMOVE_OBJ, self._remove_obj)
        path(Op.DECREF_OBJ, self._decref_obj)
        for opcode, serve in (
            (Op.READ_PEER, self._read_peer),
            (Op.WRITE_PEER, self._write_peer),
            (STRIP_WRITE, self._write_strip_pieces),
            (Op.CREATE_AND_WRITE_PEER, self._create_peer),
            (Op.REMOVE_PEER, self._remove_peer),
            (Op.DECREF_PEER, self._forward_decref),
            (FORWARD_WRITE, self._forward_change),
            (FORWARD_CREATE, self._forward_change),
            (FORWARD_REMOVE, self._forward_change),
            (FORWARD_DECREF, self._forward_decref),
            (SETTLE, self._settle),
            (DISCARD, self._discard),
            (FORWARD_READ, self._forward_read),
            (COPY_SHARD, self._copy_shard),
            (LEND, self._lend),
            (RECALL, self._recall),
        ):
            path(opcode, self._at_epoch(serve))
        striped_undo.register(
            gateway.striped.undo, lambda opcode, serve: path(opcode, self._at_epoch(serve)), self._peer_answer
        )
        path(LOW_WATER, self._low_water, force=True)  # also from a sheep that serves already, to one that does not yet
        path(RECOVERY_POINT, self._recovery_point)
        path(FENCE_MARK, self._fence_mark, force=True)

    def recover_by(self, recovery: Recovery) -> None:
        """What is missing here is brought by ``recovery``."""
        self.recovery = recovery
        state, dispatcher, shards, stats = self._state, self._dispatcher, self._shards, self._stats
        ways = {
            READ_OBJ: ClientReads(state, dispatcher, self._gateway, shards, stats).serve,
            WRITE_OBJ: ClientWrites(state, dispatcher, self._gateway, stats).serve,
        }
        if shards is not None:
            self._held = held = HeldWrites(state, shards, recovery)
            placer = self._gateway.placer
            ways[READ_PEER] = PeerReads(state, dispatcher, placer, shards, stats).serve
            writes = PeerWrites(state, dispatcher, placer, self._primary, shards, held, self._unsettled, stats)
            ways[WRITE_PEER] = ways[FORWARD_WRITE] = writes.serve

        def serve(connection: ClientConnection, view: memoryview, start: int, end: int) -> int:
            while end - start >= HEADER_BYTES:
                way = ways.get(view[start + OPCODE_AT])
                stop = start if way is None else way(connection, view, start, end)
                if stop == start:
                    break
                start = stop
            return start

        dispatcher.short_cut = serve

    # ---- clients

    def _read_obj(self, connection: ClientConnection, request: Request) -> None:
        length = request.data_length
        if length > READ_BYTES_MAX and length > self._state.object_bytes_max():
            connection.reply(request, Result.INVALID_PARMS)
            return
        stats = self._stats
        stats.gateway.began(request)

        coherence = self.coherence
        if request.flags & Flag.TGT and coherence is not None and coherence.refuses(request):
            stats.gateway.active -= 1
            connection.reply(request, Result.INODE_INVALIDATED)
            return

        def done(result: int, data: Any) -> None:  # Any: the bytes on success
            stats.gateway.active -= 1
            if result:
                connection.reply(request, result)
            elif length == SHORT_INODE_BYTES and coherence is not None and coherence.is_refresh(request):
                coherence.refreshed(request.oid, lambda: connection.reply(request, 0, b"", data))
            else:
                connection.reply(request, 0, b"", data)

        answer = (
            done
            if stats.loads is None
            else stats.loads.timed(loads.READ, request.oid >> VID_SHIFT & VID_MASK, length, done)
        )
        self._gateway.submit_read(request.oid, request.offset, length, answer, copies=request.copies, to_send=True)

    def _write_obj(self, connection: ClientConnection, request: Request) -> None:
        self._stats.gateway.began(request)
        answer = self._answer(connection, request)
        oid = request.oid
        if (request.flags & Flag.TGT or request.data_length != len(request.body)) and self._refused(request, answer):
            return
        if oid & INODE_BIT and self.header_writes is not None and self.header_writes.concerns(oid, request.offset):
            self._write_header(self.header_writes, connection, request, answer)
        elif oid & INODE_BIT and is_map_write(oid, request.offset, len(request.body)):
            self._write_map(connection, request, answer)
        else:
            self._submit_write(connection, request, answer)

    def _write_header(
        self, headers: HeaderWrites, connection: ClientConnection, request: Request, answer: Callable[[int, Any], None]
    ) -> None:
        async def write(data: Buffer) -> int:
            request.body = data
            return await result_of(self._outbox, lambda done: self._submit_write(connection, request, done))

        def done(result: int) -> None:
            auditing.record(connection.channel, request, Response(result))
            with self._outbox:
                answer(result, None)

        headers.submit(
            request.oid, request.offset, request.body, write, lambda: connection.open, done, connection.number
        )

    def _write_map(self, connection: ClientConnection, request: Request, answer: Callable[[int, Any], None]) -> None:
        def submit(answer: Callable[[int, Any], None]) -> None:
            # The access check saw a working volume, but a snapshot can be taken while the write waits for its turn.
            if connection.restricted and self._state.vdis.readonly(vid_of(request.oid)):
                answer(Result.READONLY, None)
            else:
                self._submit_write(connection, request, answer)

        write: Callable[[Callable[[int, Any], None]], None] = submit
        if self.maps is not None:
            write = partial(self.maps.change, request.oid, request.offset, len(request.body), write)
        if self.coherence is not None:
            self.coherence.before_map_write(request.oid, partial(write, answer))
        else:
            write(answer)

    def _submit_write(self, connection: ClientConnection, request: Request, answer: Callable[[int, Any], None]) -> None:
        self._gateway.submit_write(
            request.oid, request.offset, request.body, answer, copies=request.copies, policy=request.copy_policy,
            client=connection,
        )  # fmt: skip

    def _refused(self, request: Request, answer: Callable[[int, Any], None]) -> bool:
        if request.data_length != len(request.body):
            answer(Result.INVALID_PARMS, None)  # without the WRITE flag there is nothing to write
            return True
        if request.flags & Flag.TGT and self.coherence is not None and self.coherence.refuses(request):
            answer(Result.INODE_INVALIDATED, None)
            return True
        return False

    def _create_obj(self, connection: ClientConnection, request: Request) -> None:
        self._stats.gateway.began(request)
        answer = self._answer(connection, request)
        if self._refused(request, answer):
            return
        if request.oid in NO_OIDS:
            answer(Result.INVALID_PARMS, None)  # no start of a sheep would find a file of that name again
            return
        cow_oid = request.cow_oid if request.flags & Flag.COW else 0
        create = partial(self._submit_create, connection, request)
        if self.maps is not None and is_data(request.oid):
            self.maps.create(request.oid, cow_oid, create, partial(self._submit_write, connection, request), answer)
        else:
            create(cow_oid, answer)

    def _submit_create(
        self, connection: ClientConnection, request: Request, cow_oid: int, answer: Callable[[int, Any], None]
    ) -> None:
        self._gateway.submit_create(
            request.oid, request.offset, request.body, answer,
            cow_oid=cow_oid, copies=request.copies, policy=request.copy_policy, client=connection,
        )  # fmt: skip

    def _remove_obj(self, connection: ClientConnection, request: Request) -> None:
        self._stats.gateway.began(request)
        answer = self._answer(connection, request, loads.DISCARD)
        self._gateway.submit_remove(request.oid, lambda result: answer(result, None), client=connection)

    def _decref_obj(self, connection: ClientConnection, request: Request) -> None:
        self._stats.gateway.began(request)
        answer = self._answer(connection, request)
        ref = RefRequest.unpack(request.variant or b"")
        if not is_ledger(ref.oid):
            answer(Result.INVALID_PARMS, None)
            return
        self._gateway.submit_decref(ref.oid, ref.generation, ref.count, lambda result: answer(result, None))

    def _answer(
        self, connection: ClientConnection, request: Request, kind: int = loads.WRITE
    ) -> Callable[[int, Any], None]:
        stats = self._stats

        def done(result: int, _: Any) -> None:  # Any: changes carry no data
            stats.gateway.active -= 1
            connection.reply(request, result)

        if stats.loads is None:
            return done
        return stats.loads.timed(kind, request.oid >> VID_SHIFT & VID_MASK, len(request.body), done)

    # ---- the epoch gate

    def _at_epoch(self, serve: _Serve) -> _Serve:
        state = self._state
        stats = self._stats.peer

        def gate(connection: ClientConnection, request: Request) -> None:
            epoch = request.epoch
            connection.serve_sheep()
            if request.oid in NO_OIDS and request.opcode < OWN_OPCODES:
                connection.reply(request, Result.NO_OBJ)  # in whatever epoch
                return
            if epoch == state.epoch:
                if state.alive():
                    stats.began(request)
                    serve(connection, request)
                else:
                    connection.reply(request, Result.WAIT_FOR_JOIN)
            elif (epoch - state.epoch) & 0xFFFFFFFF < 0x80000000:
                self._early.append((connection, request, gate))
            else:
                connection.reply(request, Result.OLD_NODE_VER)

        return gate

    def _fence_mark(self, connection: ClientConnection, request: Request) -> None:
        """What was sent before a mark may wait for its epoch; then the mark waits behind it."""
        if request.epoch != self._state.epoch and (request.epoch - self._state.epoch) & 0xFFFFFFFF < 0x80000000:
            self._early.append((connection, request, self._fence_mark))
        else:
            self._fences.marked(connection, request)

    def _epoch_changed(self) -> None:
        if self._early:
            self._outbox.defer(self._serve_early)

    def _serve_early(self) -> None:
        early, self._early = self._early, deque()
        for connection, request, gate in early:
            if connection.open:
                gate(connection, request)
            else:
                # Whoever sent it knows that it may be lost, and may have sent newer ones over another connection.
                connection.reply(request, Result.NETWORK_ERROR)

    # ---- other sheep

    def _peer_answer(
        self, connection: ClientConnection, request: Request, *, read: bool = False
    ) -> Callable[[int, Any], None]:
        stats = self._stats
        state = self._state
        epoch = state.epoch

        def done(result: int, data: Any) -> None:  # Any: the bytes of a read
            stats.peer.active -= 1
            if state.epoch != epoch and (not result or result == Result.NO_OBJ):
                result = Result.OLD_NODE_VER
            if result or not read:
                connection.reply(request, result)
            else:
                connection.reply(request, 0, b"", data)

        return done

    def _version_answer(self, connection: ClientConnection, request: Request) -> Callable[[int, Any, bytes], None]:
        stats = self._stats
        state = self._state
        epoch = state.epoch

        def done(result: int, data: Any, variant: bytes) -> None:  # Any: the bytes on success
            stats.peer.active -= 1
            if state.epoch != epoch:
                connection.reply(request, Result.OLD_NODE_VER)
            else:
                connection.reply(request, result, variant, b"" if result else data)

        return done

    def _recovery_point(self, connection: ClientConnection, request: Request) -> None:
        assert self.recovery is not None
        connection.reply(request, *self.recovery.point(request))

    def _local(self, connection: ClientConnection, request: Request) -> Shards | None:
        if self._shards is None:
            self._stats.peer.active -= 1
            connection.reply(request, Result.NO_OBJ)
        return self._shards

    def _key(self, request: Request) -> ShardKey:
        oid = request.oid
        if not request.copy_policy:
            # dog does not say the policy; what is known of the volume tells whether the object is stored in strips.
            known = self._state.vdis.schemes.get(oid >> VID_SHIFT & VID_MASK)
            if known is None or not known[1] or oid & REPLICATED_BITS:
                return new_tuple(ShardKey, (oid, REPLICA))  # a third of what the generated constructor takes
        return ShardKey(oid, request.ec_index)

    def _read_peer(self, connection: ClientConnection, request: Request) -> None:
        shards = self._local(connection, request)
        if shards is None:
            return
        key = self._key(request)
        length = request.data_length
        if length > READ_BYTES_MAX and length > self._state.object_bytes_max():
            self._peer_answer(connection, request)(Result.INVALID_PARMS, None)
            return
        answer = self._peer_answer(connection, request, read=True)
        recovery = self.recovery
        if request.flags & Flag.RECOVERY:
            assert recovery is not None, "a sheep with a store has recovery"
            if not connection.sends_files:
                request.flags &= ~ASKER_COMPARES
            recovery.serve(key, request, self._version_answer(connection, request))
            return

        def done(result: int, data: Any) -> None:  # Any: the bytes on success
            # A missing strip is not waited for: it is computed from others here, and mended by the object's primary.
            if result == Result.NO_OBJ and key.index == REPLICA and recovery is not None and recovery.may_find(key.oid):
                recovery.fetch(key.oid, key.index, fetched)
            else:
                answer(result, data)

        def fetched(result: int) -> None:
            if result == Result.NO_SPACE and recovery is not None:
                recovery.look(key.oid, seen)
            elif result:
                answer(result, None)
            else:
                shards.read(key, request.offset, length, answer)

        def seen(result: int, content: Buffer | None) -> None:
            answer(result, None if content is None else part_of(content, request.offset, length))

        shards.read(key, request.offset, length, done, to_send=True)

    def _write_peer(self, connection: ClientConnection, request: Request) -> None:
        shards = self._shards
        if shards is None:
            self._local(connection, request)
            return
        self._unsettled.applied(connection.applied, request.cow_oid, request.oid, request.tail)
        key = self._key(request)
        if key[1] != REPLICA:
            self._write_strip(key, connection, request, ((request.offset, request.body),))
            return
        held = self._held
        assert held is not None, "a sheep with a store has recovery"
        result = shards.try_write(key, request.offset, request.body) if held.nothing else None
        if result == 0 and not shards.durable:
            self._stats.peer.active -= 1
            connection.reply(request, 0)
            return
        answer = self._peer_answer(connection, request)
        if result is None:
            held.write(key, connection, request, answer)
        elif result == 0:
            shards.commit(key, answer)
        else:
            held.failed(key, connection, request, answer, result)

    def _discard(self, connection: ClientConnection, request: Request) -> None:
        if request.flags & Flag.COW:
            self._forward_change(connection, request)
            return
        shards = self._local(connection, request)
        if shards is None:
            return
        self._unsettled.applied(connection.applied, request.cow_oid, request.oid, request.tail)
        key, length = ShardKey(request.oid, REPLICA), request.data_length
        answer = self._peer_answer(connection, request)
        held = self._held
        assert held is not None, "a sheep with a store has recovery"
        if request.offset + length > self._state.object_bytes_max():
            answer(Result.INVALID_PARMS, None)
            return

        def done(result: int, data: Any) -> None:  # Any: changes carry no data
            if result == Result.NO_OBJ:
                request.body = bytes(length)  # for a copy that is still to come
                held.failed(key, connection, request, answer, result)
            else:
                answer(result, data)

        if held.nothing:
            shards.discard(key, request.offset, length, done)
        else:
            request.body = bytes(length)
            held.write(key, connection, request, answer)

    def _write_strip_pieces(self, connection: ClientConnection, request: Request) -> None:
        if self._local(connection, request) is None:
            return
        self._unsettled.applied(connection.applied, request.cow_oid, request.oid, request.tail)
        self._write_strip(self._key(request), connection, request, unpack_pieces(request.body))

    def _write_strip(
        self, key: ShardKey, connection: ClientConnection, request: Request, pieces: Pieces | None
    ) -> None:
        answer = self._peer_answer(connection, request)
        if pieces is None or key.index == REPLICA:
            answer(Result.INVALID_PARMS, None)
            return
        holders = self._gateway.placer.placement(request.oid, request.copies, request.copy_policy).holders
        self._gateway.striped.undo.write(
            key, pieces, request.cow_oid, request.tgt_epoch, request.tail, holders, answer,
            discards=bool(request.flags & DISCARDS),
        )  # fmt: skip

    def _forward_read(self, connection: ClientConnection, request: Request) -> None:
        placement = self._gateway.placer.placement(request.oid, request.copies, request.copy_policy)
        answer = self._peer_answer(connection, request, read=True)
        if not placement.here:
            answer(Result.NETWORK_ERROR, None)
        elif request.data_length > max(READ_BYTES_MAX, self._state.object_bytes_max()):
            answer(Result.INVALID_PARMS, None)
        else:
            self._gateway.striped.read_computed(request.oid, request.offset, request.data_length, placement, answer)

    def _create_peer(self, connection: ClientConnection, request: Request) -> None:
        shards = self._local(connection, request)
        if shards is None:
            return
        self._unsettled.applied(connection.applied, request.cow_oid, request.oid, request.tail)
        placement = self._gateway.placer.placement(request.oid, request.copies, request.copy_policy)
        size = placement.shard_bytes if request.copy_policy else placement.object_bytes
        size = max(size, request.offset + len(request.body))
        self._gateway.striped.undo.forget(request.oid)
        shards.create(
            self._key(request), request.offset, request.body, size, is_sparse(request.oid),
            self._peer_answer(connection, request),
        )  # fmt: skip

    def _copy_shard(self, connection: ClientConnection, request: Request) -> None:
        if self._local(connection, request) is not None:
            self._copying.serve(connection, request, self._peer_answer(connection, request))

    def _remove_peer(self, connection: ClientConnection, request: Request) -> None:
        shards = self._local(connection, request)
        if shards is None:
            return
        self._unsettled.settled(request.oid)
        self._gateway.striped.undo.forget(request.oid)
        shards.remove(self._key(request), self._peer_answer(connection, request))

    def _forward_change(self, connection: ClientConnection, request: Request) -> None:
        placement = self._gateway.placer.placement(request.oid, request.copies, request.copy_policy)
        answer = self._peer_answer(connection, request)
        if not placement.here:
            # The two sheep disagree on the volume's copies for a moment: the gateway tries again.
            answer(Result.NETWORK_ERROR, None)
            return
        if request.opcode != FORWARD_REMOVE and not self._gateway.placer.writable(request.oid):
            answer(Result.READONLY, None)
            return
        self._changes.apply(
            request.opcode, request.oid, request.offset, request.body,
            request.cow_oid if request.flags & Flag.COW else 0, placement, lambda result: answer(result, None),
        )  # fmt: skip

    def _forward_decref(self, connection: ClientConnection, request: Request) -> None:
        ref = RefRequest.unpack(request.variant or b"")
        placement = self._gateway.placer.placement(ref.oid)

        def answer(result: int, _: object) -> None:
            # Not refused for a new epoch once it is done: a reference must not be dropped twice.
            self._stats.peer.active -= 1
            connection.reply(request, result)

        if not is_ledger(ref.oid):
            answer(Result.INVALID_PARMS, None)
            return
        if not placement.here:
            answer(Result.NETWORK_ERROR, None)
            return
        self._changes.references.decref(
            ref.oid, ref.generation, ref.count, placement, lambda result: answer(result, None)
        )

    def _settle(self, connection: ClientConnection, request: Request) -> None:
        answer = self._peer_answer(connection, request)
        if request.offset:
            self._unsettled.oids[request.oid] = None  # its shards may differ, says a holder; else one is missing
        self._primary.settle(request.oid, lambda result: answer(result, None))

    def _lend(self, connection: ClientConnection, request: Request) -> None:
        answer = self._peer_answer(connection, request)
        borrower = self._fences.sender(connection)
        if borrower is None:
            answer(Result.INVALID_PARMS, None)
        else:
            self._gateway.loans.lend(request.oid, borrower, request.cow_oid, lambda result: answer(result, None))

    def _recall(self, connection: ClientConnection, request: Request) -> None:
        answer = self._peer_answer(connection, request)
        self._gateway.loans.give_back(request.oid, request.cow_oid, lambda result: answer(result, None))

    def _low_water(self, connection: ClientConnection, request: Request) -> None:
        self._unsettled.applied(connection.applied, 0, 0, request.tail)
        connection.reply(request, 0)
