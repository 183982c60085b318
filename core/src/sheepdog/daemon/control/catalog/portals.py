"""Where the members serve NVMe, and on which of them each volume is offered (docs/internals/nvme-front-end.md).

Every node computes the same offer from the same members, so nothing about it is stored.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple
from uuid import UUID

import anyio

from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.state import SheepState
from sheepdog.model.attachments import canonical_host
from sheepdog.model.node import NodeId
from sheepdog.model.nvme import subsystem_nqn, volume_uuid
from sheepdog.wire import commands

NODES_MAX = 3  # that offer one volume
FRESH_S = 10.0  # the members are asked again after so long, or when they change


class Server(NamedTuple):
    """A member that serves NVMe."""

    node: NodeId
    zone: int
    portals: tuple[str, ...]

    def is_on(self, address: str) -> bool:
        """Whether that IP address belongs to its host."""
        return address == self.node.host or any(one.rpartition(":")[0].strip("[]") == address for one in self.portals)


def choose(servers: Sequence[Server], volume: UUID, own: Sequence[Server]) -> list[Server]:
    """The servers that offer a volume to a host, with the preferred one first.

    Rendezvous hashing ranks them, so volumes spread evenly and a change of members moves few. The best one on the
    client's own host comes first. The others come from other zones, or else from other hosts, as far as there are any.
    """
    ranked = sorted(servers, key=lambda one: hashlib.blake2s(volume.bytes + one.node.text.encode()).digest())
    chosen = [one for one in ranked if one in own][:1] if own else []
    domains: tuple[Callable[[Server], object], ...] = (lambda one: one.zone, lambda one: one.node.host, id)
    for domain in domains:
        for server in ranked:
            if len(chosen) == NODES_MAX:
                return chosen
            if all(domain(server) != domain(other) for other in chosen):
                chosen.append(server)
    return chosen


class Portals:
    """Caches the portals that the members have reported, and serves the command ``nvme-target``."""

    def __init__(
        self, state: SheepState, membership: Membership, ask: Callable[[], Awaitable[Mapping[NodeId, Sequence[str]]]]
    ) -> None:
        """:param ask: returns the portals of the other members that answer in time."""
        self._state = state
        self._membership = membership
        self._ask = ask
        self._asking = anyio.Lock()
        self._asked = -math.inf
        self._members: tuple[object, ...] = ()  # at that time
        self._addresses: dict[NodeId, Sequence[str]] = {}
        self._silent: list[str] = []
        self._servers: list[Server] = []
        self.here: dict[str, None] = {}
        """The addresses at which this node serves NVMe."""
        self.revision = 0
        """Changes whenever ``servers`` returns something else."""

    def announce(self, portal: str) -> None:
        """This node serves NVMe at that address too."""
        self.here[portal] = None
        self._asked = -math.inf

    async def servers(self, age_s: float = FRESH_S) -> Sequence[Server]:
        """The members that serve NVMe. A silent member keeps the portals that it has reported before."""
        since = anyio.current_time() - age_s
        async with self._asking:
            if self._asked <= since or self._members != self._state.members:
                self._asked, self._members = anyio.current_time(), self._state.members
                try:
                    self._learn(await self._ask())
                except BaseException:
                    self._asked = -math.inf
                    raise
        return self._servers

    def _learn(self, answers: Mapping[NodeId, Sequence[str]]) -> None:
        nodes = sorted((member.node for member in self._membership.members()), key=lambda node: node.id)
        answers = {**answers, self._state.me.id: list(self.here)}
        self._silent = [node.id.text for node in nodes if node.id not in answers]
        self._addresses = {node.id: answers.get(node.id, self._addresses.get(node.id, ())) for node in nodes}
        servers = [
            Server(node.id, node.zone, tuple(self._addresses[node.id])) for node in nodes if self._addresses[node.id]
        ]
        if servers != self._servers:
            self._servers = servers
            self.revision += 1

    async def target(self, command: commands.NvmeTarget) -> Fields:
        uuid = volume_uuid(self._state.ctime, command.identity)
        address = canonical_host(given) if (given := command.address) else ""
        servers = await self.servers(0)
        chosen = choose(servers, uuid, [one for one in servers if one.is_on(address)])
        portals = [portal for one in chosen for portal in one.portals]
        return {"nqn": subsystem_nqn(uuid), "uuid": str(uuid), "portals": portals, "silent": self._silent}
