"""The management commands about hosts. Each can be repeated.

The answer has ``nodes``, a list of ``model.hosts.NodeState`` as maps. A command that would endanger data or the quorum
is refused with HALT.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict

from sheepdog.api import Node
from sheepdog.modules import Answer, ModuleContext, NodeState, commands, host_rules
from sheepdog_module_hosts.disk_draining import DiskDrains
from sheepdog_module_hosts.draining import HostDrains
from sheepdog_module_hosts.maintenance import HostMaintenance
from sheepdog_module_hosts.removal import HostRemoval
from sheepdog_module_hosts.tables import HostTables


class HostCommands:
    """Serves the commands on one sheep. Those that check before they change hold the cluster-wide lock for both."""

    def __init__(self, context: ModuleContext) -> None:
        self._context = context
        self._state = context.state
        self._settings = context.tables
        self._surveyor = context.hosts
        self._member = context.member
        tables = HostTables(context)
        self._maintenance = HostMaintenance(context, tables)
        self._drains = HostDrains(context, tables)
        self._disk_drains = DiskDrains(context, tables)
        self._removal = HostRemoval(context, tables)
        context.add_facts(self.facts)
        context.add_command(commands.NodeStates, self._list)
        context.add_command(commands.Maintenance, self._set_maintenance)
        context.add_command(commands.PlanMaintenance, self._plan_maintenance)
        context.add_command(commands.Drain, self._drain)
        context.add_command(commands.PlanDrain, self._plan_drain)
        context.add_command(commands.Remove, self._remove)

    async def facts(self) -> Answer:
        """The facts that this module adds to the health report.

        ``maintenance``: node -> seconds until it expires. ``drains_disks``: whether this sheep can drain disks.
        ``draining_disk``: the path of the disk that it is draining. ``drain``: the state of this sheep's own drain,
        which is empty, ``suspended`` for lack of zones, ``running`` or ``done``.
        """
        state = self._state
        drain = ""
        if state.me.drain_zones and not state.me.lacks_disks:
            needed = await self._surveyor.needed(self._member.clean_epoch)
            stores = any(node.id == state.me.id for node in state.ring.storage)
            drain = "suspended" if stores else "running" if state.me.id in needed else "done"
        return {
            "maintenance": self._maintenance.left_s(),
            "drain": drain,
            "drains_disks": self._member.drains_disks,
            "draining_disk": self._disk_drains.path(state.me.id),
        }

    async def _prepare(self, *, counts: bool) -> None:
        """Does the waiting that needs no lock. The first census takes long, and a later one does not."""
        await self._settings.complete()
        if counts:
            await self._surveyor.count()

    async def _list(self, command: commands.NodeStates) -> Answer:
        return await self._answer(await self._named(command.host) if command.host is not None else await self._known())

    async def _set_maintenance(self, command: commands.Maintenance) -> Answer:
        duration_s = command.seconds
        await self._prepare(counts=bool(duration_s))
        async with self._context.lock():
            nodes = await self._named(command.host)
            await (self._maintenance.begin(nodes, duration_s) if duration_s else self._maintenance.end(nodes))
        await self._context.barrier()
        return await self._answer(nodes)

    async def _plan_maintenance(self, command: commands.PlanMaintenance) -> Answer:
        await self._prepare(counts=True)
        await self._maintenance.check(nodes := await self._named(command.host))
        return await self._answer(nodes)

    async def _drain(self, command: commands.Drain) -> Answer:
        disk, cancel = command.disk, command.cancel
        await self._prepare(counts=not cancel)
        async with self._context.lock():
            nodes = await self._named(command.host)
            if cancel:
                await (self._disk_drains.end(nodes, disk) if disk else self._drains.end(nodes))
            elif disk:
                nodes = [await self._disk_drains.begin(nodes, disk)]
            else:
                await self._drains.begin(nodes, self._maintenance.nodes())
        await self._context.barrier()
        return await self._answer(nodes)

    async def _plan_drain(self, command: commands.PlanDrain) -> Answer:
        await self._settings.complete()
        nodes = await self._named(command.host)
        if disk := command.disk:
            return asdict((await self._disk_drains.plan(nodes, disk))[1])
        return asdict((await self._drains.plan(nodes, self._maintenance.nodes()))[1])

    async def _remove(self, command: commands.Remove) -> Answer:
        lost, force = command.lost, command.force
        await self._prepare(counts=True)
        async with self._context.lock():
            nodes = await self._named(command.host)
            given_up = await self._removal.remove(nodes, self._maintenance.nodes(), lost=lost, force=force)
        await self._removal.await_departure(nodes)
        await self._context.barrier()
        return await self._answer(nodes, given_up)

    async def _known(self) -> list[Node]:
        """A node is known until it is removed, and for some epochs after that."""
        nodes = self._maintenance.nodes() | await self._surveyor.known_nodes()
        removed = self._removal.names()
        return [one for one in nodes.values() if not (one.id.text in removed and self._surveyor.left_long_ago(one.id))]

    async def _named(self, host: str) -> list[Node]:
        """Nodes that were removed from a host earlier count only if it has no others."""
        nodes, removed = host_rules.nodes_of(host, await self._known()), self._removal.names()
        return [node for node in nodes if node.id.text not in removed] or nodes

    async def _answer(self, nodes: Iterable[Node], given_up: str = "") -> Answer:
        needed = await self._surveyor.needed(self._member.clean_epoch)
        members = {node.id: node for node in self._state.ring.nodes}
        left_s, removed = self._maintenance.left_s(), self._removal.names()
        states = [
            NodeState(
                name=node.id.text,
                zone=node.zone,
                present=node.id in members,
                gateway=not (node.space or node.lacks_disks),
                maintenance_s=left_s.get(node.id.text, 0),
                draining=(draining := bool(self._drains.zones(node.id))),
                drained=draining and bool(node.drain_zones) and node.id not in needed,
                draining_disk=self._disk_drains.path(node.id),
                removed=node.id.text in removed,
                revoked=self._removal.is_revoked(node.id),
                given_up=given_up,
                **asdict(self._member.row_of(node.id)),
            )
            for node in sorted((members.get(node.id, node) for node in nodes), key=lambda node: node.id)
        ]
        return {"nodes": [asdict(state) for state in states]}
