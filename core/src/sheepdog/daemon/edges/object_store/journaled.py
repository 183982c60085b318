"""The write journal (``-j``) of the local store, which logs all changes. ``storage.journal`` has the rules of order."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.storage.write_log import WrappedIncoming
from sheepdog.daemon.edges.object_store.adapter import ReplicaLog
from sheepdog.model.journal_entry import JournalKind, entry_bytes

PENDING_MAX = 1024  # uncommitted entries for which no request waits


class JournaledWrites(ReplicaLog):
    """Makes every change durable by an entry in the journal."""

    def _make_durable(self, number: int, key: ShardKey) -> None:
        """Makes the change with that entry durable: by the journal, or by a flush if the journal has failed."""
        self._flush_past((key,))
        if not number or not self._journal.commit(number):
            self._checked.sync([key])

    # ---- changes

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        checked, journal = self._checked, self._journal
        number = 0
        journal.drop_undo(key)
        if entry_bytes(len(data)) <= journal.entry_bytes_max:
            number = journal.add(
                JournalKind.STORE, key, data, offset=offset_bytes, create=True, size_bytes=size_bytes, applying=True
            )
        try:
            journaled = bool(number) and journal.commit(number)
            try:
                checked.create(
                    key, data, offset_bytes=offset_bytes, size_bytes=size_bytes, sparse=sparse, durable=not journaled
                )
            except BaseException:
                # Nothing has changed, so the entry must not take effect later.
                journal.applied(number)
                checked.sync([key])
                self._leave(key)
                raise
        finally:
            self._dirty[key] = object()
            journal.applied(number)
        if not journaled:
            self._leave(key)
        elif journal.failed:
            checked.sync([key])  # the journal has failed while the file was created

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        inner = self._checked.receive(key, size_bytes, sparse=sparse)
        return WrappedIncoming(inner, partial(self._received, key, inner))

    def _received(self, key: ShardKey, incoming: Incoming, *, durable: bool) -> None:
        """Flushes a shard that has arrived in chunks instead of logging it, and cancels its older entries."""
        self._journal.drop_undo(key)
        try:
            with self.making((key,)):
                incoming.finish(durable=True)
        finally:
            self._dirty[key] = object()
        self._leave(key)

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        try:
            self._checked.write(key, data, offset_bytes=offset_bytes, durable=False)
        finally:
            self._dirty[key] = object()
        if entry_bytes(len(data)) > self._journal.entry_bytes_max:
            self._checked.sync([key])
            self._leave(key)
            return
        # The caller may reuse its buffer, so the journal needs a copy unless this call waits for the entry.
        logged = data if durable else bytes(data)
        number = self._journal.add(JournalKind.STORE, key, logged, offset=offset_bytes)
        if durable:
            self._make_durable(number, key)

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        try:
            self._checked.discard(key, offset_bytes=offset_bytes, length_bytes=length_bytes, durable=False)
        finally:
            self._dirty[key] = object()
        self._checked.sync([key])
        self._leave(key)

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        journal = self._journal
        if entry_bytes(len(data)) > journal.entry_bytes_max:
            return False
        try:
            if not self._checked.try_write(key, data, offset_bytes=offset_bytes):
                return False
        finally:
            self._dirty[key] = object()
        journal.add(JournalKind.STORE, key, bytes(data), offset=offset_bytes)
        return True

    def remove(self, key: ShardKey) -> None:
        self._checked.remove(key)
        self._journal.drop_undo(key)
        self._journal.add(JournalKind.REMOVE, key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        self._checked.remove_many(keys)
        for key in keys:
            self._journal.drop_undo(key)
            self._journal.add(JournalKind.REMOVE, key)

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        self._checked.sync([key])
        self._leave(key)
        return self._checked.put_back(key, old, durable=True)

    def retire(self, key: ShardKey, epoch: int) -> None:
        self._set_apart(key, lambda: self._checked.retire(key, epoch))

    def revive(self, key: ShardKey, epoch: int) -> None:
        self._set_apart(key, lambda: self._revive(key, epoch))

    def _set_apart(self, key: ShardKey, change: Callable[[], None]) -> None:
        if not self._journal.mentions(key):
            change()
            return
        self._checked.sync([key])
        change()
        # This needs no commit: without the entry, a replay only restores what was there before.
        self._journal.add(JournalKind.FORGET, key)
        if self._journal.pending > PENDING_MAX:
            self._journal.commit()

    def wipe(self) -> None:
        self._checked.wipe()
        self._dirty.clear()
        self._past_log.clear()
        self._journal.reset()

    def sync(self, keys: Iterable[ShardKey]) -> None:
        keys = tuple(keys)
        self._flush_past(keys)
        if not self._journal.commit():
            self._checked.sync(keys)

    def close(self) -> None:
        if self._journal.gone:
            self._checked.release()  # no rollback is possible without the journal
        self._checked.close()
