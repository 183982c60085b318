"""Finds the volume or snapshot that a name means.

Lookups are optimistic: they run without the lock, and trust only a hit while no child is unfinished. Otherwise they
are repeated under the lock, so a lookup never falls between the two halves of a snapshot.
"""

from __future__ import annotations

import logging
import operator
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from sheepdog.daemon.control.catalog.pending_children import PendingChildren
from sheepdog.daemon.control.catalog.snapshot_names import SnapshotNames
from sheepdog.daemon.control.catalog.succession import present_vid
from sheepdog.daemon.control.catalog.unavailable_volumes import find_volume
from sheepdog.daemon.control.catalog.vdi_child import PendingChild, read_pending
from sheepdog.daemon.control.cluster.absentees import Absentees
from sheepdog.daemon.control.cluster.sequencer import ClusterLock, Sequencer
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.interfaces import Objects
from sheepdog.daemon.state import OK, SheepState
from sheepdog.errors import ClusterUnavailable, SheepdogError, VdiExists, VdiLocked
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import InodeHeader
from sheepdog.model.settings import DETAILS, INCOMPLETE, RENAMING
from sheepdog.model.vdi_lookup import LookupOutcome, LookupResult
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)


class HalfDone(Exception):
    """A lookup met the inode of a child that is not complete."""

    def __init__(self, vid: int, pending: PendingChild) -> None:
        super().__init__(vid)
        self.vid = vid
        self.pending = pending


