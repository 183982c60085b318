"""What a module can do with volumes. Names and tags are bytes, as the inodes have them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Container, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

from sheepdog.contracts.command_fields import Answer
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
    """``own``, ``shared``: objects that it does not share with its ancestors, and those that it does; ``first``: the
    volume whose the first object is, 0 if there is none. All are ``None`` if they were not counted."""

    vid: int
    header: InodeHeader
    own: int | None = None
    shared: int | None = None
    first: int | None = None


class Sizes(NamedTuple):
    """Of a volume or snapshot, in the bytes of guests.

    :param inherited: the part of its objects that other vids have created, from 0 to 1.
    :param exact: ``False`` if whole objects of a thin cluster are counted, as during a recovery.
    """

    real: int
    exclusive: int
    inherited: float
    exact: bool


class KnownVids(Protocol):
    """What every member knows about all vids without reading an inode."""

    deleted: VidBitmap
    placing: Placing

    def get(self, vid: int) -> VdiState | None:
        """The state of one vid."""

    def named(self, name: bytes) -> list[VdiState]:
        """The volume and the snapshots that have this name."""

    def descends(self, vid: int, ancestor: int) -> bool:
        """Whether the volume was made on top of ``ancestor``, or of a descendant."""


class Catalog(Protocol):
    """Finds, continues and deletes volumes. Every operation can raise ``SheepdogError``."""

    def orders(self, schedule: Schedule | None = None) -> Orders:
        """The operations of front ends. Those for a tenant's schedule are limited to its scope and quota."""

    def listed(self) -> Awaitable[Sequence[ListedVdi]]:
        """Every volume and snapshot. It reads all inodes."""

    async def describe(self, identity: str, scope: Any) -> Answer:  # Any: as ``Command.scope``
        """The answer of the command ``describe`` for the volume with that id."""

    async def find(self, name: bytes, tag: bytes, snap_id: int, *, incomplete: bool = False) -> tuple[int, InodeHeader]:
        """The vid and header of a volume or snapshot. Do not call it with the lock.

        :param incomplete: also of a volume that is being filled.
        """

    async def lookup(self, lock: HeldLock, name: bytes, tag: bytes = b"", snap_id: int = 0, /) -> LookupResult:
        """What the name means, after all interrupted operations have been finished."""

    async def header(self, vid: int) -> InodeHeader:
        """The header of a vid. That of a deleted one is empty."""

    async def stored_header(self, vid: int) -> InodeHeader:
        """As ``header``, but that of a deleted vid has its snapshot id and its parent."""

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
        :param unit_shift: of its stripe unit, if it is not to inherit that.
        """

    async def retire(self, lock: HeldLock, vid: int, name: bytes, target: bytes, time_s: int) -> None:
        """The working volume is a snapshot of the name ``target``, with its former name as the tag. Can be repeated."""

    async def delete(self, lock: HeldLock, found: LookupResult, /, *, heir: bool = False) -> None:
        """The volume or snapshot is gone for good, and a job frees its objects.

        :param heir: another vid has its name by now, and keeps the settings.
        """

    def before_deletion(self, take: Callable[[HeldLock, LookupResult], Awaitable[bool]]) -> None:
        """``take`` precedes each deletion that is not permanent, and returns True if it has kept the volume."""

    def before_lookup(self, subject: str, finish: Callable[[HeldLock], Awaitable[None]]) -> None:
        """While the subject has rows, they record interrupted operations, and each lookup awaits ``finish`` first."""


class Placement(Protocol):
    """Changes how the objects of volumes are stored. Every operation can raise ``SheepdogError``."""

    async def sizes(self, vids: Sequence[int]) -> dict[int, Sizes]:
        """What these volumes and snapshots store."""

    async def plan(self, needed: float, disk_class: str, *, exact: bool = True) -> SpacePlan:
        """How full the disks would be with so many more bytes. Refuses with HALT if a node would be crowded."""

    async def take_room(self, size_bytes: int, disk_class: str, /) -> None:
        """Accounts for a write of background work. Raises ``StoreFull`` if that has to wait."""

    async def bind(self, policy: int) -> object:
        """Every member can read and write objects with that erasure policy."""

    def with_unit(self, wanted: CopyPolicy, /) -> CopyPolicy:
        """That redundancy with the stripe unit that a new volume would get."""

    async def unshare(
        self, header: InodeHeader, own: Container[int], report: Callable[[int, int], Awaitable[None]]
    ) -> bool:
        """Copies the objects of a working volume that belong to other vids than ``own``. Returns False if none does."""

    def retain(self, tokens: Collection[str]) -> None:
        """Only the moves with these tokens go on. This node removes what the others have staged."""

    async def recode(
        self, token: str, vids: Collection[int], wanted: CopyPolicy, report: Callable[[int, int], None], /
    ) -> bool:
        """Brings read-only vids closer to a redundancy. Returns False if all have it, and recovery has finished."""

    async def undo_raise(self, token: str, vids: Collection[int], wanted: CopyPolicy) -> None:
        """Gives the vids fewer replicas at once, if recovery has not yet made those that a move has added."""

    async def record_all(self) -> None:
        """The inodes of all recoded vids state their redundancy."""

    async def cancel_class_move(self, name: bytes, vid: int, /) -> Answer | None:
        """Undoes the volume's move to a disk class, if one is under way, and returns that job. Needs the lock."""
