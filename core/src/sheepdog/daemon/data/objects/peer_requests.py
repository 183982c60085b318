"""The object requests that other sheep send: to this sheep as a primary, and as a node with a replica or shard.

Such a request is served only in its own epoch. An older one is refused, and a newer one waits until this sheep gets
there. Each connection logs the changes that it applied until they are known to be complete (see ``divergent``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.objects.copying import Copying
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.missing import part_of
from sheepdog.daemon.data.objects.primary import PlainChange
from sheepdog.daemon.data.objects.reads import is_too_long
from sheepdog.daemon.data.objects.replica import Replica
from sheepdog.daemon.data.objects.striped import unpack_pieces
from sheepdog.daemon.data.objects.volume_leases import is_volume
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.retries import as_of
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.shards import Done, Shards
from sheepdog.model.ids import NO_OIDS, REPLICATED_BITS, is_ledger, vid_of
from sheepdog.wire import extensions as own
from sheepdog.wire import peer_messages as messages
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.payloads import RefRequest
from sheepdog.wire.results import Result

_Serve: TypeAlias = Callable[[ClientConnection, Request], None]
_Handler: TypeAlias = Callable[[ClientConnection, Request, Done], None]
_READS = frozenset({Op.READ_PEER, own.FORWARD_READ, own.STRIP_STATE, own.LEND})  # their responses have a body


class PeerRequests:
    """Registers and serves these opcodes. A handler gets a callback that responds with a result and data."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        gateway: Gateway,
        replica: Replica | None,
        copying: Copying,
        stats: Stats,
        batcher: Batcher,
    ) -> None:
        """:param replica: ``None`` for a sheep without a store."""
        self._state = gateway.state
        self._gateway = gateway
        self._placer = gateway.placer
        self._fences = gateway.fences
        self._recovery = gateway.recovery
        self._divergent = gateway.primary.divergent
        self._undo = gateway.striped.undo
        self._replica = replica
        self._copying = copying
        self._stats = stats.peer
        self._batcher = batcher
        self._early: deque[tuple[ClientConnection, Request, _Serve]] = deque()
        self._state.observe(self._epoch_changed)
        with_store: dict[int, _Handler] = {
            Op.READ_PEER: self._read,
            Op.WRITE_PEER: self._write,
            own.STRIP_WRITE: self._write_shard,
            Op.CREATE_AND_WRITE_PEER: self._create,
            Op.REMOVE_PEER: self._remove,
            own.COPY_SHARD: self._copy,
        }
        handlers: dict[int, _Handler] = {
            **(with_store if replica is not None else dict.fromkeys(with_store, _has_no_store)),
            own.DISCARD: self._discard,
            own.FORWARD_WRITE: self._forwarded_change,
            own.FORWARD_CREATE: self._forwarded_change,
            own.FORWARD_REMOVE: self._forwarded_change,
            own.FORWARD_READ: self._forwarded_read,
            own.FORWARD_DECREF: self._forwarded_decref,
            Op.DECREF_PEER: self._forwarded_decref,
            own.CACHE_FLUSH: self._flush_cache,
            own.SETTLE: self._resync,
            own.LEND: self._grant_lease,
            own.RECALL: self._return_lease,
            own.STRIP_HELLO: self._undo_hello,
            own.STRIP_STATE: self._undo_query,
            own.STRIP_DECIDE: self._undo_decision,
        }
        for opcode, handler in handlers.items():
            dispatcher.path(opcode, self._at_epoch(handler))
        dispatcher.path(own.LOW_WATER, self._low_water, force=True)  # also to a sheep that does not serve yet
        dispatcher.path(own.RECOVERY_POINT, self._recovery_point)
        dispatcher.path(own.FENCE_MARK, self._fence_mark, force=True)

    @property
    def _shards(self) -> Shards:
        return self._gateway.primary.shards

    # ---- the epoch gate

    def _at_epoch(self, handler: _Handler) -> _Serve:
        state = self._state
        stats = self._stats

        def gate(connection: ClientConnection, request: Request) -> None:
            epoch = request.epoch
            connection.serve_sheep()

            def respond(result: int, data: Any) -> None:  # Any: the bytes of a read
                result = as_of(epoch, state.epoch, result)
                has_body = not result and request.opcode in _READS
                self._reply(connection, request, result, body=data if has_body else b"")

            if request.oid in NO_OIDS and request.opcode < own.OWN_OPCODES and not messages.BatchRemoval.of(request):
                connection.reply(request, Result.NO_OBJ)  # in whatever epoch
            elif self._is_early(request):
                self._early.append((connection, request, gate))
            elif epoch != state.epoch:
                connection.reply(request, Result.OLD_NODE_VER)
            elif not state.alive():
                connection.reply(request, Result.WAIT_FOR_JOIN)
            else:
                stats.began(request)
                handler(connection, request, respond)

        return gate

    def _reply(
        self, connection: ClientConnection, request: Request, result: int, variant: bytes = b"", body: Any = b""
    ) -> None:  # Any: bytes, or a range of a file
        self._stats.active -= 1
        connection.reply(request, result, variant, body)

    def _is_early(self, request: Request) -> bool:
        return 0 < (request.epoch - self._state.epoch) & 0xFFFFFFFF < 0x80000000

    def _fence_mark(self, connection: ClientConnection, request: Request) -> None:
        """Serves a fence mark. Earlier requests may be waiting for their epoch, and the mark then waits behind them."""
        if self._is_early(request):
            self._early.append((connection, request, self._fence_mark))
        else:
            self._fences.marked(connection, request)

    def _epoch_changed(self) -> None:
        if self._early:
            self._batcher.defer(self._serve_early)

    def _serve_early(self) -> None:
        early, self._early = self._early, deque()
        for connection, request, gate in early:
            if connection.open:
                gate(connection, request)
            else:
                # The sender knows that it may be lost, and may have sent newer ones over another connection.
                connection.reply(request, Result.NETWORK_ERROR)

    def _low_water(self, connection: ClientConnection, request: Request) -> None:
        self._divergent.applied(connection.applied, 0, 0, messages.LowWater.of(request).low_water)
        connection.reply(request, 0)

    def _recovery_point(self, connection: ClientConnection, request: Request) -> None:
        connection.reply(request, *self._recovery.point(request))

    # ---- as a node with a replica or shard

    def _key(self, request: Request) -> ShardKey:
        oid = request.oid
        if not request.copy_policy:
            # dog does not send the policy, so what is known of the volume tells whether the object is erasure-coded.
            known = self._state.vdis.schemes.get(vid_of(oid))
            if known is None or not known[1] or oid & REPLICATED_BITS:
                return ShardKey(oid, REPLICA)
        return ShardKey(oid, request.ec_index)

    def _read(self, connection: ClientConnection, request: Request, respond: Done) -> None:
        key, length, shards, recovery = self._key(request), request.data_length, self._shards, self._recovery
        if is_too_long(length, self._state):
            respond(Result.INVALID_PARMS, None)
            return
        if request.flags & Flag.RECOVERY:
            self._read_version(key, connection, request)
            return
        if key.index != REPLICA and self._undo.is_half_way(key.oid):
            respond(Result.NETWORK_ERROR, None)
            return
        if request.flags & own.IF_CURRENT:
            if self._gateway.reads_here(key.oid, self._placer.placement(key.oid)):
                shards.read(key, request.offset, length, respond)
            else:
                respond(Result.AGAIN, None)
            return

        def done(result: int, data: Any) -> None:  # Any: the bytes on success
            # A missing shard is not waited for: the reader computes it from others, and the primary rebuilds it.
            if result == Result.NO_OBJ and key.index == REPLICA and recovery.may_find(key.oid):
                recovery.fetch(key.oid, key.index, fetched)
            else:
                respond(result, data)

        def fetched(result: int) -> None:
            if result == Result.NO_SPACE:
                recovery.read_remote(key.oid, seen)
            elif result:
                respond(result, None)
            else:
                shards.read(key, request.offset, length, respond)

        def seen(result: int, content: Buffer | None) -> None:
            respond(result, None if content is None else part_of(content, request.offset, length))

        if connection in self._fences.incoming:
            shards.read(key, request.offset, length, done, to_send=True)
        else:  # ``dog vdi check``
            shards.inspect(key, request.offset, length, done)

    def _read_version(self, key: ShardKey, connection: ClientConnection, request: Request) -> None:
        def done(result: int, data: Any, variant: bytes) -> None:  # Any: the bytes on success
            if self._state.epoch != request.epoch:
                self._reply(connection, request, Result.OLD_NODE_VER)
            else:
                self._reply(connection, request, result, variant, b"" if result else data)

        if not connection.sends_files:
            request.flags &= ~own.ASKER_COMPARES
        self._recovery.serve(key, request, done)

    def _write(self, connection: ClientConnection, request: Request, respond: Done) -> None:
        key = self._key(request)
        if key.index != REPLICA:
            self._write_shard(connection, request, respond)
            return
        assert self._replica is not None, "registered only with a store"
        write = messages.ReplicaWrite.of(request)
        batch = ((request.id, key, write.offset, write.data, write.sequence, write.low_water),)
        self._replica.write(
            connection, batch, lambda _, result, data: respond(result, data), borrowed=False, cached=write.cached
        )

    def _write_shard(self, connection: ClientConnection, request: Request, respond: Done) -> None:
        key, change = self._key(request), messages.ShardChange.of(request)
        self._divergent.applied(connection.applied, change.sequence, change.oid, change.low_water)
        pieces = unpack_pieces(change.data) if change.opcode == own.STRIP_WRITE else ((change.offset, change.data),)
        if pieces is None or key.index == REPLICA:
            respond(Result.INVALID_PARMS, None)
            return
        nodes = self._placer.placement(change.oid, change.copies, change.policy).replica_nodes
        self._undo.write(
            key, pieces, change.sequence, change.sender_start, change.low_water, nodes, respond,
            discards=change.discards,
        )  # fmt: skip

    def _create(self, connection: ClientConnection, request: Request, respond: Done) -> None:
        key, change = self._key(request), messages.ShardChange.of(request)
        placement = self._placer.placement(change.oid, change.copies, change.policy)
        belongs = placement.local and key.index == (REPLICA if placement.identical else placement.index)
        if not belongs and self._state.thin and self._fences.sender(connection) is None:
            respond(Result.INVALID_PARMS, None)  # a dog that knows no anchors would "repair" the wrong node
            return
        if change.only_new and not self._gateway.primary.is_quiet(change.oid):
            respond(Result.AGAIN, None)
            return
        self._divergent.applied(connection.applied, change.sequence, change.oid, change.low_water)
        size = max(placement.shard_bytes if change.policy else placement.object_bytes, change.offset + len(change.data))
        self._undo.forget(change.oid)
        if change.base:
            self._recovery.patch(key, change.base, change.data, respond, size=placement.shard_bytes)
            return
        sparse = self._state.sparse(change.oid, reserve=change.reserves)
        self._shards.create(key, change.offset, change.data, size, sparse, respond, only_new=change.only_new)

    def _copy(self, connection: ClientConnection, request: Request, respond: Done) -> None:
        self._copying.serve(connection, messages.ShardCopy.of(request), respond)

    def _remove(self, _: ClientConnection, request: Request, respond: Done) -> None:
        batch = messages.BatchRemoval.of(request)
        keys = [self._key(request)] if batch is None else batch.keys()
        if keys is None:
            respond(Result.INVALID_PARMS, None)
            return
        if batch is not None and batch.forwarded:
            removals = self._gateway.changes.references.removals
            removals.order([key.oid for key in keys], lambda result: respond(result, None))
            return
        for key in keys:
            self._divergent.resynced(key.oid)
            self._undo.forget(key.oid)
        if batch is None:
            self._shards.remove(keys[0], respond)
        else:
            self._shards.remove_many(keys, respond)

    def _discard(self, connection: ClientConnection, request: Request, respond: Done) -> None:
        discard = messages.ReplicaDiscard.of(request)
        if discard is None:
            self._forwarded_change(connection, request, respond)
        elif self._replica is None:
            _has_no_store(connection, request, respond)
        else:
            self._replica.discard(connection, discard, respond)

    def _flush_cache(self, connection: ClientConnection, request: Request, respond: Done) -> None:
        cache = self._gateway.primary.cache
        if cache is None or self._state.lacks_disks:
            respond(0, None)
        else:
            variant = messages.CacheFlush.variant(cache.verifier)
            cache.flush(lambda result, _: self._reply(connection, request, result, variant))

    def _undo_hello(self, _: ClientConnection, request: Request, respond: Done) -> None:
        hello = messages.UndoHello.of(request)
        self._undo.meet(hello.base, hello.low_water, respond)

    def _undo_query(self, _: ClientConnection, request: Request, respond: Done) -> None:
        query = messages.UndoQuery.of(request)
        respond(0, self._undo.state_of(query.oid, query.sequence))

    def _undo_decision(self, _: ClientConnection, request: Request, respond: Done) -> None:
        decision = messages.UndoDecision.of(request)
        self._undo.decide(decision.oid, decision.sequence, decision.stays, respond, decision.missed_in)

    # ---- as a primary

    def _forwarded_change(self, _: ClientConnection, request: Request, respond: Done) -> None:
        asked = messages.ForwardedChange.of(request)
        placement = self._placer.placement(asked.oid, asked.copies, asked.policy)
        if not placement.here:
            respond(Result.NETWORK_ERROR, None)  # the two sheep disagree on the volume for a moment
        elif asked.opcode != own.FORWARD_REMOVE and not self._placer.writable(asked.oid):
            respond(Result.READONLY, None)
        else:
            change = PlainChange(
                asked.oid, asked.offset, asked.data, placement, lambda result: respond(result, None),
                asked.opcode, asked.source, asked.length, asked.cached,
            )  # fmt: skip
            self._gateway.changes.apply((change,))

    def _forwarded_read(self, _: ClientConnection, request: Request, respond: Done) -> None:
        placement = self._placer.placement(request.oid, request.copies, request.copy_policy)
        if not placement.here:
            respond(Result.NETWORK_ERROR, None)
        elif is_too_long(request.data_length, self._state):
            respond(Result.INVALID_PARMS, None)
        else:
            self._gateway.striped.read_computed(request.oid, request.offset, request.data_length, placement, respond)

    def _forwarded_decref(self, connection: ClientConnection, request: Request, _: Done) -> None:
        # A new epoch does not turn its success into a retry: a reference must not be dropped twice.
        done = partial(self._reply, connection, request)
        ref = RefRequest.unpack(request.variant or b"")
        placement = self._placer.placement(ref.oid)
        if not is_ledger(ref.oid):
            done(Result.INVALID_PARMS)
        elif not placement.here:
            done(Result.NETWORK_ERROR)
        else:
            self._gateway.changes.references.decref(ref.oid, ref.generation, ref.count, placement, done)

    def _resync(self, _: ClientConnection, request: Request, respond: Done) -> None:
        resync = messages.Resync.of(request)
        if resync.divergent:
            self._divergent.oids[request.oid] = None
            self._divergent.remarked.add(request.oid)
        self._gateway.primary.resync_here(request.oid, lambda result: respond(result, None), if_needed=resync.if_needed)

    def _grant_lease(self, connection: ClientConnection, request: Request, respond: Done) -> None:
        lease, lessee = messages.LeaseRequest.of(request), self._fences.sender(connection)
        if lessee is None or lessee == self._state.me.id:
            respond(Result.INVALID_PARMS, None)
        elif not is_volume(lease.oid):
            self._gateway.leases.grant(lease.oid, lessee, lease.number, lambda result: respond(result, b""))
        else:
            link = self._gateway.peers.link(lessee)
            respond(*self._gateway.leases.granted_volumes.grant(lease.oid, link, lease.number))

    def _return_lease(self, _: ClientConnection, request: Request, respond: Done) -> None:
        lease = messages.LeaseRequest.of(request)
        leases = self._gateway.leases
        release = leases.held_volumes.release if is_volume(lease.oid) else leases.release
        release(lease.oid, lease.number, lambda result: respond(result, None))


def _has_no_store(connection: ClientConnection, request: Request, respond: Done) -> None:
    respond(Result.NO_OBJ, None)
