"""Deletes volumes in the background.

The first phase clears the name in the inode and tells all members (``vdi.DELETING``): the volume no longer exists, and
its name is free. The second phase frees its objects. The sheep that took the request does that, or the oldest member if
that sheep leaves; the client need not wait. The last step sets the size in the inode to 0 (``vdi.DELETED``).

An inode with a size but no name therefore still holds objects. After a restart of all sheep, the oldest member searches
the inodes of deleted volumes for these.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.modules.jobs import Kind, Progress, Work
from sheepdog.daemon.control.catalog.pending_children import DELETED, PendingChildren
from sheepdog.daemon.control.catalog.returned_references import ReturnedReferences
from sheepdog.daemon.control.catalog.unavailable_volumes import presumed
from sheepdog.daemon.control.catalog.vdi_reclaim import Reclaimer
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import ClusterLock, Sequencer
from sheepdog.daemon.control.jobs.runner import Runner
from sheepdog.daemon.interfaces import Objects
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.vdi_table import Going
from sheepdog.errors import ObjectAbsent, ObjectNotFound, ProtocolError, SheepdogError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import FIELDS_BYTES, InodeHeader
from sheepdog.model.jobs import FAILED
from sheepdog.model.node import NodeId
from sheepdog.model.vdi_lookup import LookupResult
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

DELETING = "vdi.deleting"  # the volume is deleted, but its objects are not freed yet
SEARCHED = "vdi.searched"  # the inodes of deleted volumes have been searched

SEARCH = Work("free-search", "search for interrupted deletions")
_ID = re.compile(r"free-([0-9a-f]{1,6})")
ATTEMPTS_MAX = 5  # to read an inode that no member has now
POLL_S = 0.2


def to_delete(found: LookupResult) -> int:
    """The vid of the volume that was found. An unreadable volume can be deleted too.

    :raises RequestError: none was found.
    """
    return found.vid if found.unreadable is not None else found.found()[0]


def _work(vid: int, node: NodeId | None) -> Work:
    return Work(f"free-{vid:x}", f"freeing of the deleted vid {vid:x}", node=node)


class Deletions(Kind):
    """Frees the objects of deleted volumes, and tracks the progress."""

    name = "deletion"
    pause_s_max = 60.0
    quiet = postponable = True

    def __init__(
        self,
        state: SheepState,
        membership: Membership,
        sequencer: Sequencer,
        barrier: Barrier,
        objects: Objects,
        reclaimer: Reclaimer,
        half_done: PendingChildren,
        runner: Runner,
    ) -> None:
        self._state = state
        self._membership = membership
        self._sequencer = sequencer
        self._barrier = barrier
        self._objects = objects
        self._reclaimer = reclaimer
        self._half_done = half_done
        self._runner = runner
        self._unsearched = False  # replicated: there may be more than ``state.vdis.going`` says
        self._freed_since: set[int] = set()  # vids that are known to be freed, while the search lasts
        self._ended = anyio.Event()
        self._returned = ReturnedReferences(state, sequencer, objects, half_done)
        self._returning = anyio.Lock()
        self._clearing: set[int] = set()  # the deleted volumes that have returned their references
        self.on_ended: list[Callable[[], None]] = []
        """Are called on every member when the objects of a volume have been freed."""
        sequencer.register(SEARCHED, self._apply_searched)
        membership.extra("going", self._export, self._restore)
        membership.on_left(self._member_left)
        runner.add(self)

    # ---- for management commands

    async def begin(
        self, lock: ClusterLock, found: LookupResult, *, batch: int = 0, pause_ms: int = 0, heir: bool = False
    ) -> None:
        """Deletes the volume permanently and frees its name. Its objects are freed in the background.

        :param found: the volume, which may be unreadable. The sweep then finds its objects.
        :param batch: map entries cleared by one write, 0 for the default.
        :param pause_ms: between two of them.
        :param heir: another volume has the name by now.
        :raises SheepdogError: the volume is as it was, unless the session was lost.
        """
        vid, header = found.vid, found.header
        assert header is not None, "a volume that was not found"
        name = b"" if heir or header.is_snapshot else header.name  # no volume has it any more
        if found.unreadable is None:
            await self._half_done.complete_children(lock, vid)
        if found.unreadable is not None or await self._reclaimer.is_empty(header):
            await self._reclaimer.wipe(vid, header)
            await lock.change(DELETED, vid=vid, free=name)
        else:
            await self._reclaimer.unname(vid)
            await lock.change(DELETING, vid=vid, free=name, batch=batch, pause=pause_ms)
        # This needs the lock, because a recycled vid must not be taken before all members have cleaned up.
        await self._barrier.wait()

    async def wait(self, vid: int, seconds: float) -> bool:
        """Waits up to ``seconds`` for the deleted volume's objects to be freed, and returns whether they are."""
        with anyio.move_on_after(seconds):
            while self._may_hold_objects(vid):
                await self._ended.wait()
        return not self._may_hold_objects(vid)

    def _may_hold_objects(self, vid: int) -> bool:
        """After an outage, that is true of every deleted vid until the search has read its inode."""
        table = self._state.vdis
        unknown = self._unsearched and vid in table.deleted and vid not in self._freed_since and vid not in table.spent
        return vid in table.going or unknown

    @property
    def is_searching(self) -> bool:
        """Whether deletions that an outage has interrupted may not have been resumed yet."""
        return self._unsearched

    def freed(self) -> tuple[int, int]:
        """Objects that this sheep has freed of the deleted volumes that it frees now, and how many they had."""
        progress = self._reclaimer.progress.values()
        return sum(done for done, _ in progress), sum(total for _, total in progress)

    def progress(self, vid: int) -> tuple[int, int]:
        """As ``freed``, for one volume; zeros unless this sheep is freeing it now."""
        return self._reclaimer.progress.get(vid, (0, 0))

    def failure(self, vid: int) -> str:
        """Why the last attempt to free the volume has failed unexpectedly; empty if it has not."""
        record = self._runner.records.all.get(f"free-{vid:x}")
        return record.reason if record is not None and record.state == FAILED else ""

    def is_postponed(self, vid: int) -> bool:
        return self._runner.is_postponed(f"free-{vid:x}")

    async def finished(self, vid: int, *, or_postponed: bool = False) -> None:
        """Waits until the deleted volume's objects are freed, or this sheep stops serving."""
        while self._state.status is ClusterStatus.OK and not await self.wait(vid, POLL_S):
            if or_postponed and self.is_postponed(vid):
                return

    # ---- steps on every member

    def began(self, vid: int, fields: Fields, sender: NodeId) -> None:
        """Applies DELETING: ``sender`` will free the volume's objects."""
        batch, pause = messages.integer(fields, "batch"), messages.integer(fields, "pause")
        self._state.vdis.going[vid] = Going(sender, batch, pause)
        self._runner.offer(self, _work(vid, sender))

    def ended(self, vid: int) -> None:
        """DELETED was delivered."""
        self._state.vdis.going.pop(vid, None)
        self._clearing.discard(vid)
        if self._unsearched:
            self._freed_since.add(vid)
        self._wake_waiters()
        for hook in self.on_ended:
            hook()

    def _wake_waiters(self) -> None:
        ended, self._ended = self._ended, anyio.Event()
        ended.set()

    async def _apply_searched(self, fields: Fields, sender: NodeId) -> None:
        self._unsearched, self._freed_since = False, set()
        self._wake_waiters()

    def _member_left(self, node: NodeId) -> None:
        heir = self._membership.members()[0].node.id
        going = self._state.vdis.going
        for vid, how in list(going.items()):
            if how.runner == node:
                going[vid] = replace(how, runner=heir)
        self._runner.wake()

    # ---- the work

    def wanted(self) -> Iterator[Work]:
        yield from (_work(vid, how.runner) for vid, how in self._state.vdis.going.items())
        yield from [SEARCH] * self._unsearched

    def find(self, number: str) -> Work | None:
        if (match := _ID.fullmatch(number)) and (how := self._state.vdis.going.get(vid := int(match[1], 16))):
            return _work(vid, how.runner)
        return SEARCH if number == SEARCH.id and self._unsearched else None

    def parts(self, number: str) -> list[Work]:
        """The API names all vids of a deletion in one id, and ``dog cluster jobs`` has one id for each node."""
        if number.startswith("freeing-"):
            return [one for one in self.wanted() if one.node and one.node.text == number.removeprefix("freeing-")]
        found = (_ID.fullmatch(f"free-{text}") for text in number.split("-")[1:] if number.startswith("free-"))
        return [_work(vid, None) for vid in (int(one[1], 16) for one in found if one) if self._may_hold_objects(vid)]

    def _mine(self, vid: int) -> Going | None:
        how = self._state.vdis.going.get(vid)
        return how if how is not None and how.runner == self._state.me.id else None

    async def step(self, work: Work, progress: Progress) -> None:
        if work is SEARCH:
            await self._search()
            return
        vid = int(work.id.removeprefix("free-"), 16)
        try:
            await self._free(vid)
        except SheepdogError as error:
            if progress.failures + 1 >= ATTEMPTS_MAX and error.result in (Result.NO_OBJ, Result.EIO):
                await self._give_up(vid)
            raise

    async def _free(self, vid: int) -> None:
        how = self._mine(vid)
        if how is None:
            return
        header, stopped = await self._header(vid), False

        def wanted() -> bool:
            nonlocal stopped  # a pass that has skipped objects must not count, even if the job is resumed at once
            stopped = stopped or self._mine(vid) is None or self.is_postponed(vid)
            return not stopped

        await self._return_references(vid)
        await self._barrier.confirm()  # a member that has not ended its opens yet would read cleared entries as holes
        await self._reclaimer.reclaim(header, batch=how.batch, pause_s=how.pause_ms / 1000, wanted=wanted)
        if not stopped:
            await self._end(vid, header)

    async def _return_references(self, vid: int) -> None:
        """Returns the references of the volume and of its deleted descendants to their parents, the youngest first.

        Its own map is cleared next, so it takes none back from now on: that would race with the drops, and leak.
        """
        vdis = self._state.vdis
        async with self._returning:
            line = [] if vid in self._clearing else [vid]
            for one in line:
                line += (child for child in sorted(vdis.children(one)) if self._untouched(child) and child != vid)
            for one in reversed(line):
                if one != vid and (not self._untouched(one) or self.is_postponed(one)):
                    continue
                with suppress(ObjectNotFound, ObjectAbsent):  # its own job deals with that
                    header = await self._header(one)
                    await self._returned.give_back(header, partial(self._may_return, one, header.parent_vdi_id))
                self._clearing.add(one)

    def _untouched(self, vid: int) -> bool:
        return self._mine(vid) is not None and vid not in self._clearing

    def _may_return(self, vid: int, parent: int) -> bool:
        return self._mine(vid) is not None and (parent not in self._state.vdis.deleted or self._untouched(parent))

    async def _end(self, vid: int, header: InodeHeader) -> None:
        async with self._sequencer.exclusive() as lock:
            if self._mine(vid):
                await self._reclaimer.wipe(vid, header)
                await lock.change(DELETED, vid=vid)
                await self._barrier.wait()

    async def _give_up(self, vid: int) -> None:
        """Ends the deletion without the inode, whose nodes are all absent. The sweep finds the objects later."""
        known = self._state.vdis.get(vid)
        if known is not None:
            logger.warning("no node has the inode of vid=%x any more; finishing its deletion without it", vid)
            try:
                await self._end(vid, presumed(known))
            except SheepdogError as error:
                logger.info("vid=%x: %s", vid, error)

    async def _header(self, vid: int) -> InodeHeader:
        return InodeHeader.unpack(await self._objects.read(inode_oid(vid), 0, FIELDS_BYTES))

    async def _search(self) -> None:
        """Resumes the deletions that a stop of all sheep has interrupted.

        :raises ObjectAbsent: the search must read an inode again. It has resumed all other deletions.
        """
        picture, absent = self._state.vdis.picture(), None
        for vid in picture.unspent(picture.deleted):
            if vid in self._freed_since:
                continue
            try:
                header = await self._header(vid)
            except ObjectNotFound:
                continue  # the sweep frees the objects of a deleted volume that no job frees
            except ObjectAbsent as error:
                absent = absent or error
                continue
            if header.is_deleted and not header.vdi_size:
                self._freed_since.add(vid)
            elif header.is_deleted and vid not in self._state.vdis.going:
                logger.info("resuming the interrupted deletion of vid=%x", vid)
                async with self._sequencer.exclusive() as lock:
                    if vid in self._state.vdis.deleted:
                        await lock.finish(DELETING, vid=vid)
        if absent is not None:
            raise absent
        await self._sequencer.submit(SEARCHED)

    # ---- state transfer

    def _export(self) -> dict[str, Any]:
        going = self._state.vdis.going
        return {
            "search": self._unsearched,
            "vids": [[vid, how.runner.pack(), how.batch, how.pause_ms] for vid, how in sorted(going.items())],
        }

    def _restore(self, value: Any) -> None:
        going = self._state.vdis.going
        going.clear()
        if value is None:
            self._unsearched = True  # this sheep starts the cluster, and knows only what is on the disks
            return
        try:
            self._unsearched = bool(value["search"])
            for vid, runner, batch, pause in value["vids"]:
                going[int(vid)] = Going(NodeId.unpack(runner), int(batch), int(pause))
        except (KeyError, TypeError, ValueError) as error:
            raise ProtocolError(f"the list of pending deletions is malformed: {error!r}") from None

    def reset(self) -> None:
        """The cluster was formatted."""
        self._clearing.clear()
        self._unsearched = False
