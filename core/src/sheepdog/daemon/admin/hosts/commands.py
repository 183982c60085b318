"""The management commands about hosts. They are sent as VOLUME_ORDER (``catalog.commands``), and can be repeated.

``host`` is an IP address, which means all nodes on it, or the ``address:port`` of one node. Each answer has ``nodes``,
a list of ``model.hosts.NodeState`` as maps. A command that would endanger data or the quorum is refused with HALT.

=========== ============== ====================================================================================
do          more fields    what is true with the answer
=========== ============== ====================================================================================
nodes       host           nothing has changed; without ``host`` the answer lists all nodes
maintenance host, seconds  the host is in maintenance for so long, or with 0 it is not
=========== ============== ====================================================================================
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict

from sheepdog.contracts.services import Clock
from sheepdog.daemon.admin.hosts.maintenance import HostMaintenance
from sheepdog.daemon.admin.hosts.survey import AskAll, Surveyor
from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.barrier import Barrier
from sheepdog.daemon.cluster.membership import Membership
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.cluster.settings import Settings
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.model.hosts import NodeState, nodes_of
from sheepdog.model.node import Node


class HostCommands:
    """Serves the commands on one sheep. Those that check before they change hold the cluster-wide lock for both."""

    def __init__(
        self,
        state: SheepState,
        membership: Membership,
        settings: Settings,
        barrier: Barrier,
        backend: Backend,
        ask_all: AskAll,
        clock: Clock,
        spawn: Spawn,
    ) -> None:
        self._state = state
        self._sections = membership.sections
        self._settings = settings
        self._barrier = barrier
        self._surveyor = Surveyor(state, membership, ask_all)
        self._maintenance = HostMaintenance(state, membership, settings, self._surveyor, backend.recovery, clock, spawn)
        self.handlers: dict[str, Callable[[Fields], Awaitable[Fields]]] = {
            "nodes": self._list,
            "maintenance": self._set_maintenance,
        }

    def facts(self) -> Fields:
        """For health: ``maintenance`` (node -> seconds until it expires)."""
        return {"maintenance": self._maintenance.left_s()}

    async def _list(self, fields: Fields) -> Fields:
        return self._answer(await self._named(fields) if "host" in fields else await self._known())

    async def _set_maintenance(self, fields: Fields) -> Fields:
        duration_s = messages.integer(fields, "seconds")
        await self._settings.complete()
        async with self._sections.exclusive():
            nodes = await self._named(fields)
            await (self._maintenance.begin(nodes, duration_s) if duration_s else self._maintenance.end(nodes))
        await self._barrier.wait()
        return self._answer(nodes)

    async def _known(self) -> list[Node]:
        return list((self._maintenance.nodes() | await self._surveyor.known_nodes()).values())

    async def _named(self, fields: Fields) -> list[Node]:
        return nodes_of(messages.text(fields, "host"), await self._known())

    def _answer(self, nodes: Iterable[Node]) -> Fields:
        members = {node.id: node for node in self._state.ring.nodes}
        left_s = self._maintenance.left_s()
        states = [
            NodeState(node.id.text, node.zone, node.id in members, not node.space, left_s.get(node.id.text, 0))
            for node in sorted((members.get(node.id, node) for node in nodes), key=lambda node: node.id)
        ]
        return {"nodes": [asdict(state) for state in states]}
