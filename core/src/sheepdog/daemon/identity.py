"""What a sheep stores about the identity and the age of its directories.

The *generation* of a host is a counter in its base directory. It grows while the host stores changes, and the other
hosts remember it (``cluster.generations``). A directory whose generation is lower than the one they remember is an old
copy. ``storage.disk_identity`` keeps the record in a file and extends it to the object disks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from sheepdog.model.findings import INCOMPLETE, Finding

# How the last membership ended, see ``HostRecord.ending``.
CRASHED, LEFT, SHUT_DOWN = "crashed", "left", "shut down"

ACCEPT_FILE = "sheepdog-accept"  # the operator wants the directory that contains it to be used as it is


class Seen(NamedTuple):
    """The newest generation that a host has announced, and the mount point of its base directory at that time."""

    generation: int
    mount: str


@dataclass(frozen=True, slots=True)
class HostRecord:
    """The persistent state of one host.

    :param ctime: identifies the cluster; 0 until the sheep has served for the first time.
    :param address: the address under which the sheep served last.
    :param last_clean_epoch: the newest epoch in which all members had finished recovery.
    :param incomplete: the host lacked objects for another reason than a change of members, such as a lost disk.
    :param ending: ``CRASHED`` is stored while the sheep serves, so it is what remains after a crash. ``LEFT`` means
        that the cluster may have continued without this sheep. ``SHUT_DOWN`` means that all members stopped together.
    :param seen: what each host has announced, by address.
    :param epoch: the epoch log of a thin node reaches at least so far.
    :param files: the state files that the node must have, separated by blanks (``storage.manifest``).
    """

    ctime: int = 0
    address: str = ""
    generation: int = 0
    last_clean_epoch: int = 0
    incomplete: bool = False
    ending: str = LEFT
    seen: Mapping[str, Seen] = field(default_factory=dict)
    epoch: int = 0
    files: str = ""


class Identity:
    """Keeps the record in memory, for simulations. The methods of subclasses may block."""

    def __init__(self) -> None:
        self.record = HostRecord()
        self.base = "its base directory"
        """The name of the base directory in messages."""
        self.mount = "/"
        """The mount point of the file system that contains the base directory."""
        self.accepted = False
        """The operator has accepted the base directory as it is."""
        self.was_member = False
        """The host has belonged to a cluster, even if its base directory is empty now."""
        self.found = Finding.NOTHING
        """What the node has found on its disks since it last stored its record."""

    @property
    def is_incomplete(self) -> bool:
        """Whether the host has to fetch objects that it once had."""
        return self.record.incomplete or bool(self.found & INCOMPLETE)

    def disk_ids(self, *, absent: bool) -> frozenset[str]:
        """The ids of the disks in use, or of those that the node would use again. Does not block."""
        return frozenset()

    def save(self, record: HostRecord) -> None:
        """Stores ``record`` durably. If its generation is new, every disk gets a new generation too.

        :raises ConfigError: the record cannot be written; the previous one is still valid.
        """
        self.record = record
        self.accepted = False
        self.found &= Finding.FEWER_DISKS

    def check_erasable(self, path: str) -> None:
        """:raises StoreError: the node cannot do without what is in the directory."""

    def disk_added(self, path: str) -> None:
        """Records durably that the empty directory is a disk of this host."""

    def disk_removed(self, path: str, failure: str | None) -> None:
        """Records durably that the disk is no longer used.

        :param failure: why it was taken out; ``None`` if the operator unplugged it.
        """

    def disks_wiped(self) -> None:
        """Labels the disks again after the store has erased them, perhaps with their labels."""

    def volatile(self) -> dict[str, str]:
        """The file system of each directory that does not outlast a reboot or its container. Does not block."""
        return {}

    def may_return(self, path: str) -> bool:
        """Whether the sheep should be restarted after this disk, its last one, has failed. Does not block."""
        return False


def is_unmounted(mount_before: str, mount_now: str) -> bool:
    """Whether a directory that was under ``mount_before`` has fallen through to a file system further up."""
    return mount_before != mount_now and mount_before.startswith(f"{mount_now.rstrip('/')}/")
