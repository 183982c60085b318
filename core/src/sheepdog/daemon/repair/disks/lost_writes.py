"""Decides whether a node may start after a write log was damaged, so that any shard may lack acknowledged writes."""

from __future__ import annotations

import logging
from contextlib import suppress

from sheepdog.daemon.control.catalog.vid_rows import unpack_row
from sheepdog.daemon.control.metadata import log
from sheepdog.daemon.data.storage.manifest import is_only_storage_node
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.edges.opening import LocalStores
from sheepdog.daemon.identity import ACCEPT_FILE
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.errors import ConfigError
from sheepdog.model.findings import Finding
from sheepdog.model.settings import VID

logger = logging.getLogger(__name__)

NAMED_MAX = 5


def losses_of(stores: LocalStores, storedir: StoreDirectory, *, accepted: bool) -> Finding:
    """The damage that the opening of the store has found.

    :raises ConfigError: as ``check_lost_writes``.
    """
    found = Finding.LOST | Finding.MOVED if stores.has_lost else Finding.NOTHING
    if stores.is_outdated:
        check_lost_writes(storedir, accepted=accepted)
        found |= Finding.LOST | Finding.OUTDATED
    return found


def note_torn_log(notes: Notes) -> None:
    """Records that this node may lack its last acknowledged writes (``recovery.unproven``)."""
    logger.info("a write log ends with a torn record; this node prefers the replicas of other nodes for now")
    notes.progress.unproven = True
    if notes.progress.ctime:  # otherwise the file is lost, and the next start must notice that too
        with suppress(ConfigError):  # a full disk must not keep the node from starting
            notes.save()


def check_lost_writes(storedir: StoreDirectory, damage: str = "", *, accepted: bool) -> None:
    """Is called with the ``damage`` before the node gives a file up, and without it at each start afterwards.

    :raises ConfigError: no other host may have some of those writes, and the operator has not accepted that.
    """
    if accepted:
        return
    if is_only_storage_node(storedir):
        reason = "no other host has stored objects with this one"
    elif names := _single_replica_volumes(storedir):
        more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
        reason = f"no other host has a replica of {', '.join(map(repr, names[:NAMED_MAX]))}{more}"
    else:
        return
    kept = "The node has left the file as it is, so start it again if the disk recovers. " if damage else ""
    raise ConfigError(
        f"{damage or 'a write log is damaged'}, and {reason}. {kept}Without that file, such volumes may lack writes; a "
        f"log has those of the last half minute before a crash. To use them anyway: touch {storedir.base}/{ACCEPT_FILE}"
    )


def _single_replica_volumes(storedir: StoreDirectory) -> list[str]:
    config = storedir.read_config()
    if config is None:
        return []
    stored = log.newest(storedir.read_metadata(), config.ctime)
    states = map(unpack_row, stored.rows.texts(VID).values() if stored else ())
    return sorted({one.name.decode(errors="replace") for one in states if one and one.name and one.copies == 1})
