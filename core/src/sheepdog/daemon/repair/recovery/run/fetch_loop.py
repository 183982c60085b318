"""The second phase of a recovery: repeats passes over the missing shards, and waits for absent nodes or for space."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.interfaces import Awaited
from sheepdog.daemon.repair.recovery.run.catch_up import CatchUp
from sheepdog.daemon.repair.recovery.run.deferral import Deferral
from sheepdog.daemon.repair.recovery.run.lister import LIST_RETRY_S
from sheepdog.daemon.repair.recovery.run.passes import Passes
from sheepdog.daemon.repair.recovery.run.purge import Purger
from sheepdog.daemon.repair.recovery.shared_state import Causes, RunState, SharedState
from sheepdog.daemon.repair.recovery.transfer.missing import ROOM_RETRY_S, Missing
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.plural import plural

logger = logging.getLogger(__name__)

RETRY_S = 0.5


@dataclass(eq=False, repr=False)
class FetchLoop:
    """Decides when the listed shards of one node are fetched.

    :param _announce: broadcasts that this node is ready for the end of an epoch's kept ring.
    :param _withdraw: broadcasts that it no longer is.
    """

    _shared: SharedState
    _state: SheepState
    _clock: Clock
    _causes: Causes
    _run: RunState
    _missing: Missing
    _passes: Passes
    _deferral: Deferral
    _purger: Purger
    _catch_up: CatchUp
    _announce: Callable[[int], Awaitable[None]]
    _withdraw: Callable[[int], Awaitable[None]]

    def __post_init__(self) -> None:
        self._maintenance_changes = 0
        self._ready_in = 0  # the epoch in which the others may count this node as ready

    def maintenance_changed(self, nodes: Sequence[Awaited], ended: str) -> None:
        """See ``interfaces.Recovery``."""
        self._deferral.maintenance_changed(nodes, ended)
        self._maintenance_changes += 1
        self._causes.wake()

    async def fetch_all(self) -> None:
        """Fetches everything listed, a few at a time, until done, switched off or replaced.

        In an epoch with a kept ring it is never done, because requests may still need the shards that it has left out.
        """
        missing, passes, kept = self._missing, self._passes, self._state.ring.vacancies.kept
        while (missing.todo or kept) and not self._halted():
            if not self._state.settings_complete:  # after a total outage, they may say that a host is in maintenance
                await anyio.sleep(LIST_RETRY_S)
                continue
            changes, awaited = self._maintenance_changes, self._awaited()
            deferred = await self._deferral.deferred(list(missing.todo), awaited) if awaited or kept else set()
            deferred -= missing.misplaced
            if kept and not await self._begin_standby(deferred):
                await anyio.sleep(RETRY_S)
                continue
            await passes.run(deferred, partial(self._halted, changes))
            # A kept ring lasts for its own nodes. The absence of another one must not keep a member from serving.
            stays = not kept or any(node.id == one.node.id for one in awaited for node in kept)
            if deferred and awaited and stays and missing.todo.keys() <= deferred:
                await self._wait_for(awaited, changes)
                continue
            if kept and missing.todo.keys() <= deferred:
                await self._await_end_of_kept_ring(changes, bool(deferred and awaited))
                continue
            if (missing.no_room or passes.paused) and await self._purger.make_room():
                continue
            if missing.no_room:
                logger.warning("no space to recover objects, retrying; objects left: %d", len(missing.no_room))
            # The remaining shards wait for a node that does not answer now, or for space.
            until = self._clock.monotonic() + (ROOM_RETRY_S if missing.no_room or passes.paused else RETRY_S)
            while missing.todo and not self._halted() and self._clock.monotonic() < until:
                await anyio.sleep(RETRY_S)

    async def _begin_standby(self, deferred: Set[ShardKey]) -> bool:
        """Prepares for the replicas that this node is about to fetch and not to serve. False means retry."""
        wanted = self._shared.standby.wanted
        is_needed = any(key not in deferred and wanted(key.oid) == key.index for key in self._missing.todo)
        return not is_needed or await self._catch_up.begin()

    async def _await_end_of_kept_ring(self, changes: int, defers: bool) -> None:
        """Announces when this node is ready. Returns when anything has changed, or the wait for which it ``defers``."""
        state, epoch, is_announced = self._state, self._state.epoch, False
        while not self._halted(changes) and not (defers and not self._awaited()):
            self._run.waiting_for = awaited = tuple(self._awaited())
            # A sick node keeps its replicas while it may return, and while no other zone can take them.
            keeps = state.me.id in state.ring.vacancies.sick and (awaited or self._deferral.keeps_sick)
            if not is_announced and not keeps and self._catch_up.is_ready:
                self._ready_in = epoch
                with suppress(SheepdogError):
                    await self._announce(epoch)
                    is_announced = True
            elif self._ready_in == epoch and self._catch_up.lacks_room and not self._catch_up.is_ready:
                is_announced = False  # if it served, the writes of guests would fail
                with suppress(SheepdogError):
                    await self._withdraw(epoch)
                    self._ready_in = 0
            with anyio.move_on_after(RETRY_S if is_announced or keeps or self._catch_up.lacks_room else LIST_RETRY_S):
                await self._causes.wait()
            self._causes.rearm()
        self._run.waiting_for = ()

    @property
    def has_lost_disk(self) -> bool:
        """See ``interfaces.Recovery``."""
        progress = self._shared.progress
        return self._causes.lacking and bool(progress.lossy) and progress.lossy >= progress.clean_epoch

    def _halted(self, changes: int | None = None) -> bool:
        """Whether fetching must stop. It also must if ``_maintenance_changes`` no longer equals ``changes``."""
        outdated = changes not in (None, self._maintenance_changes)
        return self._causes.replaced() or self._state.recovery_disabled or self._run.held or outdated

    def _awaited(self) -> list[Awaited]:
        """The absent nodes to wait for. None after the loss of a disk, since an object may then lack two shards."""
        return [] if self.has_lost_disk else self._deferral.awaited()

    async def _wait_for(self, awaited: Sequence[Awaited], changes: int) -> None:
        """Returns when the first of the nodes has run out of time, or anything else has changed."""
        wait_s = min(one.until_s for one in awaited) - self._clock.monotonic()
        with anyio.move_on_after(wait_s):
            while self._missing.todo and not self._halted(changes):
                if not self._run.waiting_for:
                    names = ", ".join(one.node.id.text for one in awaited)
                    objects = plural(len(self._missing.todo), "object")
                    logger.info("waiting up to %.0f s for %s before recovering %s", wait_s, names, objects)
                self._run.waiting_for = tuple(awaited)
                await self._causes.wait()
                self._causes.rearm()
        self._run.waiting_for = ()
