"""Backups of many volumes in a directory or an S3 bucket: incremental, deduplicated, compressed, encrypted if wanted.

Any program can use this engine. It needs a backup repository (``open_place``, ``open_vault``) and a cluster with the
interfaces in ``cluster``, such as ``sheepdog.client.states.VolumeStates``. docs/backup.md describes the commands.
"""

from sheepdog_backup.checking import Cost, Findings, check, remove_damaged
from sheepdog_backup.comparing import compare, snapshot_of
from sheepdog_backup.forgetting import forget, free
from sheepdog_backup.history import Ambiguous
from sheepdog_backup.listing import find, find_all, newest, of_volume
from sheepdog_backup.manifests import Backup, Snapshot, known, time_of
from sheepdog_backup.places import NoRepository, Place, PlaceError, open_place
from sheepdog_backup.ranges import Range
from sheepdog_backup.restoring import Lost, Restoration, not_later
from sheepdog_backup.saving import Details, Saved, Saving
from sheepdog_backup.vault import Damaged, Locked, Vault, change_passphrase, open_vault
from sheepdog_backup.visits import Busy

__all__ = [
    "Ambiguous",
    "Backup",
    "Busy",
    "Cost",
    "Damaged",
    "Details",
    "Findings",
    "Locked",
    "Lost",
    "NoRepository",
    "Place",
    "PlaceError",
    "Range",
    "Restoration",
    "Saved",
    "Saving",
    "Snapshot",
    "Vault",
    "change_passphrase",
    "check",
    "compare",
    "find",
    "find_all",
    "forget",
    "free",
    "known",
    "newest",
    "not_later",
    "of_volume",
    "open_place",
    "open_vault",
    "remove_damaged",
    "snapshot_of",
    "time_of",
]
