"""What a module can do with volumes. Names and tags are bytes, as the inodes have them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Container, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from sheepdog.contracts.command_fields import Answer
from sheepdog.contracts.modules.tables import TextTable
from sheepdog.contracts.orders import Orders
from sheepdog.model.capacity import SpacePlan
from sheepdog.model.inode import InodeHeader
from sheepdog.model.placement import Placing
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.schedule import Schedule
from sheepdog.model.vdi_lookup import LookupResult
from sheepdog.model.vdi_state import VdiState
from sheepdog.model.vid_bitmap import VidBitmap

HeldLock: TypeAlias = Any  # Any: a module only passes it on
"""What ``async with context.lock()`` yields. The operations that take it need the cluster-wide lock."""


class ListedVdi(NamedTuple):
    """A volume or snapshot in a listing. The last three fields are ``None`` if the objects were not counted.

    :param own: the number of objects that it does not share with its ancestors.
    :param shared: the number of objects that it shares with them.
    :param first: the vid that owns its first object; 0 if there is none.
    """

    vid: int
    header: InodeHeader
    own: int | None = None
    shared: int | None = None
    first: int | None = None


class Sizes(NamedTuple):
    """The space of a volume or snapshot in bytes, without redundancy.

    :param inherited: the part of its objects that other vids have created, from 0 to 1.
    :param exact: ``False`` if whole objects of a thin cluster are counted, as during a recovery.
    """

    real: int
    exclusive: int
    inherited: float
    exact: bool


class DeletedVolume(Protocol):
    """A module's record of a deleted volume that it can bring back."""

    @property
    def id(self) -> str:
        """The id that the volume had."""

    @property
    def name(self) -> str:
        """The name that it had."""

    @property
    def size_bytes(self) -> int:
        """The size that a guest saw."""

    @property
    def vid(self) -> int:
        """The vid that has its data."""


D = TypeVar("D", bound=DeletedVolume)


class KnownVids(Protocol):
    """What every member knows about all vids without reading an inode."""

    deleted: VidBitmap
    placing: Placing

    def get(self, vid: int) -> VdiState | None:
        """The state of one vid."""

    def named(self, name: bytes) -> list[VdiState]:
        """The volume and the snapshots that have this name."""

    def descends(self, vid: int, ancestor: int) -> bool:
        """Whether the volume descends from ``ancestor``, directly or indirectly."""


