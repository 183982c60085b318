"""Compares the base directory of a host with what the cluster remembers of it.

An old copy is erased and rebuilt if the other hosts hold everything. Otherwise it is refused, because the current
directory may still exist. An empty directory is refused if the mount that it was on is missing.

The check runs twice. The oldest member checks each joiner, so that a refused sheep causes no epoch. Each sheep also
checks itself before it serves: after a restart of all hosts, those that know better may have joined after it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from operator import or_

from sheepdog.daemon.control.cluster.admission import DirectoryGuard, Member
from sheepdog.daemon.control.cluster.coverage import find_gap, redundancies
from sheepdog.daemon.control.cluster.epoch_log import EpochLog
from sheepdog.daemon.control.cluster.generations import Generations
from sheepdog.daemon.control.cluster.host_reports import Report
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.refusals import Refusals, tell_refusal
from sheepdog.daemon.identity import ACCEPT_FILE, is_unmounted
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.model.findings import Finding, Trust, trust_after
from sheepdog.model.node import Node, NodeId

logger = logging.getLogger(__name__)


async def apply_trust(trust: Trust, state: SheepState, log: EpochLog, backend: Backend, disks: Collection[str]) -> None:
    """Prepares the node's data for its next join, durably.

    :param disks: the ids of those with which it joins.
    :raises ConfigError: that cannot be stored.
    """
    if trust.recovers and log.clean:
        log.clean = False
        await log.write_config()
    if trust.lost_until:
        await backend.recovery.data_lost(trust.lost_until, lacks_writes=trust.is_suspect)
    await backend.recovery.disks_in_use(disks, have_all=trust.has_all_back)
    if trust.erases:
        await backend.switch(state.store_name)
    if trust.stale_under:
        await backend.recovery.retire_all(trust.stale_under)


@dataclass(eq=False, repr=False)
class DirectoryCheck(DirectoryGuard):
    """The guard of a sheep that has an identity."""

    _state: SheepState
    _membership: Membership
    _backend: Backend
    _peers: PeerCaller
    _generations: Generations
    _refusals: Refusals

    def __post_init__(self) -> None:
        self._reports = self._generations.reports
        self._membership.extra("hosts", self._reports.export, self._reports.restore)
        self._membership.on_left(self._generations.member_left)

    def greeting(self) -> Fields:
        return self._generations.greeting()

    def session_ended(self, *, on_purpose: bool) -> None:
        self._generations.session_ended(on_purpose=on_purpose)

    def admitted(self, member: Member) -> None:
        greeting = member.greeting
        self._refusals.forget(member.node.id.text)
        if greeting.ctime == self._state.ctime:
            self._reports.merge_seen(greeting.directory.get("seen"))
        if (report := Report.unpack(greeting.directory.get("report"))) is not None:
            self._reports.admit(member.node.id, report)

    def is_suspect(self, joiner: Member) -> bool:
        report = Report.unpack(joiner.greeting.directory.get("report"))
        if report is None or joiner.greeting.gateway:
            return False
        return bool(report.former) or self._reports.is_outdated(joiner.node.id, report)

    async def objection(self, joiner: Member) -> str | None:
        report = Report.unpack(joiner.greeting.directory.get("report"))
        if report is None or not self.is_suspect(joiner):
            return None
        node, epoch = joiner.node.id, self._state.epoch
        # A waiting cluster starts when the absent members are back, so they count. The joiner checks again then.
        awaited = set(self._membership.awaited())

        def has_data(other: NodeId, number: int) -> bool:
            return other != node and (other in awaited or self._reports.has_data(other, number, epoch))

        members = (*self._membership.epoch_nodes, *joiner.greeting.members)
        reason = self._misplaced(node, report, members)
        if reason is None and not report.empty and not report.accepted and self._reports.is_outdated(node, report):
            gap = await self._gap(report, epoch, has_data)
            reason = None if gap is None else self._outdated(node, report, gap)
        if reason is not None:
            self._refusals.note(node.text, reason)
        return reason

    async def prepare(self, before: tuple[Node, ...], epoch: int) -> str | None:
        backend, log, identity = self._backend, self._membership.log, self._generations.identity
        me, report = self._state.me.id, self._generations.report()
        if self._membership.gateway:
            return None
        outdated = self._reports.is_outdated(me, report)
        reason = self._misplaced(me, report, before)
        erase = False
        if reason is None and outdated and self._state.lacks_disks:
            reason = f"{report.base} is an old copy, and its disks are not usable. Put back the current directory"
        elif reason is None and outdated and not report.empty:
            has_data = self._reports.has_data
            gap = await self._gap(report, epoch, lambda node, number: node != me and has_data(node, number, epoch))
            erase = gap is None
            if gap is not None and not report.accepted:
                reason = self._outdated(me, report, gap)
        if reason is not None:
            await tell_refusal(self._peers, self._membership.other_members(), me.text, reason)
            return reason
        base = {
            Finding.OLD_COPY: outdated,
            Finding.REPLACEABLE: erase,
            Finding.EMPTY: report.empty,
            Finding.OTHER_ADDRESS: report.former,
            Finding.ACCEPTED: report.accepted,
            Finding.WAS_MEMBER: any(node.id == me for node in before),
            Finding.NO_DISKS: self._state.lacks_disks,
        }
        found = reduce(or_, (finding for finding, applies in base.items() if applies), identity.found)
        last, _ = await log.last_with_disks()
        trust = trust_after(found, last=last, newest=epoch)
        if trust.lost_until and not self._state.thin:  # a classic node keeps no proof that its log is complete
            trust = replace(trust, lost_until=epoch)
        if trust.erases:
            logger.warning("%s is an old copy; its objects are erased and rebuilt from the other hosts", report.base)
        await apply_trust(trust, self._state, log, backend, identity.disk_ids(absent=False))
        return None

    async def serving(self) -> None:
        report = self._generations.report()
        outdated = self._reports.is_outdated(self._state.me.id, report)
        await self._generations.begin(incomplete=outdated or self._generations.identity.is_incomplete)

    async def _gap(self, report: Report, epoch: int, has_data: Callable[[NodeId, int], bool]) -> str | None:
        """Why the other hosts cannot replace everything that the old copy contains or should contain."""
        # Not from the cluster's last clean epoch: recovery also ends without objects that only an absent host had.
        first = max(1, min(report.last_clean_epoch, report.epoch))
        return await find_gap(range(first, epoch + 1), self._membership.epoch_ring, redundancies(self._state), has_data)

    def _misplaced(self, node: NodeId, report: Report, members: Sequence[Node]) -> str | None:
        """The reason for a refusal if the directory is that of another host, or an empty mount point."""
        base = report.base
        if report.former and not report.accepted and any(member.id == node for member in members):
            return (
                f"{base} is the directory of {report.former}, and {node.text} is another member. Give each host its "
                "own directory back, or start this sheep with its former address or with a new one"
            )
        seen = self._reports.seen.get(node.text)
        if report.empty and not report.accepted and seen is not None and is_unmounted(seen.mount, report.mount):
            return (
                f"{base} is empty and {seen.mount} is not mounted, where {node.text} stored its data. Mount it. To "
                f"start empty and be rebuilt from the other hosts: touch {base}/{ACCEPT_FILE}"
            )
        return None

    def _outdated(self, node: NodeId, report: Report, gap: str) -> str:
        expected = self._reports.generation(report.former or node.text)
        return (
            f"{report.base} is an old copy (generation {report.generation}, expected {expected}), and the other "
            f"hosts cannot replace it: {gap}. Put back the current directory. If it is lost, to use the old objects "
            f"where no other host has them: touch {report.base}/{ACCEPT_FILE}"
        )
