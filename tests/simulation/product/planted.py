"""Bugs that a test can plant, to prove that the simulation finds them."""

import os

from sheepdog.daemon.catalog.vdi import Vdis
from sheepdog.daemon.objects.gateway import Gateway
from sheepdog.daemon.recovery.decide import newest
from sheepdog.daemon.storage.shards import Shards
from sheepdog.model import ring
from sheepdog_cluster_raft import transport
from sheepdog_cluster_raft.journal import DurableJournal
from sheepdog_store_packs import log_format
from sheepdog_store_packs.commits import LoggedDisk
from sheepdog_store_packs.kept_writes import KeptWrites

from ...mutations.editing import edit
from .system import files


def log_is_not_flushed():
    """The nodes open their write logs without O_DSYNC."""
    real = os.open
    os.open = lambda path, flags, *rest, **options: real(path, flags & ~os.O_DSYNC, *rest, **options)


def packs_are_not_flushed():
    real = os.fdatasync
    os.fdatasync = lambda number: None if files.descriptor(number).path.endswith(".pack") else real(number)


def vote_is_not_stored():
    """A voter stores its term, but not for whom it has voted."""
    real = DurableJournal.setCurrentTerm
    DurableJournal.setCurrentTerm = lambda journal, term, _: real(journal, term, None)


def log_is_replayed_in_file_order():
    edit(log_format.read_log, "key=lambda record: record.number", "key=lambda record: record.at")


def checkpoint_frees_before_checksums_are_flushed():
    real = LoggedDisk.checkpoint
    edit(real, "self.files.side.flush()", "pass")
    LoggedDisk.checkpoint = lambda disk, **options: (real(disk, **options), disk.files.side.flush())[0]


def large_overwrites_are_not_flushed():
    edit(LoggedDisk._flush_intents, "if self.durable:", "if False:")


def snapshot_does_not_drain_writes():
    edit(Gateway.drain, "await self.await_changes(vid)", "pass")


def entries_are_acknowledged_before_their_flush():
    transport.NO_PROMISES += ("next_node_idx",)


def discards_are_not_recorded():
    """An absent host does not learn of their blocks."""
    edit(Shards.discard, "(offset, length))", "(0, 0))")


def degraded_writes_reach_one_replica():
    ring.REPLICAS_MIN = 1


def old_replica_is_taken():
    """The search continues in older epochs while all nodes of a newer one are absent."""
    edit(newest._Walk.steps, "if not is_unchanged and", "if False and")


def classic_snapshot_does_not_drain_writes():
    edit(Vdis._new_child, "confirm(drain_vid=working)", "confirm()")


def cached_writes_die_with_their_process():
    KeptWrites.add = lambda *_: True