class Catalog(Protocol):
    """Finds, creates and deletes volumes. Every operation can raise ``SheepdogError``."""

    def orders(self, schedule: Schedule | None = None) -> Orders:
        """The management commands of front ends. With a tenant's schedule, its scope and quota apply."""

    def listed(self) -> Awaitable[Sequence[ListedVdi]]:
        """Every volume and snapshot. It reads all inodes."""

    async def describe(self, identity: str, scope: Any) -> Answer:  # Any: as ``Command.scope``
        """The answer of the command ``describe`` for the volume with that id."""

    async def find(self, name: bytes, tag: bytes, snap_id: int, *, incomplete: bool = False) -> tuple[int, InodeHeader]:
        """The vid and header of a volume or snapshot. Do not call it while holding the cluster-wide lock.

        :param incomplete: also find a volume that is being filled.
        """

    async def lookup(self, lock: HeldLock, name: bytes, tag: bytes = b"", snap_id: int = 0, /) -> LookupResult:
        """Finishes all interrupted operations, and then looks up the name."""

    async def header(self, vid: int) -> InodeHeader:
        """The inode header of a vid. It is empty if the vid is deleted."""

    async def stored_header(self, vid: int) -> InodeHeader:
        """As ``header``, but the header of a deleted vid keeps its snapshot id and its parent."""

    async def snapshots(self, name: bytes) -> list[InodeHeader]:
        """The snapshots that have the name. One whose inode is unavailable has no time of creation."""

    async def guest_bytes(self, header: InodeHeader) -> int:
        """The size that a guest sees, which excludes a LUKS header."""

    def refuse_incomplete(self, name: bytes, tag: bytes, snap_id: int) -> None:
        """:raises VdiLocked: the volume is being filled."""

    async def continue_from(
        self,
        lock: HeldLock,
        base: InodeHeader,
        found: LookupResult,
        working: int = 0,
        /,
        *,
        unit_shift: int | None = None,
    ) -> InodeHeader:
        """Makes a working volume on top of ``base``, with the name and redundancy in that header.

        :param found: the lookup of that name.
        :param working: the vid that has the name now, and becomes a snapshot.
        :param unit_shift: the shift of its stripe unit; ``None`` inherits it.
        """

    async def retire(self, lock: HeldLock, vid: int, name: bytes, target: bytes, time_s: int) -> None:
        """Turns the working volume into a snapshot of ``target``, with its former name as the tag. Idempotent."""

    async def delete(self, lock: HeldLock, found: LookupResult, /, *, heir: bool = False) -> None:
        """Deletes the volume or snapshot permanently. A job frees its objects.

        :param heir: another vid has its name by now, and keeps the settings.
        """

    def before_deletion(self, take: Callable[[HeldLock, LookupResult], Awaitable[bool]]) -> None:
        """Calls ``take`` before each deletion that is not permanent. It returns True if it has kept the volume."""

    def add_retained(self, table: TextTable[D], prefix: bytes, setting: Callable[[str, str], str | None]) -> None:
        """Declares that the table has deleted volumes by id. Listings hide them, and quotas and shares count them.

        :param prefix: the module has retired each volume to the name that consists of this and the id.
        :param setting: ``setting(id, subject)`` is the text of a setting that the volume had, such as its labels.
        """

    def before_lookup(self, subject: str, finish: Callable[[HeldLock], Awaitable[None]]) -> None:
        """Makes each lookup await ``finish`` first while the subject has rows, which record interrupted operations."""


class Placement(Protocol):
    """Changes how the objects of volumes are stored. Every operation can raise ``SheepdogError``."""

    async def sizes(self, vids: Sequence[int]) -> dict[int, Sizes]:
        """The space that these volumes and snapshots take."""

    async def plan(self, needed: float, disk_class: str, *, exact: bool = True) -> SpacePlan:
        """How full the disks would be with ``needed`` more bytes. Refuses with HALT if a node would be too full."""

    async def take_room(self, size_bytes: int, disk_class: str, /) -> None:
        """Accounts for a write of background work. Raises ``StoreFull`` if that has to wait."""

    async def bind(self, policy: int) -> object:
        """Ensures that every member can read and write objects with that erasure policy."""

    def with_unit(self, wanted: CopyPolicy, /) -> CopyPolicy:
        """That redundancy with the stripe unit that a new volume would get."""

    async def unshare(
        self, header: InodeHeader, own: Container[int], report: Callable[[int, int], Awaitable[None]]
    ) -> bool:
        """Copies the objects of a working volume whose owner is not in ``own``. Returns False if there are none."""

    def retain(self, tokens: Collection[str]) -> None:
        """Lets only the moves with these tokens continue, and removes what other moves have staged on this node."""

    async def recode(
        self, token: str, vids: Collection[int], wanted: CopyPolicy, report: Callable[[int, int], None], /
    ) -> bool:
        """Takes one step of converting read-only vids to ``wanted``. Returns False once they and recovery are done."""

    async def undo_raise(self, token: str, vids: Collection[int], wanted: CopyPolicy) -> None:
        """Lowers the vids' number of replicas at once, if recovery has not yet created those that a move added."""

    async def record_all(self) -> None:
        """Writes the redundancy of each recoded vid to its inode."""

    async def cancel_class_move(self, name: bytes, vid: int, /) -> Answer | None:
        """Cancels the volume's move to a disk class, if any, and returns that job. Needs the cluster-wide lock."""
