"""A sheep as a replica node: it applies the writes that an object's primary sends, in the order in which they arrive.

The writes of one receive are a batch. They share one flush, and their responses leave together.

A new replica node lacks an object until recovery reaches it, and a change is complete only when every node has it. So
the first write to such an object has it fetched at once, and the writes are *held* until it is here. The fetch reads
piece by piece while the other nodes continue to apply changes, so the result may have all, a part or nothing of each
one. That does no harm: every change since the fetch began is held here and applied afterwards, so each byte ends as the
last change left it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, TypeAlias

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.missing import Recovery
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.storage.shards import Done, Shards
from sheepdog.daemon.data.storage.write_cache import WriteCache
from sheepdog.daemon.state import SheepState
from sheepdog.wire.peer_messages import ReplicaDiscard
from sheepdog.wire.results import Result

Incoming: TypeAlias = tuple[int, ShardKey, int, Buffer, int, int]
"""A write: the id of its request, the replica, offset, data, sequence number and low-water mark."""
Respond: TypeAlias = Callable[[Sequence[int], int, object], None]
"""``respond(ids, result, None)``; called once for each id."""


class _HeldWrite(NamedTuple):
    """A write that could not be made at once."""

    connection: ClientConnection
    epoch: int
    key: ShardKey
    offset: int
    data: Buffer
    done: Done
    discarded_bytes: int = 0  # of a discard, which has no data


class Replica:
    """Applies the changes that primaries send to this storage node."""

    def __init__(
        self, state: SheepState, shards: Shards, cache: WriteCache, divergent: DivergentObjects, recovery: Recovery
    ) -> None:
        self._state = state
        self._shards = shards
        self._cache = cache
        self._divergent = divergent
        self._recovery = recovery
        self._held: dict[ShardKey, list[_HeldWrite]] = {}

    def write(
        self, connection: ClientConnection, batch: Sequence[Incoming], respond: Respond, *, borrowed: bool, cached: bool
    ) -> None:
        """Writes to local replicas. The requests are of the current epoch.

        With ``borrowed``, the data lies in a receive buffer, and is valid only during this call.

        :param cached: the writes may be acknowledged before they are durable.
        """
        shards, held = self._shards, self._held
        self._note(connection, batch)
        made: list[int] = []
        keys: list[ShardKey] = []  # of the writes that wait for a flush
        for id_, key, offset, data, _, _ in batch:
            result = None if held and key in held else shards.try_write(key, offset, data)
            if result == 0:
                made.append(id_)
                if not (cached and self._cache.accepts(key[0]) and self._cache.add(key, offset, data)):
                    keys.append(key)
                continue
            done = partial(respond, (id_,))
            write = _HeldWrite(connection, self._state.epoch, key, offset, bytes(data) if borrowed else data, done)
            if result is None:
                self._write_later(write, cached)
            else:
                self._ended(write, result)
        if keys and shards.durable:
            shards.commit_all(keys, partial(respond, made))
        elif made:
            respond(made, 0, None)

    def create(
        self, connection: ClientConnection, batch: Sequence[Incoming], size: int, respond: Respond, *, only_new: bool
    ) -> None:
        """Creates sparse replicas of ``size`` bytes. The data is valid only during this call.

        :param only_new: as in ``Shards.create``.
        """
        shards = self._shards
        self._note(connection, batch)
        made: list[int] = []
        keys: list[ShardKey] = []
        for id_, key, offset, data, _, _ in batch:
            result = shards.try_create(key, offset, data, size, True, only_new)
            if result is None:
                shards.create_waiting(key, offset, bytes(data), size, True, partial(respond, (id_,)), only_new)
            elif result:
                respond((id_,), result, None)
            else:
                made.append(id_)
                keys.append(key)
        if keys:
            shards.commit_all(keys, partial(respond, made))

    def _note(self, connection: ClientConnection, batch: Sequence[Incoming]) -> None:
        numbered = [(sequence, key[0]) for _, key, _, _, sequence, _ in batch if sequence]
        self._divergent.applied_all(connection.applied, numbered, low_water=batch[-1][-1])

    def discard(self, connection: ClientConnection, discard: ReplicaDiscard, done: Done) -> None:
        """Turns a range of a replica into zeros. If the replica must still be fetched, it is held like a write."""
        self._divergent.applied(connection.applied, discard.sequence, discard.oid, discard.low_water)
        key, epoch = ShardKey(discard.oid, REPLICA), self._state.epoch

        def ended(result: int, _: object = None) -> None:
            if result == Result.NO_OBJ:
                self._ended(_HeldWrite(connection, epoch, key, discard.offset, b"", done, discard.length), result)
            else:
                done(result, None)

        if discard.offset + discard.length > self._state.object_bytes_max():
            done(Result.INVALID_PARMS, None)
        elif key in self._held:
            ended(Result.NO_OBJ)
        else:
            self._shards.discard(key, discard.offset, discard.length, ended)

    def _write_later(self, write: _HeldWrite, cached: bool) -> None:
        if write.key in self._held:  # also when the replica is here already, and the earlier writes are not in it yet
            self._held[write.key].append(write)
        else:
            store = self._cache if cached and self._cache.accepts(write.key.oid) else self._shards
            store.write(write.key, write.offset, write.data, partial(self._ended, write))

    def _ended(self, write: _HeldWrite, result: int, _: object = None) -> None:
        """Handles the store's result. A write whose replica is missing is held until that has been fetched."""
        key = write.key
        if result != Result.NO_OBJ:
            write.done(result, None)
        elif key in self._held:
            self._held[key].append(write)
        elif self._recovery.has_no_room(key):
            write.done(Result.NO_SPACE, None)  # the client is told, instead of waiting for what cannot be stored
        elif self._recovery.may_find(key.oid):
            self._held[key] = [write]
            self._recovery.fetch(key.oid, key.index, partial(self._fetched, key))
        else:
            write.done(result, None)

    def _fetched(self, key: ShardKey, result: int) -> None:
        for write in self._held.pop(key):
            if not write.connection.open:
                # The sender knows that it may be lost, and may have sent newer writes over another connection.
                write.done(Result.NETWORK_ERROR, None)
            elif write.epoch != self._state.epoch:
                write.done(Result.OLD_NODE_VER, None)
            elif result:
                # The primary then resyncs the object, which brings the replica.
                write.done(Result.NO_SPACE if result == Result.NO_SPACE else Result.NO_OBJ, None)
            elif write.discarded_bytes:
                self._shards.discard(key, write.offset, write.discarded_bytes, write.done)
            else:
                self._shards.write(key, write.offset, write.data, write.done)
