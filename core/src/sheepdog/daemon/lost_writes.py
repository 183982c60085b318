"""Decides whether a node may start after a write log was damaged, so that any shard may lack acknowledged writes."""

from __future__ import annotations

from sheepdog.daemon.catalog.vid_rows import unpack_row
from sheepdog.daemon.compat.release_1_2 import known_volumes
from sheepdog.daemon.identity import ACCEPT_FILE, Identity
from sheepdog.daemon.metadata import log
from sheepdog.daemon.storage.manifest import is_only_storage_node
from sheepdog.daemon.storage.opening import LocalStores
from sheepdog.daemon.storage.storedir import StoreDirectory
from sheepdog.errors import ConfigError
from sheepdog.model.settings import VID

NAMED_MAX = 5


def report_losses(stores: LocalStores, storedir: StoreDirectory, identity: Identity) -> None:
    """Records in ``identity`` which damage the opening of the store has found, so that recovery repairs it.

    :raises ConfigError: as ``check_lost_writes``.
    """
    if stores.is_outdated:
        check_lost_writes(storedir, accepted=identity.accepted)
        identity.disk_lost = identity.disk_outdated = True
    if stores.has_lost:
        identity.disk_lost = identity.disks_moved = True


def check_lost_writes(storedir: StoreDirectory, *, accepted: bool) -> None:
    """:raises ConfigError: no other host may have some of those writes, and the operator has not accepted that."""
    if accepted:
        return
    if is_only_storage_node(storedir):
        reason = "no other host has stored objects with this one"
    elif names := _single_replica_volumes(storedir):
        more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
        reason = f"no other host has a replica of {', '.join(map(repr, names[:NAMED_MAX]))}{more}"
    else:
        return
    raise ConfigError(
        f"a write log is damaged, and {reason}. Such volumes may lack the writes of the last half minute before the "
        f"crash. To use them anyway: touch {storedir.base}/{ACCEPT_FILE}"
    )


def _single_replica_volumes(storedir: StoreDirectory) -> list[str]:
    config = storedir.read_config()
    if config is None:
        return []
    stored = log.newest(storedir.read_metadata(), config.ctime)
    rows = stored.rows.texts(VID) if stored else {}
    states = (
        map(unpack_row, rows.values())
        if rows
        else known_volumes.unpack(storedir.read_known_volumes(), config.ctime).values()
    )
    return sorted({one.name.decode(errors="replace") for one in states if one and one.name and one.copies == 1})
