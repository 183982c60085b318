"""Settings of the cluster: texts that operators have set, by subject and name (``metadata.settings`` of the daemon)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, TypeVar

T = TypeVar("T")

NAME_BYTES_MAX = 255
TEXT_BYTES_MAX = 4096
TOTAL_BYTES_MAX = 32 << 20
CHANGE_BYTES_MAX = 64 * 1024  # the size of the names and texts in one atomic change

LABELS = "labels"
LIMIT = "limit"
CACHE = "cache"  # WRITE_BACK, or no setting
WRITE_BACK, WRITE_THROUGH = "write-back", "write-through"
REPLICATED_ONLY = "Write-back caching needs a replicated volume, not an erasure-coded one"
SCHEDULE = "schedule"  # snapshots; named by the volume, or by a pattern of names
TASK = "task"  # commands of dog that are scheduled
RUN = "-run"  # suffix of those two subjects: the state of the schedule of that name
INCOMPLETE = "incomplete"
"""Why the volume cannot be opened now, in words that follow its name: ``is being restored from a backup``.

The text after ``DETAILS`` is private to the program that fills the volume.
"""
DETAILS = "\n"
STREAM_RESTORE = "is being restored from a stream"  # the one such note that a rollback removes

RENAMING = "renaming"  # a volume's name -> the name that it is being renamed to
RENAMED = "renamed"  # a volume's name -> its vids that probing from the name's hash does not find
FORMER = "former"  # a name that no volume has any more -> the one that it was changed to

TRASH_RETENTION = "trash-retention"  # one setting with an empty name: seconds
TRASHING = "trashing"  # the name of a volume on its way into the trash -> its id; out of it -> "+" and its id
TRASHED = "trashed"  # the id of a volume in the trash -> as ``model.trash.Trashed`` packs it
TRASHED_SETTING = "trashed-setting"  # that id, a slash and a subject -> the setting that the volume had

REVOKED = "revoked"  # named by an entry of the revocation list
LOCAL_ACCESS = "local-access"  # one setting with an empty name: the mode, and the group of the NBD socket
TOKEN = "token"  # the name of a token of the REST API -> its digest and what it allows, as JSON
HOST_CERTIFICATES = "host-certificates"  # a sheep's address -> the revocation keys of its last certificates, as lines

MAINTENANCE = "maintenance"  # a sheep's address -> as ``model.hosts.Maintenance`` packs it
DRAINING = "draining"  # a sheep's address -> the ``drain_zones`` that it must announce
DRAINING_DISK = "draining-disk"  # a sheep's address -> the path of the disk that it is to empty and unplug
DEGRADED_WRITES = "degraded-writes"  # one setting with an empty name: ON allows kept rings (``model.vacancies``)
SICK_HOSTS = "sick-hosts"  # a sheep's address -> ASIDE or SERVE; with an empty name, OFF means SERVE for all others
ON, OFF, ASIDE, SERVE = "on", "off", "aside", "serve"
REMOVED = "removed"  # named by the address of a sheep that the cluster does not expect to return
IDENTITY = "identity"  # the id of a volume, as ``model.stable_ids`` describes it
BACKED_UP = "backed-up"  # its last good backup, as ``model.protection`` packs it
MIRRORED = "mirrored"  # its last complete mirror state, likewise
REPOSITORY = "repository"  # a digest of a location for backups -> the id of the repository that was there last
ATTACHED = "attached"  # the hosts that may write to a volume, as ``model.attachments`` packs them
HOST_SECRETS = "host-secrets"  # an NVMe host's NQN -> what ``model.nvme.HostSecrets`` packs; no command returns it
MOVING = "moving"  # the redundancy that a volume is getting, as ``model.reshaping.Intent`` packs it
FLATTENING = "flattening"  # likewise for a clone that is being flattened
KEY_LOCK = "key-lock"  # the UUID of a LUKS2 header -> a random token of the command that is writing it
JOB = "job"  # the id of a job -> a ``model.jobs.JobRecord``
HOST = "host"  # a sheep's address -> a ``model.hosts.HostRow``
ID_USE = "id-use"  # a digest of a scope, or an empty name for the cluster -> samples (``model.id_forecast``)

# Each node writes these from its own state. They do not count against ``TOTAL_BYTES_MAX``, and no client sets them.
VID = ".vid"  # a vid, in hexadecimal -> its name, redundancy and placement
CODING = ".coding"  # an erasure policy byte, in hexadecimal -> its plugin and the form of its shards
SPENT = ".spent"  # a page of vids, in hexadecimal -> those of them that ``model.spent_ids`` describes
RECORDED = (VID, CODING, SPENT)

# What tenants have made and set. These are named by stable ids, so they need not follow a volume's name.
TENANT_BYTES = "tenant-bytes"  # a volume -> the two sizes between which its bytes count against a quota
TENANT_SNAPSHOT = "tenant-snapshot"  # a snapshot that a tenant has taken -> its tag, in hexadecimal
TENANT_LABELS = "tenant-labels"  # a volume -> those of its labels that a tenant has set
TENANT_CACHE = "tenant-cache"  # a volume -> its setting CACHE, as a tenant has left it
TENANT_HOSTS = "tenant-hosts"  # a volume -> who has restricted it, and the hosts that a tenant has attached
TENANT_ADOPTED = "tenant-adopted"  # a digest of a scope whose older volumes have been given these records
TENANT_SHARE = "tenant-share"  # a digest of a scope -> the volume ids that it has taken, and the limits that it keeps
TENANT_RESTRICTED = "tenant-restricted"  # a snapshot of a deleted volume -> ``model.ownership.Restrictions``
OF_TENANTS_VOLUMES = (TENANT_BYTES, TENANT_LABELS, TENANT_CACHE, TENANT_HOSTS)

OF_VOLUMES = (
    LABELS, LIMIT, SCHEDULE, SCHEDULE + RUN, INCOMPLETE, IDENTITY, BACKED_UP, MIRRORED, CACHE, ATTACHED, MOVING,
    FLATTENING,
)  # fmt: skip
"""The subjects whose rows are named by a volume, and follow it. A schedule named by a selector does not."""

ANY_VOLUME = -1  # in place of an expected vid: some working volume has the name


class Setting(NamedTuple):
    """A setting's text, or ``None`` if it was removed. A higher version is newer."""

    version: int
    text: str | None


class Change(NamedTuple):
    """A requested change of a setting.

    :param text: ``None`` removes the setting.
    :param version: the version that it replaces; 0 if the setting must not exist, ``None`` for any version.
    """

    subject: str
    name: bytes
    text: str | None
    version: int | None = None


def change_bytes(change: Change) -> int:
    """How much of ``CHANGE_BYTES_MAX`` a change takes."""
    return len(change.subject) + len(change.name) + len((change.text or "").encode()) + 32


def batches(changes: Iterable[Change]) -> Iterator[list[Change]]:
    """Splits changes into lists that can each be made at once."""
    return batches_by(changes, change_bytes)


def batches_by(items: Iterable[T], length: Callable[[T], int]) -> Iterator[list[T]]:
    """Splits the items into lists of at most ``CHANGE_BYTES_MAX``; a longer item gets a list of its own."""
    batch: list[T] = []
    size = 0
    for item in items:
        item_size = length(item)
        if batch and size + item_size > CHANGE_BYTES_MAX:
            yield batch
            batch, size = [], 0
        batch.append(item)
        size += item_size
    if batch:
        yield batch
