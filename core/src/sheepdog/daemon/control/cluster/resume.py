"""Lets a waiting cluster continue without its absent members when that cannot lose an acknowledged write.

Two things must hold. The present hosts have every object of every epoch that they know (``coverage`` and the census),
and the absent hosts cannot have served in a later epoch. The second is known in two cases:

* More than half of the last epoch's members stopped in a ``dog cluster shutdown`` and have not served since.
* The sheep are their own Raft voters, and the present ones are a majority. No sheep serves in an epoch before a
  majority has stored that (``ClusterSession.record_epoch``), so the present voters know the last epoch of every absent
  host. The cluster waits for a host of which they have no record.

With an external coordination service any single host can continue alone, and the others cannot tell after a crash.

Every member evaluates this, so that each can explain it. The oldest one acts when the grace period is over.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.coverage import find_gap, redundancies
from sheepdog.daemon.control.cluster.host_reports import HostReports, Report
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.identity import LEFT, SHUT_DOWN
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.census import Census
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring

logger = logging.getLogger(__name__)

RESUME = "cluster.resume"
POLL_S = 1.0
COUNT_S = 3.0  # for a census; a health report has to wait for it


@dataclass(eq=False, repr=False)
class Resume:
    """Decides on one sheep whether the cluster can continue. ``run`` is its background task.

    :param _after_s: the grace period; 0: this sheep waits for all members, and so does its cluster.
    """

    _state: SheepState
    _membership: Membership
    _reports: HostReports
    _take_census: Callable[[], Awaitable[Census]]
    _clock: Clock
    _after_s: int

    def __post_init__(self) -> None:
        self._due_s: float | None = None
        self._wake = anyio.Event()
        self._state.observe(self._state_changed)
        self._membership.sequencer.register(RESUME, self._apply)

    async def outlook(self) -> dict[str, Any]:  # Any: what CBOR carries
        """For health: ``in_s`` if the cluster will continue by itself, ``obstacle`` if it cannot, or nothing."""
        if not self._after_s or not self._is_waiting():
            return {}
        obstacle = await self._obstacle()
        if obstacle is not None:
            return {"obstacle": obstacle}
        return {"in_s": self._grace_s() if self._due_s is None else max(self._due_s - self._clock.monotonic(), 0)}

    async def run(self) -> None:
        """Watches until cancelled."""
        while self._after_s:
            self._due_s = None
            await self._wake.wait()
            self._wake = anyio.Event()
            while self._is_waiting():
                try:
                    await self._try_resume()
                except SheepdogError as error:
                    logger.warning("the cluster cannot continue yet: %s", error)
                await anyio.sleep(POLL_S)

    def _state_changed(self) -> None:
        if self._state.status is ClusterStatus.WAIT:
            self._wake.set()
        else:
            self._due_s = None

    def _is_waiting(self) -> bool:
        membership = self._membership
        return self._state.status is ClusterStatus.WAIT and bool(membership.members() and membership.awaited())

    def _grace_s(self) -> int:
        return max((report.grace_s for report in self._reports.members.values()), default=self._after_s)

    def _situation(self) -> list[int]:
        """Changes with the epoch and whenever a member comes or goes."""
        return [self._state.epoch, *(member.greeting.nonce for member in self._membership.members())]

    async def _try_resume(self) -> None:
        situation = self._situation()
        if await self._obstacle() is not None:
            self._due_s = None
        elif self._due_s is None:
            self._due_s = self._clock.monotonic() + self._grace_s()
            logger.info("the present hosts have all data; the cluster continues in %d s", self._grace_s())
        elif self._clock.monotonic() >= self._due_s and self._membership.oldest:
            await self._membership.sequencer.submit(RESUME, situation=situation)

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        if (
            self._is_waiting()
            and fields.get("situation") == self._situation()
            and not self._membership.metadata.is_awaited()
        ):
            absent = ", ".join(node.text for node in self._membership.awaited())
            logger.warning("the cluster continues without %s: the present hosts have all data", absent)
            await self._membership.begin_epoch()

    async def _obstacle(self) -> str | None:
        """Why the cluster has to wait for the absent members; ``None`` if it does not."""
        reports: dict[NodeId, Report] = {}
        for member in self._membership.members():
            report = self._reports.members.get(member.node.id)
            if report is None or not report.grace_s:
                return f"{member.node.id.text} runs without --resume-after"
            reports[member.node.id] = report
        census = Census(reason="the hosts are still counting their objects")
        with anyio.move_on_after(COUNT_S):
            census = await self._take_census()
        if census.state == "counting":
            return census.reason
        epoch = self._state.epoch
        first = max(1, min(epoch, max((report.last_clean_epoch for report in reports.values()), default=0)))
        gap = await find_gap(
            range(first, epoch + 1),
            partial(self._ring, reports),
            redundancies(self._state, census),
            lambda node, number: self._reports.has_data(node, number, epoch),
        )
        if gap is None and census.objects.unreadable:
            gap = f"the present hosts cannot read all objects of {census.affected.get('unreadable', 'the volumes')}"
        if gap is None and not self._membership.metadata.is_current():
            gap = f"no present host has intact metadata of epoch {epoch}"
        return gap or await self._later_epoch(reports, epoch)

    async def _ring(self, reports: dict[NodeId, Report], epoch: int) -> Ring | None:
        """As the members of the last epoch have logged it. Any other host may have a history that was cut off."""
        membership, newest = self._membership, self._state.epoch
        if epoch == newest:
            return Ring(membership.epoch_nodes, membership.classes)
        last = [node.id for node in membership.epoch_nodes if node.id in reports and reports[node.id].epoch == newest]
        record = None if self._state.me.id in last else await membership.log.fetch(last, epoch)
        return await membership.epoch_ring(epoch) if record is None else Ring(record.nodes, record.classes)

    async def _later_epoch(self, reports: dict[NodeId, Report], epoch: int) -> str | None:
        """Why the absent hosts may have served in an epoch after ``epoch``; ``None`` if they cannot have."""
        last = {node.id for node in self._membership.epoch_nodes}
        for node, report in reports.items():
            if self._reports.is_outdated(node, report) or (report.empty and node in last):
                return f"{node.text} has lost the newest content of its directory, and may have known a later epoch"
        if last <= reports.keys():
            return None  # only disks are absent
        endings = {node: report.ending for node, report in reports.items() if report.epoch == epoch and node in last}
        if 2 * sum(ending == SHUT_DOWN for ending in endings.values()) > len(last):
            return None
        voters = (await self._membership.driver_words()).get("voters")
        if not voters:
            return "with this cluster driver the absent hosts may have continued alone and have newer data"
        # A voter takes part in Raft before its sheep has joined. One that cannot tell its address counts as a voter.
        voters = voters.split(",")
        if 2 * sum(member.greeting.server in (None, *voters) for member in self._membership.members()) <= len(voters):
            return "the present hosts are no majority of the raft voters, and the others may know a later epoch"
        for node, ending in endings.items():
            if ending == LEFT:
                return f"the absent hosts may have continued after {node.text} left, and may have newer data"
        recorded = self._membership.recorded_epochs()
        for node in sorted(last - reports.keys()):
            ctime, served = recorded.get(node.text, (0, 0))
            if ctime != self._state.ctime:
                return f"the raft voters have no record of the last epoch of {node.text}, which may have newer data"
            if served > epoch:
                return f"{node.text} has continued in epoch {served}, and may have newer data"
        return None
