"""Where the recovery of one sheep stands. ``Recovery`` writes it; whoever finds, mends or answers reads it."""

from __future__ import annotations

import logging

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.daemon.objects.unsettled import Unsettled
from sheepdog.daemon.recovery.notes import Notes, Progress
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError

logger = logging.getLogger(__name__)

RETRY_S = 1.0


class Standing:
    """What all parts of recovery must know, of the present epoch and of those before."""

    def __init__(self, state: SheepState, notes: Notes, *, wildcard: bool) -> None:
        """:param wildcard: the newest version that any member has is taken, in doubt too."""
        self._state = state
        self.notes = notes
        self.progress = Progress()  # that of the notes, once it is known to be about this cluster
        self.wildcard = wildcard
        self.removed_nodes = frozenset[str]()
        """The addresses of the nodes that the operator has removed. Nobody waits for what only they have."""
        self.generation = 0
        """Changes when what is fetched may not belong here any more."""
        self.unsettled = Unsettled(notes)
        self._mended: set[int] = set()  # objects whose strips are whole in the present epoch
        self._mended_epoch = 0

    async def save(self, executor: Executor) -> None:
        """The progress is on stable storage. Waits for as long as the disk refuses it."""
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
        """The epoch that the object was removed in, 0 for none that is remembered."""
        return self.notes.removed.get(oid, 0)

    def removed_here(self, oid: int) -> bool:
        """The object was removed from here in this epoch."""
        return self.removed_in(oid) >= self._state.epoch

    def mended(self, oid: int) -> None:
        """All shards of the object are where they belong."""
        if self._mended_epoch != self._state.epoch:
            self._mended_epoch = self._state.epoch
            self._mended = set()
        self._mended.add(oid)

    def must_mend(self, oid: int) -> bool:
        """Whether strips of the object may be missing or out of step, so that it is to be mended before a change."""
        epoch = self._state.epoch
        if oid in self.unsettled.oids:
            return True
        return self.progress.gathered != epoch and not (self._mended_epoch == epoch and oid in self._mended)
