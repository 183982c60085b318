"""Puts a store below one of the two logs of the base directory, as ``LocalStores`` does."""

from sheepdog.contracts.store_interfaces import ChecksummedStore
from sheepdog.daemon.compat.object_store.journaled import JournaledWrites
from sheepdog.daemon.compat.object_store.replica_log import SmallWrites
from sheepdog.testing.fakes.local_stores import local


def with_small_writes(store, log):
    """An engine with a write log of its own gets only the undo log of the erasure-coded shards."""
    made = local(store)
    if isinstance(made.engine, ChecksummedStore):
        return made.with_undo_log(log)
    return made.with_log(SmallWrites(made.checked, made.engine, log))


def with_journal(store, journal):
    made = local(store)
    return made.with_log(JournaledWrites(made.checked, made.engine, journal))
