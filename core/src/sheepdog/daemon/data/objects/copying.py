"""Copy-on-write: a new object starts as a copy of a snapshot's object, and is then written to.

Each replica node builds its own shard, from a local one or in pieces from another sheep. No node therefore has the
whole object in memory, and nothing is copied where the file system can share blocks. In a thin cluster, the request to
copy a replica also carries a small write. Other writes follow when all copies exist. No client reads the new object
until the map names it, so an interruption between the copy and the write does no harm.

All shards must end up with the same content. A snapshot's objects do not change, but a write that was interrupted
before the snapshot may have reached only some of their shards. Therefore:

* **Replicas** are copied from *one* version. If the new object's primary has a replica of the source with all
  checksums, it sends a summary of them. A node whose replica has the same summary copies that, and the others read the
  primary's. Without a summary, all nodes read from the source's own primary, whose replica wins a resync.
* **Erasure-coded shards** have one source each. The source's primary is first asked to compute one byte, which makes it
  roll back or keep an interrupted change as a whole.

In a thin cluster an object is placed like its predecessor (``model.anchors``), so every node shares the blocks that it
has. The same holds for a clone's overlay (``model.overlays``). Any other copy is placed independently. With as many
zones as replicas, every node also has the source; with three replicas on ten nodes, 30 % do.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import REPLICA, Buffer, ObjectStore, ShardKey
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.queues import Done
from sheepdog.daemon.data.objects.striped import Striped
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.storage.shards import INLINE_BYTES_MAX, Shards
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, RequestError, ShardCorrupt
from sheepdog.model.ids import is_data
from sheepdog.model.node import NodeId
from sheepdog.wire.peer_messages import ShardCopy, ShardRead
from sheepdog.wire.results import Result

PIECE_BYTES = 1 << 20
AHEAD = 4  # pieces of one shard under way at a time

Answer: TypeAlias = Callable[[int, Any], None]  # Any: the bytes of a read


class Copying:
    """Copies objects on one sheep, as the primary of the new object and as a replica node."""

    def __init__(
        self,
        state: SheepState,
        placer: Placer,
        primary: Primary,
        striped: Striped,
        peers: PeerPool,
    ) -> None:
        self._state = state
        self._placer = placer
        self._primary = primary
        self._striped = striped
        self._peers = peers

    # ---- as the primary

    def possible(self, source: int, placement: Placement) -> bool:
        """Whether each node can copy its shard from that of ``source``, and the source is read-only."""
        if not is_data(source) or self._placer.writable(source):
            return False
        of_source = self._placer.placement(source)
        return (
            bool(of_source.replica_nodes)
            and of_source.policy == placement.policy
            and of_source.unit_bytes == placement.unit_bytes
            and of_source.shard_bytes == placement.shard_bytes
            and (
                placement.identical
                or len(of_source.replica_nodes) == len(placement.replica_nodes) == placement.scheme.shards
                or (placement.is_on_kept_ring and placement.positions.keys() <= of_source.positions.keys())
            )
        )

    def carries(self, data: Buffer, placement: Placement) -> bool:
        """Whether a write can share the round trip and the flush of the copy."""
        return self._state.thin and placement.identical and len(data) <= INLINE_BYTES_MAX

    def create_now(
        self, oid: int, source: int, placement: Placement, done: Done, offset: int = 0, data: Buffer = b""
    ) -> None:
        """Creates the object on all its nodes with the bytes of ``source``, as part of an exclusive change.

        EIO means that the source is incomplete, or cannot be copied in this way.

        :param data: a write that the copy ``carries``.
        """
        if not placement.identical:
            self._resync_shards(source, partial(self._source_resynced, oid, source, placement, done))
            return
        shards = self._primary.shards
        key, write = ShardKey(source, REPLICA), ShardCopy.pack_write(offset, data)
        sure = self._placer.placement(source).local and source not in self._primary.divergent.oids
        if not sure or shards.is_gated(key):
            self._send(oid, source, 0, placement, done, write)
            return
        shards.summary(
            key, lambda result, found: self._send(oid, source, 0 if result else found, placement, done, write)
        )

    def _resync_shards(self, source: int, done: Done) -> None:
        """Makes sure that all shards of the source exist and are of one version."""
        recovery = self._primary.recovery

        def resynced(result: int) -> None:
            if result:
                done(result)
            else:
                placement = self._placer.placement(source)
                self._striped.read_computed(source, 0, 1, placement, lambda outcome, _: done(outcome))

        if recovery.needs_resync(source):
            recovery.request_resync(source, resynced)
        else:
            resynced(0)

    def _source_resynced(self, oid: int, source: int, placement: Placement, done: Done, result: int) -> None:
        if result:
            done(Result.EIO if result == Result.NO_OBJ else result)
        else:
            self._send(oid, source, 0, placement, done)

    def _send(self, oid: int, source: int, summary: int, placement: Placement, done: Done, write: Buffer = b"") -> None:
        fan = self._primary.fan_out(oid, placement, done)
        if fan is None:
            return
        for index, node in placement.positions.items():
            if node != self._state.me.id:
                message = ShardCopy(
                    oid, source, summary, placement.copies, placement.policy, index, fan.sequence,
                    self._primary.divergent.low_water, write,
                )  # fmt: skip
                self._peers.link(node).request(message, self._state.epoch, fan.answered, patient=True)
        self._make(oid, source, placement.index, summary, write, self._state.me.id, placement, lambda: True, fan.stored)

    # ---- as a replica node

    def serve(self, connection: ClientConnection, copy: ShardCopy, answer: Answer) -> None:
        """Serves the primary's request for a copy."""
        self._primary.divergent.applied(connection.applied, copy.sequence, copy.oid, copy.low_water)
        placement = self._placer.placement(copy.oid, copy.copies, copy.policy)
        if placement.index != copy.index or placement.primary is None:
            answer(Result.NETWORK_ERROR, None)  # the two sheep disagree on the volume for a moment
            return
        self._make(
            copy.oid, copy.source, copy.index, copy.summary, copy.data, placement.primary, placement,
            lambda: connection.open, answer,
        )  # fmt: skip

    def _make(
        self,
        oid: int,
        source: int,
        index: int,
        summary: int,
        write: Buffer,
        primary: NodeId,
        placement: Placement,
        wanted: Callable[[], bool],
        done: Answer,
    ) -> None:
        """Creates the local shard of ``oid`` as a copy of that of ``source``.

        :param write: as in ``ShardCopy``.
        :param wanted: whether the requester still waits. If not, later changes may have reached the object another way.
        """
        shards = self._primary.shards
        offset, data = ShardCopy.unpack_write(write)
        if offset + len(data) > placement.shard_bytes:
            done(Result.INVALID_PARMS, None)
            return
        self._striped.undo.forget(oid)
        of_source = self._placer.placement(source, placement.copies, placement.policy)
        if placement.identical:
            key, source_key = ShardKey(oid, REPLICA), ShardKey(source, REPLICA)
            node = primary if summary else of_source.primary
        else:
            key, source_key = ShardKey(oid, index), ShardKey(source, index)
            node = of_source.positions.get(index)
        epoch, ours = self._state.epoch, node == self._state.me.id
        if node is None or shards.is_gated(key) or (ours and shards.is_gated(source_key)):
            done(Result.NETWORK_ERROR, None)
            return
        if ours and shards.withholds is not None and shards.withholds(source_key):
            done(Result.NETWORK_ERROR, None)
            return
        shares = shards.creates_in_groups and placement.placed_as == of_source.placed_as
        shards.created(key)
        if shares and (summary or ours) and shards.try_share(key, source_key, placement.shard_bytes, summary):
            if len(data):
                shards.write(key, offset, data, done)
            else:
                shards.commit(key, done)
            return
        copy = _Copy(
            shards, key, source_key, placement.shard_bytes, summary, ours,
            partial(self._read, node, source_key, of_source), lambda: wanted() and self._state.epoch == epoch,
            sparse=self._state.sparse(oid), write=(offset, data), shares=shares,
        )  # fmt: skip
        shards.occupy(key, copy.start, done)

    def _read(self, node: NodeId, key: ShardKey, placement: Placement, offset: int, length: int, done: Answer) -> None:
        """Reads a piece of the source from the given node."""
        if node == self._state.me.id:
            self._read_own(key, offset, length, done)
            return
        message = ShardRead(key.oid, offset, length, max(key.index, 0), placement.policy)
        self._peers.link(node).request(message, self._state.epoch, lambda said: done(said.result, said.body))

    def _read_own(self, key: ShardKey, offset: int, length: int, done: Answer) -> None:
        shards, recovery = self._primary.shards, self._primary.recovery

        def read(result: int, data: Any) -> None:  # Any: as in Answer
            if result == Result.NO_OBJ and key.index == REPLICA and recovery.may_find(key.oid):
                recovery.fetch(key.oid, REPLICA, fetched)
            else:
                done(result, data)

        def fetched(result: int) -> None:
            if result:
                done(result, None)
            else:
                shards.read(key, offset, length, done)

        shards.read(key, offset, length, read)


