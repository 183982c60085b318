"""Reports the nodes and the health of the cluster."""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

from sheepdog.contracts.command_fields import Command
from sheepdog.errors import InvalidParameters
from sheepdog.management.base import Operations
from sheepdog.management.records import Disk, Fields, Finding, Health, Node
from sheepdog.model.census import CENSUS_PAGE_VOLUMES, Census, ObjectCounts
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands


class ClusterOperations(Operations):
    """The operations on the whole cluster."""

    async def health(self) -> Health:
        """Returns the health and capacity of the cluster. It also works while the cluster does not serve.

        The node asks all members, and waits at most 5 s for a silent one. The answer can be a second old.
        """
        answer = await self._order(commands.Health(census=True))
        if "objects" in answer:
            answer["objects"] = ObjectCounts(*answer["objects"])
        problems = [Finding(level, about, *map(decode_name, texts)) for level, about, *texts in answer.pop("problems")]
        return Health(problems=problems, **answer)

    async def census(self, volumes: Literal["none", "troubled", "all"] = "troubled") -> Census:
        """Counts how many of the objects that volumes and snapshots refer to have all their replicas or shards.

        The call waits at most 12 s. If the result is not ``counted``, it says why, and a later call may succeed.

        :param volumes: those that the result lists. ``troubled`` ones have objects that are not complete.
        """
        if volumes not in ("none", "troubled", "all"):
            raise InvalidParameters(f"volumes is 'none', 'troubled' or 'all', not {volumes!r:.40}")
        if volumes == "none":
            return Census.unpack(await self._order(commands.Census()))
        command = commands.Census(troubled=volumes == "troubled", after=0)
        census = page = Census.unpack(await self._order(command))
        rows = list(page.volumes)
        while len(page.volumes) == CENSUS_PAGE_VOLUMES:
            command.after, command.fresh = rows[-1].vid, False
            page = Census.unpack(await self._order(command))
            rows += page.volumes
        return replace(census, volumes=tuple(rows)) if page.counted else page

    async def list_nodes(self) -> list[Node]:
        """Returns the members, ordered by address, and then the former members that have not come back."""
        nodes: list[Node] = []
        while True:
            answer = await self._order(commands.Nodes(skip=len(nodes)))
            nodes += map(_node, answer["rows"])
            if not answer["more"]:
                return nodes

    async def send_command(self, command: Command) -> Fields:
        """Sends a management command that a module has declared, and returns its answer.

        :raises SheepTooOld: the node does not have that module.
        :raises NotPermitted: the caller is a tenant, and the module has not opened the command to tenants.
        """
        return await self._scoped_order(command)


def _node(row: Fields) -> Node:
    disks = [Disk(decode_name(path), *rest) for path, *rest in row.pop("disks")]
    return Node(disks=disks, **row)
