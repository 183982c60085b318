"""The last epoch in which each node has served, as the replicated log records it.

A node appends its record, and waits for the commit, before it serves in an epoch. So every majority of the voters knows
it after an outage. A record that may be outdated is dropped, because the cluster waits for a node without one:

* A join that does not promise records drops the record of its node.
* A voter that has lost its log can help to elect a leader that lacks the newest records, so its join drops all of them.
  That applies until it has served again, which it records in the file ``complete`` in its directory.
* A stored snapshot may have no records.

The record is a further field of an entry that has no other effect.
"""

from __future__ import annotations

import logging
from pathlib import Path

from sheepdog.api import GroupMember, is_file, remove_path, sync_directory
from sheepdog_cluster_raft.files import overwrite
from sheepdog_cluster_raft.journal import LATEST, Frame, Latest, frames, pack

logger = logging.getLogger(__name__)

COMPLETE = "complete"
RECORDS, LOG_LOST = 1, 2  # the notes of a join

Epochs = dict[str, tuple[int, int]]
"""The cluster's ctime and the epoch, by node address. Other threads read it, so each change makes a new dict."""


def after_join(epochs: Epochs, joiner: GroupMember) -> Epochs:
    """The records that can still be trusted."""
    if LOG_LOST in joiner.notes:
        return {}
    return (
        epochs
        if RECORDS in joiner.notes
        else {node: one for node, one in epochs.items() if node != joiner.node.id.text}
    )


def pack_epochs(epochs: Epochs) -> bytes:
    """The last frame of a snapshot."""
    return pack([Frame.EPOCHS, epochs])


def unpack_epochs(snapshot: bytes) -> Epochs:
    found: Epochs = next((fields[1] for fields, _ in frames(snapshot) if fields[0] == Frame.EPOCHS), {})
    return {node: (ctime, epoch) for node, (ctime, epoch) in found.items()}


def is_complete(directory: Path) -> bool:
    """Whether the log of this voter has every entry that it has acknowledged. Call it before the server starts.

    :raises OSError: the disk cannot tell, or the log is incomplete and the marker file cannot be removed.
    """
    marker, journal = directory / COMPLETE, directory / "journal"
    if not is_file(marker):
        return False
    # Only ``latest`` reveals a journal that was cut short.
    if is_file(journal) and journal.stat().st_size and Latest.is_stored(directory):
        return True
    logger.warning("%s or %s is lost; this voter may have forgotten entries", journal, directory / LATEST)
    remove_path(marker)
    sync_directory(directory)
    return False


def note_complete(directory: Path) -> None:
    """Marks the log as complete, once the node serves in a running cluster. A failure only causes a longer wait."""
    try:
        if not is_file(directory / COMPLETE):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            overwrite(directory / COMPLETE, b"", flush=True)
    except OSError as error:
        logger.debug("cannot create %s: %s", directory / COMPLETE, error.strerror)
