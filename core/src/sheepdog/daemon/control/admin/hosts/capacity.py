"""Reports the capacity of the cluster, and corrects the weights of its nodes so that they fill evenly.

A corrected weight is announced and stored as the node's ``space``, exactly as ``dog cluster reweight`` does with a
measured one. Rings, epochs and recovery therefore know nothing of balancing.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, replace

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.daemon.control.admin.hosts.survey import Surveyor
from sheepdog.daemon.control.catalog.interface import ListedVdi
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.coverage import class_widths
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, RequestError, SheepdogError
from sheepdog.model.capacity import FULL, Balance, Capacity, NodeCapacity, balanced_weights, imbalance, shares
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.node import NodeId, VnodeMode
from sheepdog.model.plural import plural
from sheepdog.model.policy import data_shards, redundancy_text
from sheepdog.model.ring import Ring, auto_vnodes
from sheepdog.model.survey import Survey, node_names
from sheepdog.toolkit.refusals import unsafe
from sheepdog.wire import commands
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

WEIGH = "cluster.weigh"
GAIN_MIN = 0.02  # of the fullest node; less is not worth moving data
ANNOUNCE_S = 20.0

ListVolumes = Callable[[], Awaitable[Sequence[ListedVdi]]]


@dataclass(eq=False, repr=False)
class ClusterCapacity:
    """Computes on behalf of one sheep."""

    _state: SheepState
    _membership: Membership
    _surveyor: Surveyor
    _list_volumes: ListVolumes
    _executor: Executor
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._membership.sequencer.register(WEIGH, self._apply_weights)

    async def serve(self, command: commands.Capacity | commands.Balance) -> Fields:
        if isinstance(command, commands.Balance):
            return asdict(await self.balance(apply=not command.dry_run))
        return asdict(await (self._measure_space() if command.brief else self.measure()))

    async def _measure_space(self) -> Capacity:
        """Only the figures that need no list of the volumes."""
        survey = await self._surveyor.survey()
        names = sorted(survey.class_names) if self._state.thin else []
        classes = {name: await self._measure(survey.of_class(name), None) for name in names}
        return replace(await self._measure(survey, None), classes=classes)

    async def measure(self) -> Capacity:
        """The figures of the members that answer."""
        survey, volumes = await self._surveyor.survey(), await self._list_volumes()
        survey = replace(survey, census=await self._surveyor.censuses.take())
        names = sorted({*survey.class_names, *class_widths(self._state)}) if self._state.thin else []
        classes = {name: await self._measure(survey.of_class(name), volumes) for name in names}
        objects = survey.census.objects if survey.census.counted else None
        return replace(await self._measure(survey, volumes), classes=classes, objects=objects)

    async def _measure(self, survey: Survey, volumes: Sequence[ListedVdi] | None) -> Capacity:
        state, space, ring = self._state, survey.space, survey.ring
        _ = ring.places  # computed here, so that the worker thread only reads the ring
        spread = await self._executor.run(lambda: shares(ring, state.copies))
        spread = {node: share for node, share in spread.items() if node in space}
        # The first node that is full stops the writes, however much room the others have.
        stretch = min(state.copies, ring.zones) / (data_shards(state.copy_policy) if state.copy_policy else 1)
        usable = min((space[node].size / share for node, share in spread.items()), default=0) / (stretch or 1)
        free = min(((space[node].size - space[node].used) / share for node, share in spread.items()), default=0)
        headers = (listed.header for listed in volumes or () if survey.disk_class in ("", state.class_of(listed.vid)))
        largest, obstacle, fill = ([], "", 0.0) if volumes is None else await self._rebuild(survey)
        return Capacity(
            redundancy=redundancy_text(state.copies, state.copy_policy),
            usable_bytes=int(usable),
            available_bytes=int(free / (stretch or 1)),
            provisioned_bytes=sum(one.vdi_size for one in headers if not (one.is_snapshot or one.is_hypervolume)),
            imbalance=imbalance(spread, {node: one.size for node, one in space.items()}) if spread else 0.0,
            largest_zone=tuple(largest),
            rebuild_obstacle=obstacle,
            rebuild_fill=fill,
            nodes=tuple(
                NodeCapacity(node.id.text, node.zone, spread.get(node.id, 0.0), _disks(survey, node.id))
                for node in ring.with_disks
                if node.id in space
            ),
            silent=tuple(node.id.text for node in ring.with_disks if node.id not in space),
        )

    async def _rebuild(self, survey: Survey) -> tuple[list[str], str, float]:
        """The nodes of the largest zone, why the others could not replace it, and how full their fullest would be."""
        sizes, space = Counter[int](), survey.space
        for node in survey.ring.storage:
            sizes[node.zone] += space[node.id].size if node.id in space else 0
        largest = [node.id for node in survey.ring.storage if node.zone == sizes.most_common(1)[0][0]]
        texts, later = [node.text for node in largest], self._surveyor.ring_without(survey, largest)
        kinds = self._surveyor.redundancies(survey)
        if any(kind.shards == kind.shards_to_read for kind in kinds):
            return texts, "volumes with 1 copy would lose data", 0.0
        if later.zones < kinds[0].shards:
            return texts, f"volumes need {plural(kinds[0].shards, 'zone')}, and {later.zones} would be left", 0.0
        fullest, fill = await self._surveyor.fullest(survey, later)
        return texts, f"{fullest.text} would be {fill * 100:.0f} % full" if fill > FULL else "", fill

    async def balance(self, *, apply: bool) -> Balance:
        """Searches for better weights. With ``apply``, the nodes have announced them on return.

        :raises InvalidParameters: the cluster does not have automatic weights, or is classic.
        :raises RequestError: HALT, the cluster is degraded or is moving data; AGAIN, it changed during the search.
        """
        survey, width = await self._surveyor.survey(), self._state.copies
        self._check(survey)
        nodes, sizes = survey.ring.with_disks, {node: one.size for node, one in survey.space.items()}
        nodes = tuple(node for node in nodes if not node.drain_zones and sizes.get(node.id))
        _ = survey.ring.places  # as above

        def search() -> tuple[dict[NodeId, int], dict[NodeId, float], dict[NodeId, float]]:
            weights = balanced_weights(nodes, sizes, width)
            later = Ring(auto_vnodes(replace(node, space=weights[node.id]) for node in nodes))
            return weights, shares(survey.ring, width), shares(later, width)

        weights, now, later = await self._executor.run(search)
        before, after = imbalance(now, sizes), imbalance(later, sizes)
        if (1 + after) > (1 + before) * (1 - GAIN_MIN):
            return Balance(before, before, changed=False)
        if apply:
            packed = [[node.pack(), weight] for node, weight in weights.items()]
            await self._membership.sequencer.submit(WEIGH, epoch=survey.epoch, weights=packed)
            with anyio.move_on_after(ANNOUNCE_S):
                while any(weights.get(node.id, node.space) != node.space for node in self._state.ring.nodes):
                    await anyio.sleep(0.1)
        return Balance(before, after, changed=apply)

    def _check(self, survey: Survey) -> None:
        state = self._state
        if state.mode is VnodeMode.DISK or ClusterFlag.AUTO_VNODES not in state.flags:
            raise InvalidParameters("a cluster with --vnodes or --disk-vnodes keeps the weights that it was given")
        if not state.thin:
            raise InvalidParameters("a classic cluster keeps the original's weights; 'dog cluster thin' converts it")
        space = survey.space
        if silent := [node for node in survey.ring.storage if node.id not in space or not space[node.id].size]:
            raise unsafe(f"{node_names(silent)} does not report its space; see 'dog cluster health'")
        if survey.clean_epoch != survey.epoch or any(node.drain_zones for node in survey.ring.storage):
            raise unsafe("data is being moved, or waits for a node that is down; see 'dog cluster health'")

    async def _apply_weights(self, fields: Fields, sender: NodeId) -> None:
        if messages.integer(fields, "epoch") != self._state.epoch:
            raise RequestError("the cluster changed while the weights were computed; try again", result=Result.AGAIN)
        for node, weight in messages.sequence(fields, "weights"):
            if NodeId.unpack(node) == self._state.me.id and weight != self._state.me.space:
                self._spawn(self._announce, weight)  # a new record is an event, which cannot wait for this one

    async def _announce(self, weight: int) -> None:
        try:
            await self._membership.update(replace(self._state.me, space=weight))
            await self._membership.log.write_config()
        except SheepdogError as error:
            logger.warning("the new weight of this sheep could not be announced: %s", error)


def _disks(survey: Survey, node: NodeId) -> dict[str, tuple[int, int]]:
    return {path: (size - free, size) for path, (size, free) in survey.health[node]["disks"].items()}
