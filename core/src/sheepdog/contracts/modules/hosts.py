"""What a module can ask about the hosts, and what it can do to its own node."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

from sheepdog.contracts.command_fields import Answer
from sheepdog.model.capacity import SpacePlan
from sheepdog.model.census import Census, RedundancyInUse
from sheepdog.model.hosts import HostRow
from sheepdog.model.node import Node, NodeId
from sheepdog.model.survey import Survey


@dataclass(frozen=True, slots=True)
class Awaited:
    """A node whose data recovery does not rebuild while it is absent, until ``until_s`` on the monotonic clock."""

    node: Node
    until_s: float


class Hosts(Protocol):
    """Finds out which nodes the cluster has, and whether it can do without some of them."""

    async def known_nodes(self) -> dict[NodeId, Node]:
        """The newest record of each node that is a member, or ever was one."""

    def left_long_ago(self, node: NodeId) -> bool:
        """Whether a node of ``known_nodes`` was not a member in any recent epoch."""

    async def count(self) -> None:
        """Takes the first census, which is slow. Call it before the cluster-wide lock is taken."""

    async def counted_survey(self) -> Survey:
        """Collects the members' reports and a fresh census. Refuses with AGAIN if the census is not ready."""

    def check_unchanged(self, survey: Survey) -> None:
        """Refuses with AGAIN if the members have changed since the survey."""

    def redundancies(self, survey: Survey) -> list[RedundancyInUse]:
        """The redundancies of the objects in the survey's disk class, the widest first."""

    async def census_without(self, survey: Survey, gone: Collection[NodeId]) -> Census:
        """The survey's census as if these members had left."""

    async def needed(self, clean_epoch: int) -> set[NodeId]:
        """The nodes that may have data which no other node has."""

    async def check_room(self, survey: Survey, gone: Collection[NodeId], what: str) -> SpacePlan:
        """Refuses with HALT unless the other members have the zones and the space to take over the data."""

    async def data_obstacle(self, survey: Survey, gone: Collection[NodeId]) -> str | None:
        """The reason why some data might be unreadable or unwritable without these members, or ``None``."""

    async def loss(self, survey: Survey, lost: Collection[NodeId]) -> str | None:
        """The reason why some data may exist only on absent nodes, or ``None``."""


class Member(Protocol):
    """This node as a member of the cluster, with its recovery and its disks."""

    @property
    def oldest(self) -> bool:
        """Whether no present member has joined before it."""

    @property
    def clean_epoch(self) -> int:
        """The last epoch in which all nodes finished recovery."""

    @property
    def drains_disks(self) -> bool:
        """Whether its store can empty a disk."""

    @property
    def grace_s(self) -> float:
        """How long its recovery waits for a host that has left."""

    async def reports(self, only: Collection[str] | None = None) -> dict[str, Answer]:
        """The health reports of the nodes that answer within 5 s, by ``address:port``.

        It asks this node, the members and the nodes of the last epoch, or ``only`` those of them. It needs no quorum.
        """

    def row_of(self, node: NodeId, /) -> HostRow:
        """What the cluster has recorded about a host."""

    async def clocks(self) -> list[float]:
        """The present time according to each member that answers."""

    async def announce(self, record: Node, /) -> None:
        """Sends this node's new record to all members, which starts an epoch."""

    async def replace_voter(self, old: str, new: str, /) -> object:
        """Replaces the voter at the Raft address ``old`` with the one at ``new``."""

    def await_nodes(self, nodes: Sequence[Awaited], ended: str, /) -> None:
        """Makes recovery wait for these nodes while they are absent, and stop waiting for the node ``ended``."""

    def is_recovering(self) -> bool:
        """Whether recovery has work that does not wait for an absent node."""

    def recover(self) -> None:
        """Makes recovery search for misplaced shards again."""

    def disks(self) -> Collection[str]:
        """The paths of the disks in use."""

    def failed_disks(self) -> Collection[str]:
        """The paths of the disks that were taken out because of an error."""

    def add_leaving_disks(self, paths: Callable[[], Collection[str]]) -> None:
        """Leaves the disks of ``paths()`` out of the sizes that this node announces for its disk classes."""

    async def drain_disk(self, path: str | None) -> None:
        """Makes recovery move the shards of that disk to the other disks. ``None`` ends the drain."""

    async def uses_disk(self, path: str) -> bool:
        """Whether a shard is left on the disk."""

    async def unplug(self, path: str) -> None:
        """Stops using the disk."""
