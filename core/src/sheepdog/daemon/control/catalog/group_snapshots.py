"""Crash-consistent snapshots of several volumes, such as the disks of one guest.

All volumes are frozen before the first one resumes, so no snapshot contains a write that depends on one that another
snapshot lacks. Writers wait about as long as for the snapshot of one volume. Either all snapshots are made, or none.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from sheepdog.daemon.control.catalog.pending_children import CREATED, PREPARE
from sheepdog.daemon.control.catalog.vdi import Vdis, child_of
from sheepdog.daemon.control.catalog.vdi_child import PendingChild
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.errors import InvalidParameters, RequestError, SheepdogError, VdiExists
from sheepdog.model.inode import InodeHeader
from sheepdog.model.vdi_lookup import LookupOutcome
from sheepdog.wire.results import Result

VOLUMES_MAX = 256
AT_ONCE = 16


class Twin(NamedTuple):
    """A volume that becomes a snapshot, and the new working volume that replaces it."""

    frozen: InodeHeader
    child: InodeHeader


class GroupSnapshots:
    """Takes group snapshots."""

    def __init__(self, vdis: Vdis) -> None:
        self._vdis = vdis

    async def make(
        self,
        names: Sequence[bytes],
        tags: Sequence[bytes],
        *,
        prepare: Callable[[ClusterLock], Awaitable[None]] | None = None,
    ) -> list[Twin]:
        """Takes a snapshot of each volume with its tag, all of the same moment.

        :param prepare: runs first under the lock, and may refuse by raising.
        :raises VdiExists: one has such a snapshot already.
        :raises SheepdogError: no snapshot was made.
        """
        if not 0 < len(names) <= VOLUMES_MAX:
            raise InvalidParameters(f"a group snapshot takes 1 to {VOLUMES_MAX} volumes, not {len(names)}")
        if len(set(names)) < len(names):
            raise InvalidParameters("a volume is named twice")
        async with self._vdis.sequencer.exclusive() as lock:
            if prepare is not None:
                await prepare(lock)
            twins = [await self._plan(lock, name, tag) for name, tag in zip(names, tags, strict=True)]
            twins = self._numbered(twins)
            for twin, tag in zip(twins, tags, strict=True):
                await self._vdis.set_tag(lock, twin.frozen, tag)
            await self._make(lock, twins)
        await self._vdis.barrier.wait()
        return twins

    async def _plan(self, lock: ClusterLock, name: bytes, tag: bytes) -> Twin:
        vdis = self._vdis
        text = name.decode(errors="replace")
        result = await vdis.lookup(lock, name)
        try:
            _, now = result.found()
        except RequestError as error:
            raise type(error)(f"{text}: {error}", result=error.result) from None
        if not result.free:
            raise RequestError("every vdi number is in use", result=Result.FULL_VDI)
        if tag and (await vdis.lookup(lock, name, tag)).outcome is LookupOutcome.FOUND:
            raise VdiExists(f"{text}: a snapshot of the volume has that tag")
        return Twin(now, vdis.children.new_header(child_of(now), name, result, now))

    def _numbered(self, twins: Iterable[Twin]) -> list[Twin]:
        """Gives each child its own vid. Names with neighbouring hashes would otherwise get the same free one."""
        taken: set[int] = set()
        found = []
        for frozen, child in twins:
            number: int | None = child.vdi_id
            while number in taken:
                number = self._vdis.state.vdis.first_free(number + 1)
            if number is None:
                raise RequestError("every vdi number is in use", result=Result.FULL_VDI)
            taken.add(number)
            found.append(Twin(frozen, replace(child, vdi_id=number)))
        return found

    async def _make(self, lock: ClusterLock, twins: Sequence[Twin]) -> None:
        vdis = self._vdis
        group = [twin.child.vdi_id for twin in twins]
        pending: dict[int, PendingChild] = {}

        async def begin(twin: Twin) -> None:
            child, frozen = twin.child, twin.frozen.vdi_id
            pending[child.vdi_id] = await vdis.children.create_pending(child, frozen, frozen)

        async def end(twin: Twin) -> None:
            child, frozen = twin.child, twin.frozen.vdi_id
            await vdis.children.complete(child.vdi_id, pending[child.vdi_id])
            state = messages.pack_state(vdis.children.state_of(child))
            await lock.change(CREATED, vid=child.vdi_id, base=frozen, retired=frozen, state=state)

        try:
            for frozen, child in twins:
                state = messages.pack_state(vdis.children.state_of(child))
                base = frozen.vdi_id
                await lock.change(PREPARE, vid=child.vdi_id, base=base, retired=base, state=state, group=group)
            await _each(twins, lambda twin: vdis.barrier.confirm(drain_vid=twin.frozen.vdi_id))
            await _each(twins, begin)
        except SheepdogError:
            for vid in group:
                if vid in vdis.half_done.known:
                    await vdis.half_done.roll_back(lock, vid)
            raise
        # A failure from here on leaves them unfinished. The next operation under the lock completes them.
        await _each(twins, end)


async def _each(twins: Iterable[Twin], work: Callable[[Twin], Awaitable[object]]) -> None:
    """Runs ``work`` for all twins, a few at a time.

    :raises SheepdogError: the first that failed; the others have ended, too.
    """
    await each({number: partial(work, twin) for number, twin in enumerate(twins)}, at_once=AT_ONCE)
