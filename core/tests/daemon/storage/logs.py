"""Puts a store below one of the two logs of the base directory, as ``LocalStores`` does."""

from tests.support.fakes.local_stores import local

from sheepdog.daemon.data.storage.small_writes import UndoLog
from sheepdog.daemon.edges.object_store.journaled import JournaledWrites
from sheepdog.daemon.edges.object_store.replica_log import SmallWrites


def with_small_writes(store, log):
    """An engine with a write log of its own gets only the undo log of the erasure-coded shards."""
    made = local(store)
    if made.abilities.tells_bad_blocks:
        return made.with_log(UndoLog(made.checked, log))
    return made.with_log(SmallWrites(made.checked, log, is_thin=lambda: made.abilities.is_thin))


def with_journal(store, journal):
    made = local(store)
    return made.with_log(JournaledWrites(made.checked, journal))
