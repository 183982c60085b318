"""Which hosts may write to a volume (docs/attachments.md).

A volume is *unrestricted* until it is first attached. From then on it has the setting ``attached``, whose text is the
mode followed by the hosts, such as ``shared 10.0.0.1 10.0.0.2``. The setting stays when the last host is detached, so
that this host cannot write again.
"""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass

from sheepdog.errors import ConfigError, InvalidParameters, VdiLocked
from sheepdog.model.node import format_address, parse_address
from sheepdog.model.nvme import checked_nqn, is_nqn
from sheepdog.model.settings import TEXT_BYTES_MAX

EXCLUSIVE, SHARED = "exclusive", "shared"
HOSTS_MAX = 64  # this many IPv6 addresses fit into one setting


@dataclass(frozen=True, slots=True)
class Attachments:
    """The attachments of a restricted volume."""

    hosts: tuple[str, ...] = ()
    """The IP addresses or NQNs of the hosts that may write, in the order of attaching. Without any, none may."""
    shared: bool = False
    """Whether further hosts can be attached."""

    @property
    def mode(self) -> str:
        """``exclusive``, ``shared``, or ``detached`` if there is no host."""
        return "detached" if not self.hosts else SHARED if self.shared else EXCLUSIVE

    def pack(self) -> str:
        """Returns the text of the setting."""
        return " ".join((self.mode, *self.hosts))

    @classmethod
    def unpack(cls, text: str) -> Attachments:
        """Parses the text of a setting. An unknown mode counts as exclusive."""
        mode, _, hosts = text.partition(" ")
        return cls(tuple(hosts.split()), mode == SHARED)

    def with_host(self, host: str, *, shared: bool) -> Attachments:
        """Returns these attachments with one for ``host``. The only host of a volume can change its mode.

        :raises VdiLocked: another host is attached, and one of the two attachments would be exclusive.
        :raises InvalidParameters: there are too many hosts.
        """
        others = ", ".join(other for other in self.hosts if other != host)
        if others and not self.shared:
            raise VdiLocked(f"it is attached exclusively to {others}; detach that host, or attach both hosts as shared")
        if others and not shared:
            raise VdiLocked(f"it is shared with {others}; detach the other hosts, or attach this one as shared")
        if host in self.hosts:
            return Attachments(self.hosts, shared)
        if len(self.hosts) >= HOSTS_MAX:
            raise InvalidParameters(f"a volume can be attached to at most {HOSTS_MAX} hosts; detach one first")
        grown = Attachments((*self.hosts, host), shared)
        if len(grown.pack().encode()) > TEXT_BYTES_MAX:
            raise InvalidParameters(f"the NQNs of a volume's hosts are limited to {TEXT_BYTES_MAX} bytes; detach one")
        return grown

    def without_host(self, host: str) -> Attachments:
        """Returns these attachments without the one for ``host``, if there is one."""
        hosts = tuple(other for other in self.hosts if other != host)
        return Attachments(hosts, self.shared and bool(hosts))


@dataclass(frozen=True, slots=True)
class TenantHosts:
    """The changes that a tenant has made to a volume's attachments. The operator has made all others."""

    restricted: bool = False
    """Whether the tenant has made the first attachment."""
    hosts: tuple[str, ...] = ()
    """The hosts that the tenant has attached and not detached."""

    def pack(self) -> str:
        """Returns the text of the setting."""
        return " ".join(("tenant" if self.restricted else "operator", *self.hosts))

    @classmethod
    def unpack(cls, text: str | None) -> TenantHosts:
        """Parses the text of a setting."""
        who, *hosts = (text or "operator").split()
        return cls(who == "tenant", tuple(hosts))


def canonical_host(address: str) -> str:
    """Returns the one spelling of an IP address or NQN under which attachments are stored and compared.

    :raises InvalidParameters: it is neither.
    """
    if is_nqn(address.strip()):
        return checked_nqn(address)
    try:
        return format_address(parse_address(address))
    except ConfigError:
        raise InvalidParameters(
            f"{address!r:.60} is not an IP address; give the address of the host without a port, such as 10.0.0.7, "
            "or the NQN of an NVMe host"
        ) from None


def is_loopback(host: str) -> bool:
    """Whether a host from ``canonical_host`` is a loopback address."""
    return not is_nqn(host) and ipaddress.ip_address(host).is_loopback


def client_host(remote: str, local: str) -> str:
    """Returns the host at the remote end of a connection, or an empty string if that is this host.

    :param remote: the address of the client, as ``Channel.remote`` gives it, or its NQN.
    :param local: the address of this end.
    """
    if is_nqn(remote):
        return remote
    host = remote.rpartition(":")[0]
    if remote.startswith("unix:") or host == local.rpartition(":")[0]:
        return ""
    try:
        host = format_address(parse_address(host))
    except ConfigError:
        return remote  # a transport without IP addresses; no attachment can name this client
    return "" if is_loopback(host) else host
