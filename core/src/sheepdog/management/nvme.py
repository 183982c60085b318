"""What an NVMe host needs to connect to a volume, and the secrets of such hosts (docs/nvme.md)."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.management.base import Operations
from sheepdog.management.records import VolumeRef
from sheepdog.model.nvme import HostSecrets, checked_nqn
from sheepdog.model.settings import HOST_SECRETS
from sheepdog.wire import commands


@dataclass(frozen=True, slots=True)
class Portal:
    """Where a node serves NVMe over TCP."""

    host: str
    """An IP address, without brackets."""
    port: int
    """The TCP port."""


@dataclass(frozen=True, slots=True)
class NvmeTarget:
    """A volume as NVMe hosts see it: a subsystem with namespace 1. The identifiers never change."""

    nqn: str
    """The name of the subsystem."""
    uuid: str
    """The UUID of the namespace. Linux links the device as ``/dev/disk/by-id/nvme-uuid.UUID``."""
    nguid: str
    """The NGUID of the namespace, as 32 hexadecimal digits."""
    portals: list[Portal]
    """Those of up to three nodes that offer the volume, with the preferred node's first."""
    silent: list[str]
    """The members that did not report their portals."""


class NvmeOperations(Operations):
    """The operations for NVMe over TCP. ``attach`` with the NQN of a host grants it access."""

    async def nvme_target(self, volume: VolumeRef, *, address: str = "") -> NvmeTarget:
        """Returns the identifiers and portals of a volume, attached or not. It waits at most 5 s for a silent node.

        :param address: the IP address of the host that will connect. A node on that host is preferred.
        """
        identity = (await self._find_volume(volume)).id
        answer = await self._scoped_order(commands.NvmeTarget(identity=identity, address=address))
        places = (address.rpartition(":") for address in answer["portals"])
        portals = [Portal(host.strip("[]"), int(port)) for host, _, port in places]
        return NvmeTarget(answer["nqn"], answer["uuid"], answer["uuid"].replace("-", ""), portals, answer["silent"])

    async def set_host_secrets(self, host: str, secrets: str | None) -> None:
        """Makes each new connection of an NVMe host authenticate by DH-HMAC-CHAP. Open connections continue.

        :param host: its NQN.
        :param secrets: the host's secret as ``nvme gen-dhchap-key`` prints it, and after white space optionally the
            controller's. ``None`` removes the secrets. The cluster never returns them.
        :raises MemberTooOld: upgrade that member first.
        """
        text = "" if secrets is None else HostSecrets.parse(secrets).pack()
        await self._order(commands.HostSecrets(host=checked_nqn(host), secrets=text))

    async def list_hosts_with_secrets(self) -> list[str]:
        """Returns the NQNs of the hosts that must authenticate."""
        self._check_unrestricted()
        return [name.decode() for name in await self._settings(HOST_SECRETS)]
