"""Finds out which nodes the cluster has, and whether it can do without some of them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.daemon.control.cluster.coverage import EPOCHS_MAX, find_gap, in_the_way, redundancies
from sheepdog.daemon.control.cluster.features import AskAll
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.repair.census.service import Censuses
from sheepdog.daemon.state import SheepState
from sheepdog.errors import RequestError
from sheepdog.model.capacity import FULL, SpacePlan, projected_fill
from sheepdog.model.census import Census, RedundancyInUse
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.node import Node, NodeId
from sheepdog.model.plural import plural
from sheepdog.model.ring import Ring, weighted_ring
from sheepdog.model.survey import Survey
from sheepdog.toolkit.refusals import unsafe
from sheepdog.wire.results import Result


def _ready(census: Census) -> Census:
    if census.state == "counting":
        raise RequestError(f"{census.reason}; try again", result=Result.AGAIN)
    return census


def unreadable_text(census: Census, verb: str) -> str:
    """Says which objects of the census are unreadable, with a verb such as ``cannot be read``."""
    return f"{plural(census.objects.unreadable, 'object')} of {census.affected.get('unreadable', 'the volumes')} {verb}"


class Surveyor:
    """Surveys the cluster for one sheep."""

    def __init__(
        self, state: SheepState, membership: Membership, ask_all: AskAll, censuses: Censuses, executor: Executor
    ) -> None:
        self.censuses = censuses
        self._executor = executor
        self._state = state
        self._membership = membership
        self._ask_all = ask_all
        self._seen: dict[NodeId, tuple[int, Node]] = {}  # the last past epoch of each node, and its record there
        self._read = (0, 0)  # the cluster, and the epoch up to which ``_seen`` is complete
        self._reading = anyio.Lock()

    async def known_nodes(self) -> dict[NodeId, Node]:
        """The newest record of each node that is a member, or ever was one."""
        await self._read_history()
        return {node.id: node for _, node in self._seen.values()} | {node.id: node for node in self._state.ring.nodes}

    def left_long_ago(self, node: NodeId) -> bool:
        """Whether one of ``known_nodes`` was no member in any recent epoch."""
        member = any(one.id == node for one in self._state.ring.nodes)
        return not member and node in self._seen and self._seen[node][0] <= self._state.epoch - EPOCHS_MAX

    async def _read_history(self) -> None:
        """Reads each past epoch once. One that no member knows is tried again while it is recent."""
        async with self._reading:
            state = self._state
            if self._read[0] != state.ctime:
                self._read, self._seen = (state.ctime, 0), {}
            ctime, done = self._read
            for epoch in range(done + 1, state.epoch):
                ring = await self._membership.epoch_ring(epoch)
                for node in ring.nodes if ring is not None else ():
                    if self._seen.get(node.id, (0,))[0] < epoch:
                        self._seen[node.id] = (epoch, node)
                if epoch == done + 1 and (ring is not None or epoch <= state.epoch - EPOCHS_MAX):
                    done = epoch
            self._read = (ctime, done)

    async def survey(self) -> Survey:
        """Asks all members. It waits a few seconds for one that is silent."""
        epoch, ring = self._state.epoch, self._state.ring
        answers = zip(ring.nodes, await self._ask_all(ring.nodes), strict=True)
        health = {node.id: one.health for node, one in answers if one.health and one.health["serving"]}
        return Survey(epoch, ring, health)

    async def counted_survey(self) -> Survey:
        """A survey with a fresh census.

        :raises RequestError: AGAIN, the census is not ready.
        """
        survey = await self.survey()
        return replace(survey, census=_ready(await self.censuses.take()))

    async def count(self) -> None:
        """Takes the first census, which is slow, so that a command can wait for it without the cluster-wide lock."""
        await self.censuses.take(fresh=False)

    def redundancies(self, survey: Survey) -> list[RedundancyInUse]:
        """Those of the objects in the survey's disk class, the widest first."""
        return redundancies(self._state, survey.census, survey.disk_class)

    async def census_without(self, survey: Survey, gone: Collection[NodeId]) -> Census:
        """The survey's census as if these members had left.

        :raises RequestError: AGAIN, it is not ready.
        """
        if not survey.census.counted or not any(node.id in gone for node in survey.ring.with_disks):
            return survey.census
        return _ready(await self.censuses.take(without=gone))

    def check_unchanged(self, survey: Survey) -> None:
        """:raises RequestError: AGAIN, the members have changed since the survey."""
        if survey.epoch != self._state.epoch:
            raise RequestError("the members changed while the cluster was checked; try again", result=Result.AGAIN)

    async def needed(self, clean_epoch: int) -> set[NodeId]:
        """The nodes that may have data which no other node has: those that have stored since the last clean epoch."""
        found = {node.id for node in self._state.ring.storage}
        for epoch in range(max(clean_epoch, 1), self._state.epoch):
            ring = await self._membership.epoch_ring(epoch)
            found.update(node.id for node in (self._state.ring.with_disks if ring is None else ring.storage))
        return found

    def ring_without(self, survey: Survey, gone: Collection[NodeId]) -> Ring:
        """The ring of the other members."""
        state = self._state
        nodes = [replace(node, drain_zones=0) for node in survey.ring.storage if node.id not in gone]
        if survey.disk_class:
            return survey.ring.with_sizes({node.id.text: node.space for node in nodes})
        return weighted_ring(nodes, state.mode, auto=ClusterFlag.AUTO_VNODES in state.flags)

    async def fullest(self, survey: Survey, later: Ring) -> tuple[NodeId, float]:
        """The node of ``later`` that would be the fullest, and how full, with the least favourable redundancy."""
        widths, space = {kind.shards for kind in self.redundancies(survey)}, survey.space
        now = survey.ring
        if survey.clean_epoch != survey.epoch:  # most of the data may still be where it belonged then
            then = await self._membership.epoch_ring(survey.clean_epoch)
            if then is not None:
                now = then.of_class(survey.disk_class) if survey.disk_class else then
        _ = now.places, later.places  # computed here, so that the worker thread only reads the rings

        def work() -> list[tuple[NodeId, float]]:
            return [one for width in sorted(widths) for one in projected_fill(now, later, width, space).items()]

        return max(await self._executor.run(work), key=lambda one: one[1], default=(self._state.me.id, 0.0))

    async def check_room(self, survey: Survey, gone: Collection[NodeId], what: str) -> SpacePlan:
        """Checks that the other members can take over the data, or with ``Survey.of_class`` that of one class.

        :param what: names what goes away.
        :raises RequestError: HALT, they have too few zones or too little room.
        """
        name, later = survey.disk_class, self.ring_without(survey, gone)
        widest = self.redundancies(survey)[0]
        zones = widest.shards
        whose = f" of class {name}" if name else ""
        if later.zones < zones:
            advice = "add such disks on another host, or move the volumes with 'dog vdi move'"
            raise unsafe(
                f"volumes{whose} need {plural(zones, 'zone')}, and without {what} the "
                + (f"class has {later.zones}; {advice}" if name else f"cluster has {later.zones}; add a host first")
                + in_the_way(widest)
            )
        node, fill = await self.fullest(survey, later)
        if fill > FULL:
            raise unsafe(
                f"without {what}, the disks{whose} of {node.text} would be {fill * 100:.0f} % full, and the limit is "
                f"{FULL * 100:.0f} %; add disks or hosts first"
            )
        return SpacePlan(sum(space.used for one, space in survey.space.items() if one in gone), node.text, fill)

    async def loss(self, survey: Survey, lost: Collection[NodeId]) -> str | None:
        """Why some data may exist only on these absent nodes and on others that are absent."""
        kinds, ring_of = self.redundancies(survey), self._membership.epoch_ring
        # Recovery also ends without objects that no member has heard of, so a clean epoch alone proves nothing.
        for epoch in range(survey.epoch, max(0, survey.epoch - EPOCHS_MAX), -1):
            ring = await ring_of(epoch)
            if ring is not None and any(node.id in lost for node in ring.storage):
                epochs = range(max(min(survey.clean_epoch, epoch), 1), epoch + 1)
                if gap := await find_gap(epochs, ring_of, kinds, lambda node, _: node in survey.health):
                    return gap
                if gap := self._cut_off(lost, epoch, kinds):
                    return gap
                break
        return unreadable_text(survey.census, "cannot be read") if survey.census.objects.unreadable else None

    def _cut_off(self, lost: Collection[NodeId], last_epoch: int, kinds: Sequence[RedundancyInUse]) -> str | None:
        """Names a node that has served in an epoch which a forced start has left out of the cluster's history."""
        for node in sorted(lost):
            ctime, epoch = self._membership.recorded_epochs().get(node.text, (0, 0))
            if ctime == self._state.ctime and epoch > last_epoch:
                volumes = ", ".join(str(kind.volumes) for kind in kinds if kind.volumes.count) or "all"
                return (
                    f"{node.text} has served in epoch {epoch}, which the cluster was forced to start without. These "
                    f"volumes may be out of date: {volumes}"
                )
        return None

    async def data_obstacle(self, survey: Survey, gone: Collection[NodeId]) -> str | None:
        """Why some data might not be read or written without these members; ``None`` if all of it can."""
        kinds = self.redundancies(survey)
        gap = await find_gap(
            range(max(survey.clean_epoch, 1), survey.epoch + 1),
            self._membership.epoch_ring,
            kinds,
            lambda node, _: node not in gone and survey.has_data(node),
        )
        if gap is not None:
            return gap
        later = await self.census_without(survey, gone)
        if later.objects.unreadable > survey.census.objects.unreadable:
            return unreadable_text(later, "could not be read")
        zones = len({node.zone for node in survey.ring.storage if node.id not in gone})
        widest = max((kind.shards for kind in kinds), default=0)
        if ClusterFlag.STRICT in self._state.flags and zones < min(widest, survey.ring.zones):
            return f"the cluster was formatted with --strict, and refuses writes with {plural(zones, 'zone')}"
        return None
