"""What the members have said about themselves, for a command that checks whether it is safe."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from sheepdog.model.capacity import NodeSpace
from sheepdog.model.census import Census
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring


def node_names(nodes: Collection[Node]) -> str:
    return ", ".join(node.id.text for node in nodes)


@dataclass(frozen=True, slots=True)
class Survey:
    """What the members said about themselves in one epoch.

    :param health: as HEALTH says, of the members that answered and serve.
    :param census: without a count unless the survey was asked for one.
    :param disk_class: the ring and the disks are only those of this class.
    """

    epoch: int
    ring: Ring
    health: Mapping[NodeId, dict[str, Any]]  # Any: what CBOR carries
    disk_class: str = ""
    census: Census = field(default_factory=Census)

    @property
    def class_names(self) -> list[str]:
        """The classes that the members' disks have."""
        return sorted({name for one in self.health.values() for name in one.get("class_sizes", ())})

    def class_sizes(self, name: str) -> dict[str, int]:
        """By ``address:port``, the recorded size of the disks of a class."""
        sizes = {node.text: one.get("class_sizes", {}).get(name) for node, one in self.health.items()}
        return {node: size for node, size in sizes.items() if size}

    def of_class(self, name: str) -> Survey:
        """The same, as if the cluster had only the disks of that class. An empty name leaves all of them."""
        if not name:
            return self

        def disks(one: dict[str, Any]) -> dict[str, Any]:  # Any: as above
            return {path: its for path, its in one["disks"].items() if one.get("disk_classes", {}).get(path) == name}

        ring = self.ring.with_sizes(self.ring.classes.sizes.get(name) or self.class_sizes(name))
        health = {node: one | {"disks": disks(one)} for node, one in self.health.items()}
        return replace(self, ring=ring, health=health, disk_class=name)

    @property
    def clean_epoch(self) -> int:
        """The newest clean epoch that any member knows."""
        return max((int(one["recovery"].get("clean_epoch", 0)) for one in self.health.values()), default=0)

    @property
    def voters(self) -> tuple[str, ...]:
        """The Raft addresses of the voters; none with another cluster driver."""
        lists = (one["driver"].get("voters") for one in self.health.values())
        return tuple(next((voters.split(",") for voters in lists if voters), ()))

    def raft_addresses(self, without: Collection[NodeId] = ()) -> list[str]:
        """The Raft addresses of the members that vote or could vote."""
        found = (one["driver"].get("answers_at") for node, one in self.health.items() if node not in without)
        return sorted(filter(None, found))

    @property
    def raft_zones(self) -> dict[str, int]:
        """The zone of each of ``raft_addresses``."""
        told = {node: one["driver"].get("answers_at") for node, one in self.health.items()}
        return {address: node.zone for node in self.ring.nodes if (address := told.get(node.id))}

    @property
    def space(self) -> dict[NodeId, NodeSpace]:
        """The space of each member that has disks."""
        disks = {node: one["disks"].values() for node, one in self.health.items() if one["disks"]}
        return {
            node: NodeSpace(sum(size - free for size, free in its), sum(size for size, _ in its))
            for node, its in disks.items()
        }

    def has_data(self, node: NodeId) -> bool:
        """Whether the node reliably has the data that it has stored. One that is rebuilding a disk does not."""
        recovery = self.health[node]["recovery"] if node in self.health else None
        return recovery is not None and not (recovery["unfinished"] and recovery.get("lacking", True))
