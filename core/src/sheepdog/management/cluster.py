"""Reports the nodes and the health of the cluster."""

from __future__ import annotations

from sheepdog.management.base import PAGE_BYTES, Operations
from sheepdog.management.records import Disk, Fields, Finding, Health, Node
from sheepdog.toolkit.volume_info import decode_name


class ClusterOperations(Operations):
    """The operations on the whole cluster."""

    async def health(self) -> Health:
        """Returns the health and capacity of the cluster. It also works while the cluster does not serve.

        The node asks all members, and waits at most 5 s for a silent one. The answer can be a second old.
        """
        answer = await self._order("health", room=PAGE_BYTES)
        problems = [Finding(level, about, *map(decode_name, texts)) for level, about, *texts in answer.pop("problems")]
        return Health(problems=problems, **answer)

    async def list_nodes(self) -> list[Node]:
        """Returns the members, ordered by address, and then the former members that have not come back."""
        nodes: list[Node] = []
        while True:
            answer = await self._order("nodes", room=PAGE_BYTES, skip=len(nodes))
            nodes += map(_node, answer["rows"])
            if not answer["more"]:
                return nodes


def _node(row: Fields) -> Node:
    disks = [Disk(decode_name(path), *rest) for path, *rest in row.pop("disks")]
    return Node(disks=disks, **row)
