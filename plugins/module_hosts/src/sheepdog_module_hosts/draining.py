"""Drains nodes: they give up their vnodes, and hand over their objects as after any other change of weights.

The request is stored as a cluster setting. The node that it names announces a record with ``drain_zones``, which starts
an epoch in which it stores nothing. It stays a member and keeps its shards as stale ones until that epoch is clean, so
no object has fewer copies at any time. Its epoch files remember the record across a restart.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import replace

import anyio

from sheepdog.api import Node, NodeId, SheepdogError
from sheepdog.modules import (
    BY_OPERATOR,
    CANCELLED,
    DONE,
    JobRecord,
    Kind,
    ModuleContext,
    Outcome,
    Progress,
    SpacePlan,
    Survey,
    Work,
    node_names,
    subjects,
    unsafe,
)
from sheepdog_module_hosts.tables import HostTables

logger = logging.getLogger(__name__)

RETRY_S = 1.0
POLL_S = 0.5
ANNOUNCE_S = 30.0


def _work(node: str) -> Work:
    return Work(f"drain-{node}", f"drain of {node}", node)


class HostDrains(Kind):
    """The nodes that are drained, as one sheep knows them. The job only watches what recovery does."""

    name = "drain"
    at_once = 64

    def __init__(self, context: ModuleContext, tables: HostTables) -> None:
        self._context = context
        self._state = context.state
        self._settings = context.tables
        self._table = tables.drains
        self._surveyor = context.hosts
        self._member = context.member
        self._jobs = context.jobs
        self._announcing = False
        context.jobs.add(self)
        self._table.follow(lambda _: self._changed())
        context.state.observe(self._changed)

    def zones(self, node: NodeId) -> int:
        """The ``drain_zones`` that the node should announce; 0 if it is not to be drained."""
        return self._table.get(node.text.encode()) or 0

    async def begin(self, nodes: Collection[Node], away: Collection[NodeId]) -> None:
        """Starts to drain the nodes. The caller holds the cluster-wide lock.

        :param away: nodes that are in maintenance.
        :raises RequestError: HALT, the others cannot take the data.
        """
        nodes = [node for node in nodes if (node.space or node.lacks_disks) and not self.zones(node.id)]
        if not nodes:
            return
        survey, _ = await self.plan(nodes, away)
        zones = self._surveyor.redundancies(survey)[0].shards
        self._surveyor.check_unchanged(survey)
        started = [self._jobs.records.started(self.name, _work(node.id.text)) for node in nodes]
        await self._settings.change([*(self._table.change(node.id.text.encode(), zones) for node in nodes), *started])

    async def plan(self, nodes: Collection[Node], away: Collection[NodeId]) -> tuple[Survey, SpacePlan]:
        """Makes the checks of ``begin``, and returns what they have found."""
        survey = await self._surveyor.counted_survey()
        if absent := [node for node in nodes if node.id not in survey.health]:
            raise unsafe(
                f"{node_names(absent)} is down; start it, or use 'dog node remove --lost' if it will not return"
            )
        if planned := [node for node in nodes if node.id in away]:
            raise unsafe(f"{node_names(planned)} is in maintenance; end that first")
        if silent := [node for node in survey.ring.nodes if node.id not in survey.health]:
            raise unsafe(f"{node_names(silent)} does not report its free space; see 'dog cluster health'")
        gone = {node.id for node in survey.ring.nodes if node in nodes or self.zones(node.id)}
        plan = await self._surveyor.check_room(survey, gone, node_names(nodes))
        for name in sorted({kind.disk_class for kind in self._surveyor.redundancies(survey)} - {""}):
            if any(node.id in survey.of_class(name).space for node in nodes):
                await self._surveyor.check_room(survey.of_class(name), gone, node_names(nodes))
        return survey, plan

    async def end(self, nodes: Collection[Node]) -> None:
        """Cancels the drain, so that the nodes store their share again."""
        await self._settings.change([self._table.change(node.id.text.encode(), None) for node in nodes])

    # ---- the job

    def wanted(self) -> list[Work]:
        return [_work(name.decode(errors="replace")) for name in self._table.rows]

    async def step(self, work: Work, progress: Progress) -> Outcome | None:
        ring = self._state.ring
        node = next((node for node in ring.nodes if node.id.text == work.target), None)
        if work.target not in {one.text for one in await self._surveyor.needed(self._member.clean_epoch)}:
            return Outcome(DONE) if self.find(work.id) else None
        if node is not None and node.drain_zones and any(one.id == node.id for one in ring.storage):
            raise unsafe("too few other zones are left")
        await anyio.sleep(POLL_S)
        return None

    async def outcome(self, number: str, record: JobRecord) -> Outcome:
        removed = record.target.encode() in self._settings.of(subjects.REMOVED)
        return Outcome(DONE) if removed else Outcome(CANCELLED, BY_OPERATOR)

    async def cancel(self, number: str) -> None:
        async with self._context.lock():
            if (work := self.find(number)) is not None:
                await self._settings.change([self._table.change(work.target.encode(), None)])

    # ---- on the node itself

    def _changed(self) -> None:
        self._jobs.wake()
        if not self._announcing and self._is_outdated():
            self._announcing = True
            self._context.spawn(self._announce)

    def _is_outdated(self) -> bool:
        state = self._state
        differs = not state.settings_complete or state.me.drain_zones != self.zones(state.me.id)
        return state.serving and not state.me.lacks_disks and differs

    async def _announce(self) -> None:
        """Retries until the announced record of this sheep matches the setting."""
        state = self._state
        while self._is_outdated():
            try:
                await self._settings.complete()
                zones = self.zones(state.me.id)
                if self._is_outdated() and not self._settings.text(subjects.REMOVED, state.me.id.text.encode()):
                    logger.info("this sheep %s", "is drained" if zones else "stores objects again")
                    with anyio.move_on_after(ANNOUNCE_S):
                        await self._member.announce(replace(state.me, drain_zones=zones))
            except SheepdogError as error:
                logger.info("the record of this sheep cannot be announced yet: %s", error)
            await anyio.sleep(RETRY_S)
        self._announcing = False
