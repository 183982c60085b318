"""Finds a VDI's vid from its name, by open addressing with linear probing over 2^24 numbers.

All VDIs of one name are in a run of used numbers that starts at the hash of the name, mixed with colliding ones.
Numbers are never freed, so the run never shrinks. The search goes down from the end of the run, and therefore finds the
newest VDI of a name first. The next VDI of that name gets the free number after the run. If vids are recycled, runs
have gaps, so the search examines every used number, and the next VDI gets the lowest free one. See
docs/reference/data-model.md#names-and-lookup.

``lookup`` is a generator, so that both async and blocking code can drive it. It yields the vid of each inode that it
needs, and is sent the header.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import chain

from sheepdog.errors import RequestError, SheepdogError, TagNotFound, VdiNotFound
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import Vid, inode_oid
from sheepdog.model.inode import InodeHeader
from sheepdog.model.limits import VID_MAX
from sheepdog.model.vid_bitmap import VidBitmap

_FULL_VDI = 0x13
_VDI_READ = 0x0A


class LookupOutcome(Enum):
    """How a lookup ended."""

    FOUND = "found"
    NO_VDI = "no vdi"
    NO_TAG = "no tag"
    FULL = "no number is free"


@dataclass(frozen=True, slots=True)
class LookupResult:
    """What a lookup found.

    :param vid: of the VDI that matched; with NO_VDI the newest snapshot of the name (its working VDI was deleted), or
        0.
    :param header: of ``vid``, ``None`` when that is 0.
    :param free: the number for the next VDI of this name; 0 when none is free.
    :param next_snap_id: the snap_id of the next VDI of this name (of a lookup without tag and snapshot id).
    :param unreadable: why the inode cannot be read. ``header`` then has what the volume table knows: name, snapshot id,
        redundancy.
    """

    outcome: LookupOutcome
    vid: int = 0
    header: InodeHeader | None = None
    free: int = 0
    next_snap_id: int = 1
    unreadable: SheepdogError | None = None

    def found(self) -> tuple[int, InodeHeader]:
        """(vid, header) of what was asked for.

        :raises VdiNotFound: NO_VDI.
        :raises TagNotFound: NO_TAG.
        :raises RequestError: no number is free (FULL_VDI); or it exists and cannot be read (VDI_READ).
        """
        if self.unreadable is not None:
            error = RequestError(f"vid={self.vid:x} cannot be read: {self.unreadable}", result=_VDI_READ)
            error.objects = (inode_oid(self.vid),)
            raise error from None
        if self.outcome is LookupOutcome.FOUND and self.header is not None:
            return self.vid, self.header
        if self.outcome is LookupOutcome.NO_TAG:
            raise TagNotFound("no snapshot of that tag or id")
        if self.outcome is LookupOutcome.FULL:
            raise RequestError("every vdi number is in use", result=_FULL_VDI)
        raise VdiNotFound("no vdi of that name")


def lookup(
    name: bytes,
    tag: bytes,
    snap_id: int,
    *,
    in_use: VidBitmap,
    deleted: VidBitmap | None = None,
    recycle: bool = False,
    strays: Sequence[int] = (),
) -> Generator[Vid, InodeHeader, LookupResult]:
    """Finds the VDI with a name, tag and snapshot id. Yields each vid whose header it needs.

    Without tag and snapshot id the working VDI is meant. With both, either may match. An error thrown into the
    generator ends the lookup, so a header that cannot be read is never taken for "no such VDI".

    :param in_use: numbers ever given to a VDI (with recycling: not freed yet).
    :param deleted: numbers of deleted VDIs. Their headers are needed only with recycling.
    :param recycle: the cluster was formatted with recycling of vids.
    :param strays: further numbers of VDIs that may have been renamed to that name.
    """
    candidates: Iterator[int]
    free: int | None
    if recycle:
        free = in_use.first_clear(1)
        candidates = _all_used(in_use, deleted)
    else:
        left = vdi_hash(name) or 1
        free = in_use.first_clear(left)
        if free is not None:
            candidates = _undeleted(left, free - 1, deleted)
        elif (free := in_use.first_clear(1)) is not None:
            candidates = chain(_undeleted(1, free - 1, deleted), _undeleted(left, VID_MAX, deleted))
    if free is None:
        return LookupResult(LookupOutcome.FULL)

    wants_snapshot = bool(tag) or snap_id != 0
    if strays:
        # After a rename, the order of the vids does not show which is the newest.
        found = []
        for vid in dict.fromkeys((*strays, *candidates)):
            header = yield Vid(vid)
            if header.name == name:
                found.append((header.is_snapshot, -header.snap_id, vid, header))
        candidates = (vid for _, _, vid, _ in sorted(found, key=lambda one: one[:3]))
    wrong_tag = False
    for vid in candidates:
        header = yield Vid(vid)
        if header.name != name:
            continue
        if wants_snapshot:
            if not header.is_snapshot:
                wrong_tag = True
            elif (header.tag and header.tag == tag) or snap_id == header.snap_id:
                return LookupResult(LookupOutcome.FOUND, vid, header, free, header.snap_id + 1)
            continue
        outcome = LookupOutcome.NO_VDI if header.is_snapshot else LookupOutcome.FOUND
        return LookupResult(outcome, vid, header, free, header.snap_id + 1)
    return LookupResult(LookupOutcome.NO_TAG if wrong_tag else LookupOutcome.NO_VDI, free=free)


def _undeleted(first: int, last: int, deleted: VidBitmap | None) -> Iterator[int]:
    """The numbers from ``last`` down to ``first``, without the deleted ones."""
    run = VidBitmap()
    run.add_range(range(first, last + 1))
    return (run if deleted is None else run.without(deleted)).descending()


def _all_used(in_use: VidBitmap, deleted: VidBitmap | None) -> Iterator[int]:
    """Every number in either set, the highest first."""
    if deleted is None:
        return (vid for vid in in_use.descending() if vid)
    either = in_use.copy()
    either.update(deleted)
    return (vid for vid in either.descending() if vid)