class _Copy:
    """The copy of one shard, which runs in that shard's queue in ``Shards``."""

    def __init__(
        self,
        shards: Shards,
        key: ShardKey,
        source: ShardKey,
        size_bytes: int,
        summary: int,
        ours: bool,
        read: Callable[[int, int, Answer], None],
        wanted: Callable[[], bool],
        *,
        sparse: bool,
        write: tuple[int, Buffer],
        shares: bool,
    ) -> None:
        """
        :param summary: the local source is used only if it has this summary. With 0, ``ours`` decides.
        :param write: an offset, and data that is written there after the copy.
        :param shares: a copy of our shard shares its blocks, which is quick.
        """
        self._shards = shards
        self._key = key
        self._source = source
        self._size_bytes = size_bytes
        self._summary = summary
        self._ours = ours
        self._read = read
        self._wanted = wanted
        self._sparse = sparse
        self._write = write
        self._shares = shares
        self._incoming: Incoming | None = None
        self._asked = 0  # the offset of the next piece to request
        self._under_way = 0
        self._result = 0
        self._finish: Answer

    def start(self, finish: Answer) -> None:
        self._finish = finish
        if not (self._summary or self._ours):
            self._fetch()
        elif self._shares:
            self._shards.create_in_group(self._key, partial(self._take, durable=False), self._taken)
        else:
            self._shards.submit(partial(self._take, durable=self._shards.durable), self._taken)

    def _take(self, *, durable: bool) -> bool:
        """Copies the local source on a worker thread. Returns False if it is missing, corrupt or another version."""
        store = self._shards.store
        try:
            if self._summary and not self._ours and store.summary(self._source) != self._summary:
                return False
            incoming = store.receive(self._key, self._size_bytes, sparse=self._sparse)
            try:
                if not incoming.take(self._source):
                    return False
                self._keep(store, incoming, durable)
            finally:
                incoming.discard()
        except (ObjectNotFound, ShardCorrupt):
            return False
        return True

    def _keep(self, store: ObjectStore, incoming: Incoming, durable: bool) -> None:
        """Turns the received data into the shard, on a worker thread.

        :raises RequestError: EIO if it does not match the summary: the source was resynced or repaired meanwhile.
        """
        if durable:
            self._shards.before_flush()
        incoming.finish(durable=durable)
        if self._summary and store.summary(self._key) != self._summary:
            raise RequestError(f"oid={self._source.oid:016x} changed while it was copied", result=Result.EIO)
        offset, data = self._write
        if len(data):
            store.write(self._key, data, offset_bytes=offset, durable=durable)

    def _taken(self, result: int, made: Any) -> None:  # Any: what _take returns, on success
        if result or made:
            self._finish(result, None)
        else:
            self._fetch()

    # ---- in pieces

    def _fetch(self) -> None:
        self._incoming = self._shards.store.receive(self._key, self._size_bytes, sparse=self._sparse)
        for _ in range(AHEAD):
            self._next()

    def _next(self) -> None:
        """Requests one more piece, or ends the copy when no piece is in flight."""
        if not self._result and not self._wanted():
            self._result = Result.OLD_NODE_VER
        if not self._result and self._asked < self._size_bytes:
            offset = self._asked
            length = min(PIECE_BYTES, self._size_bytes - offset)
            self._asked += length
            self._under_way += 1
            self._read(offset, length, partial(self._arrived, offset))
        elif not self._under_way:
            self._under_way = -1  # so that the copy ends only once
            self._end()

    def _arrived(self, offset: int, result: int, data: Buffer) -> None:
        incoming = self._incoming
        assert incoming is not None, "a piece of nothing"
        if result:
            # The source shard is missing or corrupt. The primary falls back to reading the whole object.
            self._written(Result.EIO if result == Result.NO_OBJ else result, None)
        else:
            self._shards.submit(lambda: incoming.write(data, offset_bytes=offset), self._written)

    def _written(self, result: int, _: object) -> None:
        self._result = self._result or result
        self._under_way -= 1
        self._next()

    def _end(self) -> None:
        incoming, result = self._incoming, self._result
        assert incoming is not None, "the end of nothing"
        if result:
            self._shards.submit(incoming.discard, lambda _, __: self._finish(result, None))
        else:
            store = self._shards.store
            self._shards.submit(lambda: self._keep(store, incoming, self._shards.durable), self._finish)
