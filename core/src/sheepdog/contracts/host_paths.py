"""Access for hosts that are named by an NQN, and that reach a volume through several nodes at once.

Such a host repeats a write on another path when it loses one. So only one of its paths to a volume is *active*, and may
write. The activation of a path fences all others (docs/internals/nvme-front-end.md).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol
from uuid import UUID

from sheepdog.contracts.services import Volume
from sheepdog.contracts.transport import Address
from sheepdog.model.nvme import HostSecrets


class Offer(NamedTuple):
    """A volume, and the portals at which a host should connect to it, with the preferred one first."""

    volume: UUID
    portals: tuple[Address, ...]


class HostPath(Protocol):
    """One host's path to one volume through this node.

    A request that the volume's I/O limit holds for too long fails with ``Throttled``, and the host should repeat it.
    """

    async def open(self) -> Volume:
        """Opens the volume for reading and flushing. The caller closes it.

        :raises NotAttached: the volume is gone, or no longer attached to the host.
        :raises SheepdogError: as ``Volumes.open``.
        """

    async def activate(self, *, if_vacant: bool = False) -> Volume | None:
        """Makes this the host's active path, and opens the volume for writing. Only one call may run at a time.

        On return, no change that the host made through an earlier activation can be applied any more. When another
        path is activated, the node abandons the returned volume and calls ``superseded``. The caller closes it.

        :param if_vacant: do nothing if the host has an active path to the volume.
        :return: ``None`` if another path is the active one.
        :raises SheepdogError: as ``open``, or a member did not confirm the fence in time.
        """

    def close(self) -> None:
        """Abandons the volume of the last activation, and releases the path. Repeating it is harmless."""


class HostPaths(Protocol):
    """The volumes that are attached to hosts by NQN."""

    @property
    def serving(self) -> bool:
        """Whether this node is a member of a running cluster and knows the attachments. Otherwise refuse new hosts."""

    def volumes_of(self, host: str) -> Sequence[UUID]:
        """The volumes that are attached to the NQN. A volume keeps its UUID for life, and no other one ever has it."""

    def secrets_of(self, host: str) -> HostSecrets | None:
        """The secrets with which the host must authenticate; ``None`` if it has none."""

    def path(
        self, volume: UUID, host: str, *, user: str, superseded: Callable[[], None], ended: Callable[[str], None]
    ) -> HostPath:
        """Returns a new path, which is not active. The caller closes it.

        :param user: as in ``Volumes.open``.
        :param superseded: called when the path was active, and another one takes over.
        :param ended: called with the reason when the node has closed the path, because the host was detached, the
            volume was rolled back, or the node has left the cluster.
        """

    def announce(self, portal: Address) -> None:
        """Adds an address of this node to ``portals``. A wildcard host stands for the node's own address."""

    async def portals(self) -> Sequence[Address]:
        """The announced addresses of all members that answer within a few seconds, with this node's first."""

    async def offers(self, host: str, remote: Address, local: Address) -> Sequence[Offer]:
        """The volumes of ``volumes_of``, each on a few nodes. Other nodes accept the host too.

        :param remote: with ``local``, the addresses of the host's channel. They show which node is on the same host.
        """

    async def revision(self, host: str) -> object:
        """A value that changes whenever the offers for the NQN may have changed. It is cheap."""

    async def prefers(self, volume: UUID, host: str, remote: Address, local: Address) -> bool:
        """Whether a new path through this node should become the active one, even if there is one."""
