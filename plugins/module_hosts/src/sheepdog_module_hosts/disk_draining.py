"""Drains one disk of a node: its shards move to the node's other disks, and then the disk is unplugged.

The request is stored as a cluster setting, so the node resumes the drain after a restart. The shards move as they do
after a disk was added: the store reports them as misplaced, and recovery relocates each one durably.
"""

from __future__ import annotations

import logging

import anyio

from sheepdog.api import InvalidParameters, Node, NodeId, RequestError
from sheepdog.modules import (
    BY_OPERATOR,
    CANCELLED,
    DONE,
    FAILED,
    FULL,
    JobRecord,
    Kind,
    ModuleContext,
    Outcome,
    Progress,
    Result,
    SpacePlan,
    Survey,
    Work,
    host_rules,
    unsafe,
)
from sheepdog_module_hosts.tables import HostTables

logger = logging.getLogger(__name__)

POLL_S = 1.0
AGAIN_POLLS = 30  # polls between two recoveries, while some shards cannot be moved


def _work(node: NodeId, path: str) -> Work:
    return Work(f"disk-drain-{node.text}", f"drain of disk {path}", node.text, node)


class DiskDrains(Kind):
    """The disks that are drained, at most one of each node."""

    name = "disk drain"

    def __init__(self, context: ModuleContext, tables: HostTables) -> None:
        self._state = context.state
        self._settings = context.tables
        self._table = tables.disk_drains
        self._surveyor = context.hosts
        self._member = context.member
        self._jobs = context.jobs
        context.jobs.add(self)
        context.member.add_leaving_disks(self._leaving)
        self._table.follow(lambda _: context.jobs.wake())

    def path(self, node: NodeId) -> str:
        """The path of the node's disk that is being drained; empty for none."""
        return self._table.get(node.text.encode()) or ""

    def _leaving(self) -> list[str]:
        return [path] if (path := self.path(self._state.me.id)) else []

    async def begin(self, nodes: list[Node], path: str) -> Node:
        """Returns the one of the nodes that has the disk and will drain it. The caller holds the cluster-wide lock.

        :raises InvalidParameters: none of them has such a disk.
        :raises RequestError: HALT, the node's other disks cannot take the data; NO_SUPPORT, it cannot drain disks.
        """
        node, _ = await self.plan(nodes, path)
        if not self.path(node.id):
            path = path.rstrip("/") or "/"
            started = self._jobs.records.started(self.name, _work(node.id, path))
            await self._settings.change([self._table.change(node.id.text.encode(), path), started])
        return node

    async def plan(self, nodes: list[Node], path: str) -> tuple[Node, SpacePlan]:
        """Makes the checks of ``begin``, and returns what they have found."""
        path = path.rstrip("/") or "/"
        survey = await self._surveyor.counted_survey()
        disks = {node: survey.health[node.id]["disks"] for node in nodes if node.id in survey.health}
        owners = [node for node in nodes if path in disks.get(node, ()) or self.path(node.id) == path]
        if len(owners) != 1:
            known = ", ".join(f"{one} of {node.id.text}" for node, its in disks.items() for one in its)
            what = "several sheep there have" if owners else "no running sheep there has"
            raise InvalidParameters(f"{what} the disk {path}" + (f"; the disks in use are {known}" if known else ""))
        node = owners[0]
        if self.path(node.id) == path:
            return node, SpacePlan(0, node.id.text, 0.0)
        if self.path(node.id):
            raise unsafe(f"{node.id.text} is draining {self.path(node.id)}, and drains one disk at a time")
        if not survey.health[node.id].get("drains_disks"):
            why = f"the release or the store of {node.id.text} cannot drain disks; use 'dog node md unplug'"
            raise RequestError(why, result=Result.NO_SUPPORT)
        plan = _check_room(node, path, disks[node])
        await self._check_class(survey, node, path)
        return node, plan

    async def _check_class(self, survey: Survey, node: Node, path: str) -> None:
        """Checks the room for the disk's class: on the node's other disks of that class, or else on other nodes."""
        name = survey.health[node.id].get("disk_classes", {}).get(path)
        if name and any(kind.disk_class == name for kind in self._surveyor.redundancies(survey)):
            part = survey.of_class(name)
            if len(disks := part.health[node.id]["disks"]) > 1:
                _check_room(node, path, disks)
            else:
                await self._surveyor.check_room(part, [node.id], f"{path} of {node.id.text}")

    async def end(self, nodes: list[Node], path: str) -> None:
        """Cancels the drain. The disk stores its share again, unless it has been unplugged already."""
        path = path.rstrip("/") or "/"
        if owners := [node for node in nodes if self.path(node.id) == path]:
            await self._settings.change([self._table.change(node.id.text.encode(), None) for node in owners])

    # ---- the job, which the node itself runs

    def wanted(self) -> list[Work]:
        names = (host_rules.split_host(name.decode()) for name in self._table.rows)
        nodes = [NodeId.of(host, port or 0) for host, port in names]
        return [_work(node, self.path(node)) for node in nodes]

    async def outcome(self, number: str, record: JobRecord) -> Outcome:
        return Outcome(CANCELLED, BY_OPERATOR)

    async def cancel(self, number: str) -> None:
        if (work := self.find(number)) is not None:
            await self._settings.change([self._table.change(work.target.encode(), None)])

    async def step(self, work: Work, progress: Progress) -> None:
        """Returns when the disk is out of use, or the setting no longer names it."""
        await self._settings.complete()
        while self._lacks_disks():
            await anyio.sleep(POLL_S)
        member, name, path = self._member, work.target.encode(), self.path(self._state.me.id)
        if not path:
            return
        version = self._table.rows[name].version
        if self._can_leave(path):
            logger.info("draining the disk %s", path)
            try:
                await member.drain_disk(path)
                if await self._emptied(path):
                    await member.unplug(path)
                    logger.info("the disk %s is empty, and was unplugged", path)
            except Exception:
                await member.drain_disk(None)
                raise
            await member.drain_disk(None)
        if self.path(self._state.me.id) == path:
            ended = self._jobs.records.ended(self.name, work, self._outcome(path))
            await self._settings.change([self._table.change(name, None, version), ended])

    def _outcome(self, path: str) -> Outcome:
        if path in self._member.failed_disks():
            return Outcome(FAILED, "the disk failed before it was empty; keep it until the cluster is healthy")
        return Outcome(FAILED, "it is the last disk of its node") if path in self._member.disks() else Outcome(DONE)

    def _lacks_disks(self) -> bool:
        """The drain continues when the node has its disks again."""
        return self._state.me.lacks_disks or not self._member.disks()

    def _can_leave(self, path: str) -> bool:
        """Whether the disk is in use and is not the node's last one. It or all others may have failed meanwhile."""
        disks = self._member.disks()
        return path in disks and len(disks) > 1

    async def _emptied(self, path: str) -> bool:
        idle_polls = 0
        while self.path(self._state.me.id) == path and (self._lacks_disks() or self._can_leave(path)):
            if self._state.serving and not (self._lacks_disks() or self._member.is_recovering()):
                if not await self._member.uses_disk(path):
                    return self._can_leave(path)
                idle_polls += 1
                if idle_polls % AGAIN_POLLS == 0:
                    self._member.recover()
            await anyio.sleep(POLL_S)
        return False


def _check_room(node: Node, path: str, disks: dict[str, tuple[int, int]]) -> SpacePlan:
    """:param disks: path -> (size, free)."""
    advice = f"add a disk with 'dog node md plug', or drain the whole node with 'dog node drain {node.id.text}'"
    room = sum(size for other, (size, _) in disks.items() if other != path)
    if not room:
        raise unsafe(f"{path} is the only disk of {node.id.text}; {advice}")
    fill = sum(size - free for size, free in disks.values()) / room
    if fill > FULL:
        raise unsafe(
            f"the other disks of {node.id.text} would be {fill * 100:.0f} % full, and the limit is "
            f"{FULL * 100:.0f} %; {advice}"
        )
    return SpacePlan(disks[path][0] - disks[path][1], node.id.text, fill)
