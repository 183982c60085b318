"""Assembles the parts that check the hosts' directories and let a waiting cluster continue."""

from __future__ import annotations

from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.directory_check import DirectoryCheck
from sheepdog.daemon.control.cluster.generations import Activity, Generations
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.refusals import Refusals
from sheepdog.daemon.control.cluster.resume import Resume
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.identity import Identity
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.repair.census.service import Censuses
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.daemon.state import SheepState


class Directories:
    """The directory checks of one sheep. ``run`` is their background task."""

    def __init__(
        self,
        state: SheepState,
        membership: Membership,
        backend: Backend,
        peers: PeerCaller,
        censuses: Censuses,
        clock: Clock,
        identity: Identity,
        notes: Notes,
        stats: Stats,
        resume_after_s: int,
    ) -> None:
        self._state = state
        self._backend = backend
        self._notes = notes
        self._stats = stats
        self.generations = Generations(
            state, membership.log, membership.sequencer, backend, identity, self._activity, resume_after_s
        )
        self.refusals = Refusals(state, clock)
        take_census = partial(censuses.take, fresh=False)
        self._resume = Resume(state, membership, self.generations.reports, take_census, clock, resume_after_s)
        membership.guard = DirectoryCheck(state, membership, backend, peers, self.generations, self.refusals)

    async def run(self) -> None:
        """Until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.generations.run)
            tasks.start_soon(self._resume.run)

    async def facts(self) -> dict[str, Any]:  # Any: what CBOR carries
        """For health: ``refused`` (address -> reason), ``resume`` (see ``Resume.outlook``), and from ``Identity``."""
        identity = self.generations.identity
        own = {"was_member": identity.was_member, "volatile": identity.volatile()}
        return own | {"refused": self.refusals.current(), "resume": await self._resume.outlook()}

    def _activity(self) -> Activity:
        stats, recovery, progress = self._stats, self._backend.recovery, self._notes.progress
        changes = stats.requests() - stats.gateway.reads - stats.peer.reads
        incomplete = recovery.has_lost_disk and recovery.status().unfinished
        if progress.ctime != self._state.ctime:
            return Activity(changes, incomplete=incomplete)
        lossy = progress.lossy if progress.unrestored_until else min(progress.lost, max(progress.clean_epoch - 1, 0))
        return Activity(changes, progress.clean_epoch, lossy, incomplete)
