"""Maintains, drains and removes hosts, plans the capacity (docs/maintenance.md), and finishes upgrades.

``host`` is an IP address, which means all nodes on that host, or the ``address:port`` of one node.
"""

from __future__ import annotations

from contextlib import suppress
from math import ceil

from sheepdog.contracts.command_fields import Command
from sheepdog.errors import Halted, InvalidParameters
from sheepdog.management.base import Operations
from sheepdog.management.errors import Changed, Unsafe
from sheepdog.management.records import Fields, SnapshotRef
from sheepdog.model.capacity import Balance, Capacity, SpacePlan
from sheepdog.model.features import Versions
from sheepdog.model.hosts import MAINTENANCE_DEFAULT_S, MAINTENANCE_MAX_S, NodeState, from_fields
from sheepdog.wire import commands

ATTEMPTS = 5  # of a command during whose checks the members change


class HostOperations(Operations):
    """The operations on hosts and their disks."""

    async def node_states(self, host: str | None = None) -> list[NodeState]:
        """Returns whether nodes are present, in maintenance, drained or removed, ordered by address.

        :param host: an IP address for all nodes on that host, or the ``address:port`` of one node, as in the following
            operations. By default all nodes that are members, or were in one of the last 256 epochs.
        :raises InvalidParameters: the cluster has no such host.
        """
        return await self._about(commands.NodeStates(host=host))

    async def start_maintenance(self, host: str, duration_s: float = MAINTENANCE_DEFAULT_S) -> list[NodeState]:
        """Keeps the cluster from rebuilding the host's data while it is down, and returns the states of its nodes.

        :param duration_s: from now on, at most 24 hours. A further call extends the maintenance.
        :raises Unsafe: without the host, some data would be unavailable or the quorum lost.
        """
        if not 0 < duration_s <= MAINTENANCE_MAX_S:
            raise InvalidParameters(
                f"maintenance lasts from 1 s to {MAINTENANCE_MAX_S // 3600} h; repeat it in time to extend it"
            )
        return await self._about(commands.Maintenance(host=host, seconds=ceil(duration_s)))

    async def plan_maintenance(self, host: str) -> list[NodeState]:
        """Makes the checks of ``start_maintenance``, with the same errors, and changes nothing."""
        return await self._about(commands.PlanMaintenance(host=host))

    async def end_maintenance(self, host: str) -> list[NodeState]:
        """Ends the maintenance of a host. If it is down, this also ends its grace period, and the rebuild starts."""
        return await self._about(commands.Maintenance(host=host, seconds=0))

    async def drain_host(self, host: str) -> list[NodeState]:
        """Starts to move all data off a host, and returns at once. ``node_states`` says when its nodes are ``drained``.

        :raises Unsafe: the other hosts have too few zones or too little room, or the host is down or in maintenance.
        :raises MemberTooOld: upgrade that member first.
        """
        return await self._about(commands.Drain(host=host))

    async def drain_disk(self, host: str, path: str) -> NodeState:
        """Starts to move the objects of a disk to its node's other disks, and returns that node at once.

        The node unplugs the disk when it is empty. Its ``draining_disk`` is empty then.

        :raises InvalidParameters: no running node of the host uses the disk, or not any more.
        :raises Unsafe: the node's other disks have too little room, or it is draining another one.
        :raises MemberTooOld: the release or the store of the node cannot drain disks.
        """
        return (await self._about(commands.Drain(host=host, disk=_disk(path))))[0]

    async def plan_drain(self, host: str, disk: str | None = None) -> SpacePlan:
        """Makes the checks of ``drain_host`` or ``drain_disk``, with the same errors, and returns what would move."""
        return from_fields(
            SpacePlan, await self._checked(commands.PlanDrain(host=host, disk=_disk(disk) if disk else ""))
        )

    async def cancel_drain(self, host: str, disk: str | None = None) -> list[NodeState]:
        """Lets a host that is draining or drained store data again, or one of its disks that is still plugged."""
        return await self._about(commands.Drain(host=host, cancel=True, disk="" if disk is None else _disk(disk)))

    async def remove_host(self, host: str, *, lost: bool = False, force: bool = False) -> list[NodeState]:
        """Takes away the Raft vote and the certificate of a drained host or a gateway. Its nodes stop.

        :param lost: the host is down and has not been drained. The rebuild of its data starts at once.
        :param force: even if clients have volumes open through the host, or a lost one may have the only copy of data.
        :raises Unsafe: the cluster still needs the host.
        :raises InvalidParameters: the contacted sheep is on that host.
        """
        return await self._about(commands.Remove(host=host, lost=lost, force=force))

    async def capacity(self, *, brief: bool = False) -> Capacity:
        """Returns the raw, used, usable and provisioned space, and whether the largest zone could be rebuilt.

        :param brief: the cost does not grow with the volumes. The provisioned space, the rebuild, the census and
            classes without disks may be missing then.
        """
        return Capacity.unpack(await self._checked(commands.Capacity(brief=brief)))

    async def plan_copy(
        self,
        size_bytes: int,
        *,
        redundancy: str = "",
        disk_class: str = "",
        sparse: bool = False,
        snapshot: SnapshotRef | None = None,
    ) -> SpacePlan:
        """Returns how full the disks would be after a program has written so many bytes, as a restore does.

        :param redundancy: by default that of the cluster.
        :param sparse: the bytes may include zeros, which a thin cluster does not store. The plan is not ``exact`` then.
        :param snapshot: the program also copies all data of this one.
        :raises Unsafe: a node would be more than 95 % full.
        """
        if not 0 <= size_bytes < 1 << 63:
            raise InvalidParameters(f"{size_bytes} is not a valid number of bytes")
        vid = 0 if snapshot is None else (await self._find_snapshot(snapshot)).vid
        command = commands.PlanCopy(
            size_bytes=size_bytes, redundancy=redundancy, disk_class=disk_class, sparse=sparse, vid=vid
        )
        return from_fields(SpacePlan, await self._checked(command))

    async def balance(self, *, dry_run: bool = False) -> Balance:
        """Corrects the weights of the nodes so that they fill evenly. Recovery moves the data afterwards.

        :param dry_run: only computes the gain.
        :raises Unsafe: data is being moved, or a node is down or silent.
        :raises InvalidParameters: the cluster is classic, or does not have automatic weights.
        """
        return from_fields(Balance, await self._checked(commands.Balance(dry_run=dry_run)))

    async def versions(self) -> Versions:
        """Returns which release each member runs, which features are on, and whether going back is possible."""
        return Versions.unpack(await self._checked(commands.Versions()))

    async def finish_upgrade(self) -> Versions:
        """Switches on all features of the release that the members run. Earlier releases cannot join afterwards.

        :raises MemberTooOld: the message names a member that runs an earlier release, or does not answer.
        """
        return Versions.unpack(await self._checked(commands.FinishUpgrade()))

    async def _about(self, command: Command) -> list[NodeState]:
        return [from_fields(NodeState, row) for row in (await self._checked(command))["nodes"]]

    async def _checked(self, command: Command) -> Fields:
        try:
            for _ in range(ATTEMPTS - 1):
                with suppress(Changed):
                    return await self._order(command)
            return await self._order(command)
        except Halted as error:
            raise Unsafe(str(error)) from None


def _disk(path: str) -> str:
    if not path.startswith("/") or not path.isprintable():
        raise InvalidParameters(f"{path!r:.80} is not the absolute path of a disk; 'dog node md info' lists them")
    return path