class Lookups:
    """The reading half of ``Vdis``."""

    def __init__(
        self,
        state: SheepState,
        sequencer: Sequencer,
        objects: Objects,
        settings: Settings,
        half_done: PendingChildren,
        absentees: Absentees,
    ) -> None:
        self._absentees = absentees
        self.state = state
        self.sequencer = sequencer
        self.objects = objects
        self.settings = settings
        self.half_done = half_done
        self.snapshot_names = SnapshotNames()
        self.finishers: dict[str, Callable[[ClusterLock], Awaitable[None]]] = {}
        """The subject of settings that record an intent -> what finishes the operations that they name."""
        self._finishing = False

    async def header(self, vid: int) -> InodeHeader:
        """The header of a volume that is complete; one without a name for a deleted volume.

        :raises HalfDone: it is not complete.
        :raises SheepdogError: it cannot be read.
        """
        if vid in self.state.vdis.deleted:
            return InodeHeader(vdi_id=vid)
        header, pending = await read_pending(self.objects, vid)
        if pending is not None:
            raise HalfDone(vid, pending)
        return header

    async def stored_header(self, vid: int) -> InodeHeader:
        """The header as it is stored, which for a deleted volume still has its snapshot id and its parent."""
        return (await read_pending(self.objects, vid))[0]

    async def complete_header(self, vid: int) -> InodeHeader | None:
        """As ``header``; ``None`` while the volume is not complete."""
        try:
            return await self.header(vid)
        except HalfDone:
            return None

    async def _lookup(self, name: bytes, tag: bytes, snap_id: int, without: int = 0) -> LookupResult:
        names = self.snapshot_names

        async def read(vid: int) -> InodeHeader:
            if vid == without:
                return InodeHeader(vdi_id=vid)
            changes = names.changes
            header = await self.header(vid)
            names.learn(self.state.vdis, vid, header, changes)
            return header

        while True:
            result = await find_volume(self.state, read, name, tag, snap_id, known=names.headers)
            known = names.headers.get(result.vid)
            if result.header is None or result.header is not known:
                return result
            try:
                header = await self.header(result.vid)
                if (header.name, header.tag, header.snap_id) == (known.name, known.tag, known.snap_id):
                    return replace(result, header=header)
            except SheepdogError as error:
                logger.debug("vid=%x was known, and cannot be read now: %s", result.vid, error)
            names.forget(result.vid)

    async def lookup(
        self, lock: ClusterLock, name: bytes, tag: bytes = b"", snap_id: int = 0, *, without: int = 0
    ) -> LookupResult:
        """What the name means, under the cluster-wide lock. Unfinished children are resolved first.

        :param without: as if the volume of this number were deleted.
        """
        await self.half_done.resolve(lock, name)
        for subject, finish in self.finishers.items():
            if self.settings.of(subject) and not self._finishing:
                self._finishing = True
                try:
                    await finish(lock)
                finally:
                    self._finishing = False
        while True:
            try:
                result = await self._lookup(name, tag, snap_id, without)
                if result.outcome is not LookupOutcome.FOUND:
                    self.refuse_without_table()
                found = self.state.vdis.get(result.vid)
                if tag or snap_id or without or found is None or not await self._is_lost_unfinished(name, result):
                    return result
                await self.half_done.forget_lost(lock, found)
            except HalfDone as half:
                self.half_done.refuse_blocked(partial(operator.eq, half.vid))
                await self.half_done.complete(lock, half.vid, half.pending)

    async def _is_lost_unfinished(self, name: bytes, result: LookupResult) -> bool:
        """Whether the result is a child whose inode is lost or corrupt, while the volume before it is still writable.

        No guest has used such a child, because that volume becomes a snapshot before the child is complete. Without
        flushes, a power loss can undo that step, so an inode that still exists stays.
        """
        if result.unreadable is None or not self.state.thin:
            return False
        if not self.state.flushes and result.unreadable.result != Result.NO_OBJ:
            return False
        if not (result.header and result.header.parent_vdi_id) or await self._absentees.of([inode_oid(result.vid)]):
            return False
        before = await self._lookup(name, b"", 0, result.vid)
        return before.outcome is LookupOutcome.FOUND and before.unreadable is None

    def _in_between(self) -> bool:
        """Whether an unfinished operation may be about to change what a name means."""
        return bool(self.half_done.known) or any(map(self.settings.of, self.finishers))

    async def find(self, name: bytes, tag: bytes, snap_id: int, *, incomplete: bool = False) -> tuple[int, InodeHeader]:
        """The volume or snapshot meant, by an optimistic lookup.

        :param incomplete: also one that is being filled.
        :raises VdiNotFound: no such name.
        :raises TagNotFound: no such snapshot.
        :raises VdiLocked: what the volume has to contain is still on its way.
        :raises SheepdogError: an inode cannot be read.
        """
        if not incomplete:
            self.refuse_incomplete(name, tag, snap_id)
        if not self._in_between():
            try:
                result = await self._lookup(name, tag, snap_id)
                if result.outcome is LookupOutcome.FOUND and not self._in_between():
                    return result.found()
            except (HalfDone, SheepdogError) as error:
                logger.debug("repeating the lookup of %r under the cluster-wide lock: %r", name, error)
        async with self.sequencer.exclusive() as lock:
            return (await self.lookup(lock, name, tag, snap_id)).found()

    def refuse_without_table(self) -> None:
        """While a cluster waits for its members, the volume table may be empty. What it lacks may exist then.

        :raises ClusterUnavailable: that is so.
        """
        if self.state.ctime and self.state.status is not OK:
            raise ClusterUnavailable("the cluster is waiting for members; see 'dog cluster health'")

    def refuse_incomplete(self, name: bytes, tag: bytes, snap_id: int) -> None:
        """Refuses a volume that is being filled. Its snapshots are complete.

        :raises VdiLocked: this is one; the message says why.
        """
        why = None if tag or snap_id else self.settings.text(INCOMPLETE, name)
        if why is not None:
            raise VdiLocked(f"volume {name.decode(errors='replace')} {why.partition(DETAILS)[0]}")

    def refuse_renaming(self, name: bytes) -> None:
        """A rename that cannot be completed yet keeps both names, because it will take every volume that has one.

        :raises VdiExists: this is such a name.
        """
        for old, intent in self.settings.of(RENAMING).items():
            if name in (old, encode_name(intent.text or "")):
                raise VdiExists(f"the rename of {decode_name(old)} to {intent.text} is not complete yet")

    async def present(self, vid: int) -> int:
        """The vid that a working volume has now.

        :raises VdiNotFound: it was deleted.
        """
        return await present_vid(vid, self.state.vdis, self.stored_header, lambda name: self.find(name, b"", 0))
