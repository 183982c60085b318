"""Holds the state that the parts of recovery share. ``Recovery`` updates it, and the other parts read it."""

from __future__ import annotations

import logging

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.daemon.objects.divergent import DivergentObjects
from sheepdog.daemon.recovery.notes import Notes, Progress
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError

logger = logging.getLogger(__name__)

RETRY_S = 1.0


class RecoveryState:
    """The shared state of one node's recovery, for the current epoch and the earlier ones."""

    def __init__(self, state: SheepState, notes: Notes, *, wildcard: bool) -> None:
        """:param wildcard: accepts the newest version on any member, even if it is doubtful."""
        self._state = state
        self.notes = notes
        self.progress = Progress()  # becomes ``notes.progress`` once that is known to belong to this cluster
        self.wildcard = wildcard
        self.removed_nodes = frozenset[str]()
        """The addresses of the nodes that the operator has removed. Recovery does not wait for their shards."""
        self.generation = 0
        """Grows whenever a shard that is being fetched may no longer belong here."""
        self.divergent = DivergentObjects(notes)
        self._resynced: set[int] = set()  # objects that were resynced in ``_resynced_epoch``
        self._resynced_epoch = 0

    async def save(self, executor: Executor) -> None:
        """Makes the progress durable, and retries for as long as the disk refuses it."""
        failure = ""
        while True:
            try:
                return await executor.run(self.notes.save)
            except ConfigError as error:
                if str(error) != failure:
                    logger.error("%s; recovery waits until it can", error)
                failure = str(error)
            await anyio.sleep(RETRY_S)

    def removed_in(self, oid: int) -> int:
        """The epoch in which the object was removed, or 0 if no removal is recorded."""
        return self.notes.removed.get(oid, 0)

    def removed_here(self, oid: int) -> bool:
        """Whether the object was removed from this node in the current epoch."""
        return self.removed_in(oid) >= self._state.epoch

    def resynced(self, oid: int) -> None:
        """Records that all nodes of the object have their shards in the current epoch."""
        if self._resynced_epoch != self._state.epoch:
            self._resynced_epoch = self._state.epoch
            self._resynced = set()
        self._resynced.add(oid)

    def needs_resync(self, oid: int) -> bool:
        """Whether shards of the object may be missing or divergent, so that a write must resync it first."""
        epoch = self._state.epoch
        if oid in self.divergent.oids:
            return True
        return self.progress.clean_epoch != epoch and not (self._resynced_epoch == epoch and oid in self._resynced)
