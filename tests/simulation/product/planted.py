"""Bugs that a test can plant, to prove that the simulation finds them."""

import os

from sheepdog.daemon.control.catalog.spending import Spending
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.catalog.vdi_child import ChildMaker
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.undo_decisions import UndoState
from sheepdog.daemon.data.objects.volume_leases import GrantedVolumes
from sheepdog.daemon.data.requests.fencing import Fences
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.volume_io.guests import GuestVolume
from sheepdog.daemon.repair.recovery.decide import newest
from sheepdog.daemon.repair.recovery.disk_return import DiskReturn
from sheepdog.model import ring
from sheepdog_cluster_raft import transport
from sheepdog_cluster_raft.journal import DurableJournal
from sheepdog_store_packs import log_format, moving, reading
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


def cached_blocks_are_read_on_the_event_loop():
    """The store reads its files although it must not wait."""
    edit(reading.load, "if not wait:", "if False:")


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
    edit(newest._Walk.steps, "elif not is_unchanged and", "elif False and")


def classic_snapshot_does_not_drain_writes():
    edit(Vdis._new_child, "confirm(drain_vid=working)", "confirm()")


def cached_writes_die_with_their_process():
    KeptWrites.add = lambda *_: True


def volume_lease_covers_busy_objects():
    edit(GrantedVolumes.grant, "(*primary.queues.busy_oids(), *marked)", "marked")


def write_is_repeated_for_a_silent_client():
    edit(GuestVolume._repeat, "while self._is_patient and", "if self._is_patient and")


def returning_disk_stays_live():
    edit(DiskReturn.mark_stale, "store.retire(key, epoch)", "pass")


def anchors_are_spent_in_place_of_snapshots():
    edit(Spending._candidates, "table.anchors.values()", "table.anchors")


def moved_blocks_are_not_flushed():
    edit(moving._copy, "disk.files.flush((slot >> 32,))", "pass")


def torn_coded_write_counts_as_whole():
    edit(UndoState.has, " and self.whole", "")


def resumed_snapshot_counts_twice():
    edit(ChildMaker.complete, " and _digest(references) == pending.digest", "")


def older_connections_stay_open():
    edit(Fences._hello, "self._end(older)", "pass")
