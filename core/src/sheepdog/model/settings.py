"""Settings of the cluster: texts that operators have set, by subject and name (``daemon.cluster.settings``)."""

from __future__ import annotations

from typing import NamedTuple

NAME_BYTES_MAX = 255
TEXT_BYTES_MAX = 4096
TOTAL_BYTES_MAX = 32 << 20
CHANGE_BYTES_MAX = 64 * 1024  # of names and texts that are changed at once

LABELS = "labels"
LIMIT = "limit"
CACHE = "cache"  # WRITE_BACK, or no setting
WRITE_BACK, WRITE_THROUGH = "write-back", "write-through"
SCHEDULE = "schedule"  # snapshots; named by the volume, or by a pattern of names
TASK = "task"  # commands of dog that are scheduled
RUN = "-run"  # behind the two: how the one of that name got on
INCOMPLETE = "incomplete"
"""Why nobody can open the volume now, as it follows on its name: ``is being restored from a backup``. Behind
``DETAILS`` stands what only whoever fills it understands."""
DETAILS = "\n"

RENAMING = "renaming"  # a volume's name -> the one that it is getting
RENAMED = "renamed"  # a volume's name -> numbers that its hash does not lead to
FORMER = "former"  # a name that no volume has any more -> the one that it was changed to

REVOKED = "revoked"  # named by an entry of the revocation list
LOCAL_ACCESS = "local-access"  # one setting with an empty name: the mode, and the group of the NBD socket
HOST_CERTIFICATES = "host-certificates"  # a sheep's address -> the revocation keys of its last certificates, as lines

IDENTITY = "identity"  # the id of a volume, which it gets when a program first needs one
BACKED_UP = "backed-up"  # its last good backup, as ``model.protection`` packs it
MIRRORED = "mirrored"  # its last complete mirror state, likewise
REPOSITORY = "repository"  # a digest of a location for backups -> the id of the repository that was there last
ATTACHED = "attached"  # the hosts that may write to a volume, as ``model.attachments`` packs them

SINCE_1_2 = (IDENTITY, BACKED_UP, MIRRORED, CACHE, ATTACHED)
OF_VOLUMES = (LABELS, LIMIT, SCHEDULE, SCHEDULE + RUN, INCOMPLETE, *SINCE_1_2)
"""Subjects whose names are volumes: they go with them."""

ANY_VOLUME = -1  # in place of an expected vid: some working volume has the name


class Change(NamedTuple):
    """A setting that is wanted.

    :param text: ``None`` for none.
    :param version: the one that it replaces, 0 if there must be none, ``None`` for whatever there is.
    """

    subject: str
    name: bytes
    text: str | None
    version: int | None = None
