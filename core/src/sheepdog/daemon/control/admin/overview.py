"""The cluster's state for front ends: the queries and the judgement of ``dog cluster health``, inside the sheep.

A caller gets the last result if that is recent enough, and concurrent callers share one query. The search for
unreadable volumes costs more with more volumes. It is repeated only when the epoch has changed, or after ten times its
own duration.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import anyio

from sheepdog.contracts.measurements import DiskUse, RecoveryProgress
from sheepdog.contracts.overview import (
    AbsentNode,
    ClusterState,
    EpochState,
    JobState,
    MemberState,
    Overview,
    VolumeSpace,
)
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.admin.headers import VolumeHeaders
from sheepdog.daemon.control.admin.health import Health, unpack_load
from sheepdog.daemon.control.admin.hosts.records import HostRows
from sheepdog.daemon.control.admin.measuring import zones_needed
from sheepdog.daemon.control.admin.space import Space
from sheepdog.daemon.control.catalog.unavailable_volumes import Absence
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.repair.census.service import Censuses
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.attachments import Attachments
from sheepdog.model.census import Census
from sheepdog.model.census_health import VOLUMES_STALL
from sheepdog.model.drives import hardware_of
from sheepdog.model.health import (
    WORDS,
    AbsentVdi,
    Facts,
    JobProgress,
    Member,
    all_jobs,
    down_nodes,
    judge,
    missed,
    serving,
    with_awaited,
    worth_asking,
    worth_counting,
)
from sheepdog.model.host_names import HostNames
from sheepdog.model.jobs import OF_A_NODE
from sheepdog.model.node import Node
from sheepdog.model.policy import redundancy_text
from sheepdog.model.settings import ATTACHED
from sheepdog.toolkit.volume_info import encode_name
from sheepdog.wire.results import Result

FRESH_S = 1.0  # for so long a result is reused
VOLUMES_S_MIN = 10.0  # between two checks of all volumes
REST = 10  # the pause after such a check, as a multiple of its duration
STALL_S = 10.0  # for one step of reading the volumes; without a quorum, a read waits until the quorum returns
HEADER_S = 0.001  # more for each volume, when all headers are read in one step
EPOCHS_MAX = 256  # epochs that are searched for nodes that have left


@dataclass(slots=True)
class Readable:
    """The result of the last check of all volumes."""

    epoch: int = -1
    until: float = 0.0
    unread: Sequence[AbsentVdi] = ()


@dataclass(eq=False, repr=False)
class ClusterOverview(Overview):
    """The overview that one sheep gives its front ends."""

    _state: SheepState
    _membership: Membership
    _clock: Clock
    _health: Health
    _rows: HostRows
    _headers: VolumeHeaders
    _vdis: Vdis
    _absence: Absence
    _space: Space
    _censuses: Censuses

    def __post_init__(self) -> None:
        self._collecting = anyio.Lock()
        self._listing = anyio.Lock()
        self._last = ClusterState()
        self._jobs: dict[str, JobProgress] = {}
        self._asked = -FRESH_S
        self._begun = self._ended = 0  # the numbers of the last lists of jobs
        self._copied: tuple[float, int] | None = None
        self._readable = Readable()
        self._left: tuple[int, dict[str, int]] = (0, {})

    async def look(self) -> ClusterState:
        async with self._collecting:
            if self._clock.monotonic() - self._asked >= FRESH_S or self._last.epoch != self._state.epoch:
                self._last = await self._collect()
                self._asked = self._clock.monotonic()
            return self._last

    async def jobs(self) -> dict[str, JobProgress]:
        """Returns all long work in the cluster by id.

        The members are asked after the call has begun. An older answer could lack a job that has just started, which a
        caller would take for finished.
        """
        earlier = self._begun
        async with self._listing:
            if self._ended <= earlier:
                self._begun += 1
                number, self._jobs = self._begun, all_jobs(await self._health.ask_all(self._nodes()))
                self._ended = number
            return self._jobs

    async def answers(self, name: str) -> bool:
        """Whether the node at ``address:port`` is a member and reports its health."""
        members = await self._health.ask_all([one for one in self._nodes() if one.id.text == name])
        return any(member.health for member in members)

    async def history(self, count: int) -> Sequence[EpochState]:
        newest = self._state.epoch
        found = []
        for epoch in range(newest, max(0, newest - count), -1):
            record = await self._membership.log.read(epoch)
            if record is None:
                break
            found.append(EpochState(epoch, record.time, tuple(node.id.text for node in record.nodes)))
        return found

    async def space(self, *, wait_s: float) -> Mapping[int, VolumeSpace]:
        return await self._space.figures(wait_s)

    def attachments(self, name: str) -> Attachments | None:
        text = self._vdis.settings.text(ATTACHED, encode_name(name))
        return None if text is None else Attachments.unpack(text)

    # ---- one query

    def _nodes(self) -> list[Node]:
        nodes = (member.node for member in self._membership.members())
        return sorted(nodes, key=lambda node: (node.id.address, node.id.port)) or [self._state.me]

    async def _collect(self) -> ClusterState:
        state, epoch = self._state, self._state.epoch  # the answers may be older than a later epoch
        nodes = self._nodes()
        members, facts = await self._ask(nodes)
        if state.serving:
            facts.zones = len({node.zone for node in state.ring.storage})
            facts.needs = await zones_needed(state.vdis)
            facts.gone = await self._gone(nodes)
            try:
                facts.unread = await self._unread() if facts.gone else ()
            except TimeoutError:
                members, facts = await self._ask(nodes)  # the quorum may have been lost meanwhile
                facts.census = VOLUMES_STALL if serving(facts.members) else None
            else:
                facts.speed = self._speed(members)
                facts.census = await self._censuses.take(fresh=False) if worth_counting(members) else None
        problems = judge(facts)
        freed = [member.health.get("freed", (0, 0)) for member in members if member.health]
        awaited = [] if serving(facts.members) else down_nodes(facts.members)
        awaited = [name for name in awaited if all(name != member.name for member in members)]
        zones = {node.id.text: node.zone for node in nodes}
        names = HostNames(self._rows.hostnames(), zones, zones.items())
        absent = missed(facts) or [(name, 0) for name in awaited]
        return ClusterState(
            time=self._clock.time(),
            epoch=epoch,
            serving=state.serving,
            health=WORDS[max((problem.severity for problem in problems), default=0)],
            problems=tuple(problems),
            members=tuple(_member(node, member, names) for node, member in zip(nodes, members, strict=True)),
            copies=redundancy_text(state.copies, state.copy_policy) if state.formatted else "",
            freeing=len(state.vdis.going),
            freed=(sum(done for done, _ in freed), sum(total for _, total in freed)),
            jobs=tuple(
                JobState(job.what, job.who, job.began, job.unit, job.done, job.total, number, job.state, job.reason)
                for number, job in all_jobs(members).items()
                if not number.startswith(OF_A_NODE)
            ),
            absent=tuple(AbsentNode(name, since, names.node(name)) for name, since in absent),
            census=facts.census or Census(reason="a member does not answer, or this node does not serve"),
        )

    async def _ask(self, nodes: Sequence[Node]) -> tuple[list[Member], Facts]:
        """The reports of these nodes, and facts that also hold the reports of the nodes for which they wait."""
        members = await self._health.ask_all(nodes)
        more = worth_asking(members)
        others = await self._health.ask_all([node for node in self._membership.epoch_nodes if node.id.text in more])
        return members, Facts(members=with_awaited(members, others))

    def _speed(self, members: Sequence[Member]) -> float:
        """Objects per second that were recovered since the last query; 0 if that is not known."""
        copied: int = sum(member.health["recovery"]["finished"] for member in members if member.health)
        now = self._clock.monotonic()
        before, self._copied = self._copied, (now, copied)
        if before is None or now <= before[0]:
            return 0.0
        return max(0.0, copied - before[1]) / (now - before[0])

    async def _gone(self, nodes: Sequence[Node]) -> list[tuple[str, int]]:
        """The former members, each with the time of the first epoch without it. The last to leave comes first."""
        epoch, left = self._left
        if epoch != self._state.epoch:
            epoch, left = self._state.epoch, {}
            log = await self.history(EPOCHS_MAX)
            for newer, older in pairwise(log):
                for name in older.members:
                    if name not in newer.members:
                        left.setdefault(name, int(newer.began))
            self._left = epoch, left
        here = {node.id.text for node in nodes}
        return [(name, when) for name, when in left.items() if name not in here]

    async def _unread(self) -> Sequence[AbsentVdi]:
        """The volumes whose inode no running node has.

        :raises TimeoutError: a read has stalled.
        """
        state, now = self._state, self._clock.monotonic()
        if self._readable.epoch == state.epoch and now < self._readable.until:
            return self._readable.unread
        vdis = state.vdis
        vids = [vid for vid in vdis.existing() if vid not in vdis.half_done]
        with anyio.fail_after(STALL_S + HEADER_S * len(vids)):
            readable = await self._headers.read(vids)
        silent = []
        for vid in vids:
            if vid not in readable:
                try:
                    with anyio.fail_after(STALL_S):
                        await self._vdis.complete_header(vid)
                except SheepdogError as error:
                    if error.result in (Result.NO_OBJ, Result.EIO):
                        silent.append(vid)
        with anyio.fail_after(STALL_S + HEADER_S * len(silent)):
            unread = await self._absence.away(silent)
        took = self._clock.monotonic() - now
        self._readable = Readable(state.epoch, now + took + max(VOLUMES_S_MIN, REST * took), unread)
        return unread


def _member(node: Node, member: Member, names: HostNames) -> MemberState:
    label, zone_label = names.node(member.name), names.zone(node.zone)
    health: dict[str, Any] | None = member.health  # Any: as HEALTH says
    if not health:
        return MemberState(member.name, node.zone, node.gateway, health is not None, label=label, zone_label=zone_label)
    recovery, failed = health["recovery"], health["failed"]
    hardware = hardware_of(health)
    sizes = health["disks"] | {path: (0, 0) for path in failed if path not in health["disks"]}
    disks = [
        DiskUse(path, size, free, failed.get(path, ""), str(hardware.get(path, "")))
        for path, (size, free) in sizes.items()
    ]
    return MemberState(
        name=member.name,
        zone=node.zone,
        gateway=node.gateway,
        label=label,
        zone_label=zone_label,
        answers=True,
        serving=bool(health["serving"]),
        version=str(health["version"]),
        disks=tuple(disks),
        loads={kind: unpack_load(packed) for kind, packed in health.get("loads", {}).items()},
        recovery=RecoveryProgress(
            active=bool(recovery["active"]),
            unfinished=bool(recovery["unfinished"]),
            disabled=bool(recovery["disabled"]),
            finished=int(recovery["finished"]),
            total=int(recovery["total"]),
        ),
    )
