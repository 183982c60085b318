"""The interface between the catalogue and the open volumes above it.

Open volumes call ``VdiControl``, which ``admin.volume_control`` implements. The catalogue calls back through
``MapLeaseListener`` and ``VolumeListener`` when the cluster changes a volume.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Container, Sequence
from typing import Protocol

from sheepdog.contracts.modules.volumes import ListedVdi as ListedVdi
from sheepdog.contracts.services import VolumeInfo
from sheepdog.encryption.luks import Header
from sheepdog.errors import InvalidParameters
from sheepdog.model.inode import InodeHeader
from sheepdog.model.snapshot_diff import ChangedRange


class VolumeContents:
    """What management commands need of the data in volumes. This base class has no data path: nothing is encrypted."""

    async def luks(self, vdi: ListedVdi, *, quick: bool = False) -> Header | None:
        """The header of an encrypted volume or snapshot; ``None`` for a plain one.

        :param quick: reads little, and takes a damaged header for none.
        """
        return None

    async def read_start(self, header: InodeHeader, length: int) -> bytes:
        """The first bytes of a working volume, as they are stored."""
        raise InvalidParameters("this sheep cannot read volumes")

    async def write_start(self, header: InodeHeader, data: bytes) -> None:
        """Makes these the first bytes of a working volume, durably."""
        raise InvalidParameters("this sheep cannot write volumes")

    async def changes(self, snapshot: VolumeInfo, base: VolumeInfo, offset: int) -> tuple[Sequence[ChangedRange], int]:
        """Some of the ranges that differ between two snapshots, and the offset at which to continue; 0 at the end."""
        raise InvalidParameters("this sheep cannot compare snapshots")

    async def unshare(
        self, header: InodeHeader, own: Container[int], report: Callable[[int, int], Awaitable[None]]
    ) -> bool:
        """Copies the objects of a working volume that belong to other vids than ``own``. Returns False if none does.

        :param report: is told how many objects are done, of how many. It may end the work by raising.
        """
        raise InvalidParameters("this sheep cannot write volumes")


class VdiControl(Protocol):
    """Names, numbers, locks and maps of VDIs."""

    async def lookup(self, name: bytes, tag: bytes, snapid: int) -> int:
        """The vid. Never falls between the two halves of a snapshot.

        :raises VdiNotFound: no such name.
        :raises TagNotFound: no such snapshot of the name.
        """

    def is_tenants_volume(self, name: bytes) -> bool:
        """Whether a tenant has created the volume of that name."""

    def present_name(self, name: bytes) -> bytes:
        """The current name of the VDI that had this name last. A name in use, or never used, is returned as it is."""

    async def present(self, vid: int) -> int:
        """The current vid of a working VDI. It differs from ``vid`` if snapshots were taken since.

        :raises VdiNotFound: it was deleted, whether or not there is another one of its name.
        """

    async def lock(self, name: bytes) -> None:
        """Locks the working VDI for this sheep, in clusters formatted with locks.

        The lock follows the working VDI when a snapshot gives it a new number; ``release`` of either number ends it.

        :raises VdiLocked: it is locked already.
        """

    async def keep_lock(self, vid: int) -> None:
        """Checks that this sheep still has the lock that ``lock`` took, or has regained it after rejoining.

        :raises VdiLocked: another sheep has it now.
        """

    async def release(self, vid: int) -> None:
        """Releases the lock that ``lock`` took. It does nothing if there is none."""

    def unlocked(self, vid: int) -> bool:
        """Whether no sheep holds a lock of the VDI, as far as this sheep knows."""

    async def list_vdis(self) -> Sequence[ListedVdi]:
        """Every VDI and snapshot that is not deleted."""

    def readonly(self, vid: int) -> bool:
        """Whether this sheep knows by now that the VDI is a snapshot."""

    def owner_of_copy(self, vid: int, source: int) -> int:
        """The map entry for the volume's copy of an object of ``source``: its vid, or that of an overlay."""

    def copy_shares(self, vid: int, source: int) -> bool:
        """Whether that copy is placed like its source, so that a thin cluster shares all its blocks."""

    def inherited(self, vid: int) -> Collection[int]:
        """The deleted ancestors whose objects no other volume can name, except the volume's own descendants."""

    def thin(self) -> bool:
        """Whether the cluster is thin."""

    def serving(self) -> bool:
        """Whether this sheep is certainly a member, so that its volume table is valid."""

    def now(self) -> float:
        """The monotonic clock, in seconds."""

    def map_lease(self, vid: int) -> int:
        """0 while this gateway lacks the VDI's map lease, or else a number that changes each time it gets the lease."""

    def map_contended(self, vid: int) -> bool:
        """Whether others wait for the lease, which is this gateway's."""

    async def acquire_map_lease(self, vid: int, *, wait: bool = True) -> bool:
        """Acquires the VDI's map lease. Without ``wait``, returns False if another party has it.

        :raises SheepdogError: it is no working VDI, or this sheep no member.
        """

    async def release_map_lease(self, vid: int) -> None:
        """Lets the next gateway change the map. Harmless without the lease."""


class MapLeaseListener:
    """A party in this sheep that holds map leases (``map_leases``). This base class ignores all events."""

    def map_wanted(self, vid: int) -> None:
        """Another party waits for the map lease of the VDI, which is ours."""

    def rejoined(self) -> None:
        """This sheep has rejoined. It has lost all its leases, and any VDI may have changed meanwhile."""


class VolumeListener(MapLeaseListener):
    """The further events that open volumes must get, at once and in the order in which all members see them."""

    def continued(self, retired: int, vid: int) -> None:
        """The volume that has become the snapshot ``retired`` continues as ``vid``."""

    def retiring(self, vid: int) -> None:
        """The VDI is becoming a snapshot."""

    def deleted(self, vid: int, *, was_snapshot: bool = False) -> None:
        """The VDI was deleted."""

    def formatted(self) -> None:
        """The cluster was formatted, so all VDIs are gone."""

    def renamed(self, name: bytes, target: bytes) -> None:
        """The working volume ``name`` was renamed to ``target``."""

    def changed(self, vid: int) -> None:
        """The VDI's size or number of copies has changed."""

    def users(self, vid: int) -> Sequence[str]:
        """Names the clients that have the VDI open through this sheep."""
        return ()

    def hosts(self) -> Sequence[tuple[int, str]]:
        """(vid, ``Client.host``) of each client that has a working volume open through this sheep."""
        return ()
