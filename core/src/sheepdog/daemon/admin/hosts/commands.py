"""The management commands about hosts. They are sent as VOLUME_ORDER (``catalog.commands``), and can be repeated.

``host`` is an IP address, which means all nodes on it, or the ``address:port`` of one node. The answer about it has
``nodes``, a list of ``model.hosts.NodeState`` as maps. A command that would endanger data or the quorum is
refused with HALT.

=========== ============== ====================================================================================
do          more fields    what is true with the answer
=========== ============== ====================================================================================
node-states host           nothing has changed; without ``host`` the answer lists all nodes
maintenance host, seconds  the host is in maintenance for so long, or with 0 it is not
drain       host, disk,    the host is draining, or with ``disk`` its node that has that disk is draining the
            cancel         disk; with ``cancel`` it is not
plan-drain  host, disk     nothing has changed; the answer is a ``model.capacity.SpacePlan`` as a map
remove      host, lost,    the host has no votes and no valid certificate of its own, and is not expected back
            force
capacity                   nothing has changed; the answer is a ``model.capacity.Capacity`` as a map
balance     dry_run        the nodes have the weights that fill them most evenly; the answer is a ``Balance``
=========== ============== ====================================================================================
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict
from typing import Any

from sheepdog.contracts.services import Clock
from sheepdog.daemon.admin.hosts.capacity import ClusterCapacity, ListVolumes
from sheepdog.daemon.admin.hosts.disk_draining import DiskDrains
from sheepdog.daemon.admin.hosts.draining import HostDrains
from sheepdog.daemon.admin.hosts.maintenance import HostMaintenance
from sheepdog.daemon.admin.hosts.records import HostRows
from sheepdog.daemon.admin.hosts.removal import HostRemoval
from sheepdog.daemon.admin.hosts.survey import Surveyor
from sheepdog.daemon.cluster.barrier import Barrier
from sheepdog.daemon.cluster.membership import Membership
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.interfaces import Backend, Lifecycle, Spawn
from sheepdog.daemon.jobs.runner import Runner
from sheepdog.daemon.metadata.settings import Settings
from sheepdog.daemon.state import SheepState
from sheepdog.model.hosts import NodeState, nodes_of
from sheepdog.model.node import Node
from sheepdog.wire import commands


class HostCommands:
    """Serves the commands on one sheep. Those that check before they change hold the cluster-wide lock for both."""

    def __init__(
        self,
        state: SheepState,
        membership: Membership,
        settings: Settings,
        barrier: Barrier,
        backend: Backend,
        lifecycle: Lifecycle,
        surveyor: Surveyor,
        list_volumes: ListVolumes,
        jobs: Runner,
        rows: HostRows,
        clock: Clock,
        spawn: Spawn,
    ) -> None:
        self._state = state
        self._sections = membership.sections
        self._settings = settings
        self._barrier = barrier
        self._backend = backend
        self._surveyor = surveyor
        self._rows = rows
        self._maintenance = HostMaintenance(state, membership, settings, self._surveyor, backend.recovery, clock, spawn)
        self._drains = HostDrains(state, membership, settings, self._surveyor, backend.recovery, jobs, spawn)
        self._disk_drains = DiskDrains(state, settings, self._surveyor, backend, jobs)
        self._removal = HostRemoval(state, membership, settings, self._surveyor, lifecycle, spawn)
        self._capacity = ClusterCapacity(state, membership, self._surveyor, list_volumes, backend.executor, spawn)

    def serve(self, add: Callable[[type[Any], Callable[[Any], Awaitable[Fields]]], None]) -> None:
        add(commands.NodeStates, self._list)
        add(commands.Maintenance, self._set_maintenance)
        add(commands.Drain, self._drain)
        add(commands.PlanDrain, self._plan_drain)
        add(commands.Remove, self._remove)
        add(commands.Capacity, self._measure)
        add(commands.Balance, self._balance)

    async def facts(self) -> Fields:
        """For health.

        ``maintenance``: node -> seconds until it expires; ``removed``: a list of nodes; ``drains_disks``: this sheep
        can; ``draining_disk``: the path of the one that it drains; ``drain``: of this sheep, empty or ``suspended``
        for lack of zones, ``running`` or ``done``.
        """
        state, store = self._state, self._backend.store
        drain = ""
        if state.me.drain_zones:
            needed = await self._surveyor.needed(self._backend.recovery.clean_epoch)
            stores = any(node.id == state.me.id for node in state.ring.storage)
            drain = "suspended" if stores else "running" if state.me.id in needed else "done"
        return {
            "maintenance": self._maintenance.left_s(),
            "removed": self._removal.names(),
            "drain": drain,
            "drains_disks": store is not None and store.drains_disks,
            "draining_disk": self._disk_drains.path(state.me.id),
        }

    async def _prepare(self, *, counts: bool) -> None:
        """Does the waiting that needs no lock. The first census takes long, and a later one does not."""
        await self._settings.complete()
        if counts:
            await self._surveyor.censuses.take(fresh=False)

    async def _list(self, command: commands.NodeStates) -> Fields:
        return await self._answer(await self._named(command.host) if command.host is not None else await self._known())

    async def _set_maintenance(self, command: commands.Maintenance) -> Fields:
        duration_s = command.seconds
        await self._prepare(counts=bool(duration_s))
        async with self._sections.exclusive():
            nodes = await self._named(command.host)
            await (self._maintenance.begin(nodes, duration_s) if duration_s else self._maintenance.end(nodes))
        await self._barrier.wait()
        return await self._answer(nodes)

    async def _drain(self, command: commands.Drain) -> Fields:
        disk, cancel = command.disk, command.cancel
        await self._prepare(counts=not cancel)
        async with self._sections.exclusive():
            nodes = await self._named(command.host)
            if cancel:
                await (self._disk_drains.end(nodes, disk) if disk else self._drains.end(nodes))
            elif disk:
                nodes = [await self._disk_drains.begin(nodes, disk)]
            else:
                await self._drains.begin(nodes, self._maintenance.nodes())
        await self._barrier.wait()
        return await self._answer(nodes)

    async def _plan_drain(self, command: commands.PlanDrain) -> Fields:
        await self._settings.complete()
        nodes = await self._named(command.host)
        if disk := command.disk:
            return asdict((await self._disk_drains.plan(nodes, disk))[1])
        return asdict((await self._drains.plan(nodes, self._maintenance.nodes()))[1])

    async def _remove(self, command: commands.Remove) -> Fields:
        lost, force = command.lost, command.force
        await self._prepare(counts=True)
        async with self._sections.exclusive():
            nodes = await self._named(command.host)
            await self._removal.remove(nodes, self._maintenance.nodes(), lost=lost, force=force)
        await self._barrier.wait()
        return await self._answer(nodes)

    async def _measure(self, command: commands.Capacity) -> Fields:
        return asdict(await self._capacity.measure())

    async def _balance(self, command: commands.Balance) -> Fields:
        return asdict(await self._capacity.balance(apply=not command.dry_run))

    async def _known(self) -> list[Node]:
        """A node is known until it is removed, and for some epochs after that."""
        nodes = self._maintenance.nodes() | await self._surveyor.known_nodes()
        removed = self._removal.names()
        return [one for one in nodes.values() if not (one.id.text in removed and self._surveyor.left_long_ago(one.id))]

    async def _named(self, host: str) -> list[Node]:
        """Nodes that were removed from a host earlier count only if it has no others."""
        nodes, removed = nodes_of(host, await self._known()), self._removal.names()
        return [node for node in nodes if node.id.text not in removed] or nodes

    async def _answer(self, nodes: Iterable[Node]) -> Fields:
        needed = await self._surveyor.needed(self._backend.recovery.clean_epoch)
        members = {node.id: node for node in self._state.ring.nodes}
        left_s, removed = self._maintenance.left_s(), self._removal.names()
        states = [
            NodeState(
                name=node.id.text,
                zone=node.zone,
                present=node.id in members,
                gateway=not node.space,
                maintenance_s=left_s.get(node.id.text, 0),
                draining=(draining := bool(self._drains.zones(node.id))),
                drained=draining and bool(node.drain_zones) and node.id not in needed,
                draining_disk=self._disk_drains.path(node.id),
                removed=node.id.text in removed,
                revoked=self._removal.is_revoked(node.id),
                **asdict(self._rows.of(node.id)),
            )
            for node in sorted((members.get(node.id, node) for node in nodes), key=lambda node: node.id)
        ]
        return {"nodes": [asdict(state) for state in states]}
