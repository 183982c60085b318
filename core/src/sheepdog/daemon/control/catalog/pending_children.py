"""Tracks unfinished snapshots, clones and rollbacks on all members, and resolves them if their sheep dies.

The next operation under the cluster-wide lock completes a child whose inode exists, and rolls back one that has none,
or a corrupt one.
If one inode of a group snapshot is missing, the whole group is rolled back. Only a crash of all sheep at that moment
can split a group, because the marks in the inodes do not record it. While an inode that is needed cannot be read, the
child stays unfinished, and only the names of its own volumes cannot be looked up.

After such a crash only its mark says that a child is unfinished. A lookup of its name meets that, and so does whatever
changes the counts of its base (``complete_children``). Until then, the volume that it continues is writable.
If the child's inode is lost meanwhile, the lookup rolls it back.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio

from sheepdog.daemon.control.catalog.deleted_inode import leave_header
from sheepdog.daemon.control.catalog.vdi_child import ChildMaker, PendingChild, read_pending
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.absentees import Absentees
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.local_volumes import state_of
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.sequencer import ClusterLock, Sequencer
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.interfaces import Objects, Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import (
    ClusterError,
    ClusterUnavailable,
    ObjectAbsent,
    ObjectNotFound,
    ProtocolError,
    RequestError,
    SheepdogError,
    StoreError,
)
from sheepdog.model.absentees import absentees_text
from sheepdog.model.ids import inode_oid
from sheepdog.model.node import NodeId
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

PREPARE = "vdi.prepare"  # a child gets its number; the volume it is split off becomes a snapshot
CREATED = "vdi.created"
UNDONE = "vdi.undone"  # rolls PREPARE back
DELETED = "vdi.deleted"

READS_AT_ONCE = 32
RETRY_S = 1.0


@dataclass(eq=False, repr=False)
class PendingChildren:
    """Completes or rolls back the children that a crashed sheep has left unfinished.

    :param _retire: the volume is a snapshot from now on, on this member.
    """

    _state: SheepState
    _membership: Membership
    _sequencer: Sequencer
    _barrier: Barrier
    _objects: Objects
    _children: ChildMaker
    _absentees: Absentees
    _spawn: Spawn
    _retire: Callable[[int], None]

    def __post_init__(self) -> None:
        self._groups: dict[int, tuple[int, ...]] = {}  # child -> all that are made together with it
        self._unmarked: set[int] = set()  # children from before this membership that were found complete
        self._blocked: dict[int, SheepdogError] = {}  # children that the last ``resolve`` has left unfinished
        self._membership.extra("half_done", self._export, self._restore)
        self._membership.extra(
            "groups", lambda: [list(group) for group in set(self._groups.values())], self._restore_groups
        )
        self._membership.on_unfinished.append(self.merge_unfinished)
        self._membership.on_left(self._member_left)

    @property
    def known(self) -> dict[int, tuple[int, int]]:
        """See ``VdiTable.half_done``."""
        return self._state.vdis.half_done

    # ---- under the lock

    async def resolve(self, lock: ClusterLock, name: bytes | None = None) -> None:
        """Resolves the unfinished children, as far as their inodes allow. The caller holds the cluster-wide lock.

        :param name: the only name that matters to the caller.
        :raises SheepdogError: a child that has this name, or whose base has it, stays unfinished.
        """
        self._blocked = {}
        for group in sorted(set(self._groups.values())):
            vids = [vid for vid in group if vid in self.known]
            await self._attempt(vids, self._resolve_group(lock, vids))
        for vid in sorted(self.known.keys() - self._blocked.keys()):
            await self._attempt([vid], self._resolve_child(lock, vid))
        self.refuse_blocked(lambda vid: name is None or ((one := self._state.vdis.get(vid)) and one.name) == name)

    def refuse_blocked(self, matters: Callable[[int], bool]) -> None:
        """Raises the error that kept ``resolve`` from finishing a child, if that or a volume it depends on matters."""
        for vid, error in self._blocked.items():
            if vid in self.known and any(map(matters, self._involved(vid))):
                raise error

    def _involved(self, vid: int) -> set[int]:
        return {vid, *self.known.get(vid, ())} - {0}

    async def _attempt(self, vids: Sequence[int], step: Awaitable[None]) -> None:
        """A child that cannot be resolved blocks only its own volumes. Their guests wait if hosts are away."""
        try:
            await step
        except ClusterError:
            raise
        except SheepdogError as error:
            if absent := await self._absentees.of([inode_oid(one) for vid in vids for one in self._involved(vid)]):
                text = f"an interrupted snapshot, clone or rollback cannot be completed: {error}"
                error = RequestError(f"{text}; {absentees_text(absent)}", result=Result.VDI_READ)
                error.absent = absentees_text(absent)
            self._blocked.update(dict.fromkeys(vids, error))

    async def _resolve_child(self, lock: ClusterLock, vid: int) -> None:
        base, retired = self.known[vid]
        try:
            _, pending = await read_pending(self._objects, vid)
        except (ObjectNotFound, ObjectAbsent) as error:
            # A volume becomes a snapshot only after its child has an inode.
            if isinstance(error, ObjectAbsent) and await self._is_snapshot(retired):
                raise
            logger.warning("vid=%x was prepared but never created, rolling it back", vid)
            return await self.undo(lock, vid, retired)
        except StoreError as error:
            if error.result != Result.EIO or not self._state.thin:
                raise
            if not await self._is_snapshot(retired):
                logger.warning("the creation of vid=%x was interrupted and its inode is corrupt, rolling it back", vid)
                return await self.roll_back(lock, vid)
            pending = None  # it is the working volume now, and can be rolled back or deleted like any corrupt one
        if pending is None:
            await lock.change(CREATED, vid=vid, base=base, retired=retired)
        elif await self._is_lost(base) or await self._is_lost(retired):
            logger.warning("the creation of vid=%x was interrupted and its base is lost, rolling it back", vid)
            await self.undo(lock, vid, retired)
        else:
            await self.complete(lock, vid, pending)

    async def _is_lost(self, vid: int) -> bool:
        """Whether the inode is missing, and no host or disk can return with it. A classic cluster cannot tell."""
        if not (vid and self._state.thin):
            return False
        try:
            await read_pending(self._objects, vid)
        except (ObjectNotFound, ObjectAbsent) as error:
            return isinstance(error, ObjectNotFound)
        return False

    async def _is_snapshot(self, vid: int) -> bool:
        """Whether the inode says so. One that is lost does not."""
        return bool(vid) and not await self._is_lost(vid) and (await read_pending(self._objects, vid))[0].is_snapshot

    async def _resolve_group(self, lock: ClusterLock, group: Sequence[int]) -> None:
        """Rolls the whole group back if an inode is missing or corrupt, and none of it has been completed.

        An inode whose hosts are away may exist. But a volume becomes a snapshot only after all children have their
        inodes, so nothing is removed unless each volume shows that it has not.
        """
        for vid in group:
            try:
                await read_pending(self._objects, vid)
            except StoreError as error:
                if not (isinstance(error, ObjectNotFound) or (error.result == Result.EIO and self._state.thin)):
                    raise
                for other in group:
                    if await self._is_snapshot(self.known[other][1]):
                        return
                logger.warning(
                    "a group snapshot of %d volumes did not start on all of them, rolling it back", len(group)
                )
                for other in group:
                    await self.roll_back(lock, other)
                return

    async def complete(self, lock: ClusterLock, vid: int, pending: PendingChild) -> None:
        """Does the child's remaining steps. A clone whose snapshot was deleted since an outage is deleted too."""
        if not pending.retired and vid not in self.known and await self._children.has_lost_base(vid, pending):
            logger.warning("the creation of vid=%x was interrupted and its base is gone, deleting it", vid)
            header, _ = await read_pending(self._objects, vid)
            await leave_header(self._objects, vid, header, self._state.anchor_record(vid))
            await lock.change(DELETED, vid=vid)
            return
        logger.warning("the creation of vid=%x was interrupted, completing it", vid)
        if pending.retired and not self._state.vdis.readonly(pending.retired):
            state = messages.pack_state(state_of(vid, (await read_pending(self._objects, vid))[0]))
            await lock.change(PREPARE, vid=vid, base=pending.base, retired=pending.retired, state=state)
        if pending.retired == pending.base:
            await self._barrier.confirm(drain_vid=pending.base)
        header = await self._children.complete(vid, await self._children.catch_up(vid, pending))
        state = messages.pack_state(state_of(vid, header))
        await lock.change(CREATED, vid=vid, base=pending.base, retired=pending.retired, state=state)

    async def complete_children(self, lock: ClusterLock, base: int) -> bool:
        """Completes the children of ``base``, so that its counts may change. False if a child's inode is unreadable."""
        self.refuse_blocked(lambda vid: vid == base)
        vdis = self._state.vdis
        marks: dict[int, PendingChild | None] = {}

        async def read(vid: int) -> None:
            try:
                marks[vid] = (await read_pending(self._objects, vid))[1]
            except SheepdogError as error:
                if error.result not in (Result.NO_OBJ, Result.EIO):
                    raise

        vids = sorted(vid for vid in vdis.children(base) - vdis.born - self._unmarked if vid not in vdis.deleted)
        if vids:  # a golden image can have thousands of clones
            await each({vid: partial(read, vid) for vid in vids}, at_once=READS_AT_ONCE)
        for vid, pending in sorted(marks.items()):
            if pending is not None:
                await self.complete(lock, vid, pending)
            self._unmarked.add(vid)
        return len(marks) == len(vids)

    async def undo(self, lock: ClusterLock, vid: int, retired: int) -> None:
        """Forgets the child, and makes the retiring volume writable unless its inode says that it is a snapshot."""
        await lock.change(UNDONE, vid=vid, retired=0 if await self._is_snapshot(retired) else retired)

    async def forget_lost(self, lock: ClusterLock, child: VdiState) -> None:
        """Forgets an unfinished child from before a crash of all sheep, whose inode is lost or corrupt by now."""
        logger.warning("the creation of vid=%x was interrupted and its inode is lost, rolling it back", child.vid)
        # Members undo only a child that they track.
        await lock.change(PREPARE, vid=child.vid, base=child.parent_vid, retired=0, state=messages.pack_state(child))
        await self.roll_back(lock, child.vid)

    async def roll_back(self, lock: ClusterLock, vid: int) -> None:
        """As ``undo``, for a child that may already have an inode to which nothing refers."""
        with suppress(ObjectNotFound):
            await self._objects.remove(inode_oid(vid))
        await self.undo(lock, vid, self.known[vid][1])

    # ---- steps on every member

    def prepared(self, vid: int, base: int, retired: int, group: Sequence[int]) -> None:
        """PREPARE was delivered. ``group``: what is made together with it."""
        self.known[vid] = (base, retired)
        self._blocked.pop(vid, None)
        if group:
            self._groups[vid] = tuple(group)

    def ended(self, vid: int) -> bool:
        """Stops tracking the child, and returns whether it was unfinished."""
        self._groups.pop(vid, None)
        return self.known.pop(vid, None) is not None

    def _member_left(self, node: NodeId) -> None:
        if self.known and self._membership.oldest:
            self._spawn(self._resolve_soon)

    async def _resolve_soon(self) -> None:
        """Guests wait for the outcome, so a member that was slow to answer is asked again."""
        while self.known and self._membership.admitted:
            try:
                async with self._sequencer.exclusive() as lock:
                    return await self.resolve(lock)
            except SheepdogError as error:
                logger.warning("a partly created volume cannot be completed or rolled back yet: %s", error)
                if not isinstance(error, ClusterUnavailable):
                    return
            await anyio.sleep(RETRY_S)

    # ---- state transfer

    def merge_unfinished(self, entries: tuple[Any, ...]) -> None:
        """A joiner knows volumes that were half done when it left. Those that are known here were completed."""
        for entry in entries:
            if not isinstance(entry, list) or len(entry) != 4:
                raise ProtocolError("the record of a partly created volume is malformed")
            state = messages.unpack_state(entry[3])
            (_, base, retired), vid = number_lists([entry[:3]], 3)[0], state.vid
            if vid in self._state.vdis.in_use:
                continue
            self._state.vdis.put(state)
            self._state.vdis.use(vid)
            if retired:
                self._retire(retired)
            self.known[vid] = (base, retired)

    def _export(self) -> list[list[int]]:
        return [[vid, *pair] for vid, pair in sorted(self.known.items())]

    def _restore(self, value: Any) -> None:
        self._state.vdis.half_done = {vid: (base, retired) for vid, base, retired in number_lists(value, 3)}
        self._unmarked.clear()

    def _restore_groups(self, value: Any) -> None:
        self._groups = {vid: tuple(group) for group in number_lists(value) for vid in group}

    def reset(self) -> None:
        """The cluster was formatted."""
        self._state.vdis.half_done = {}
        self._groups = {}


def number_lists(value: Any, width: int = 0) -> list[list[int]]:  # Any: what CBOR carries
    """Lists of ``width`` numbers each, 0 for any; ``None`` means none.

    :raises ProtocolError: this is something else.
    """
    entries = [] if value is None else value
    if not isinstance(entries, list) or not all(
        isinstance(entry, list)
        and len(entry) in (width, width or len(entry))
        and all(isinstance(number, int) for number in entry)
        for entry in entries
    ):
        raise ProtocolError("a list of numbers is malformed")
    return entries
