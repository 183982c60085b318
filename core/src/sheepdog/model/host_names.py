"""The names by which people know hosts, nodes and zones. Programs get addresses and numbers instead."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping

from sheepdog.model.hosts import host_of
from sheepdog.model.node import default_zone, host_zone, parse_address

USUAL_PORT = "7000"
CHOSEN_MAX = 999_999  # a zone with a larger number was derived from an address

_NAME = re.compile(r"(?![0-9.]+\Z|localhost(\.|\Z))\w[\w.-]*", re.ASCII | re.IGNORECASE)
_NODE = re.compile(r"(?<![\w.:])(?:[0-9.]+|\[[0-9a-f:.]+\]):[0-9]+\b")


class HostNames:
    """A host is shown by its name only if no other host has that name, so that commands accept what is shown."""

    def __init__(
        self, hostnames: Mapping[str, str], nodes: Iterable[str] = (), zones: Iterable[tuple[str, int]] = ()
    ) -> None:
        """:param hostnames: by the ``address:port`` of a node, the name that it has reported.
        :param nodes: further nodes, whose names are unknown.
        :param zones: of some nodes. A host keeps its zone when it gets another address.
        """
        self.recorded = sorted(hostnames)
        """The nodes that have reported a name and have not been removed."""
        self._hostnames = {node: name for node, name in hostnames.items() if _NAME.fullmatch(name)}
        self._nodes_on = Counter(map(host_of, {*hostnames, *nodes}))
        self._addresses: dict[str, set[str]] = {}
        for node, name in self._hostnames.items():
            for spelling in (name, name.partition(".")[0]):
                self._addresses.setdefault(spelling.lower(), set()).add(host_of(node))
        self._names = {host_of(node): name for node, name in self._hostnames.items() if len(self.addresses(name)) == 1}
        self._zones = {
            of(parse_address(host)): host for host in sorted(self._nodes_on) for of in (default_zone, host_zone)
        }
        hosts_in: dict[int, set[str]] = {}
        for node, zone in zones:
            hosts_in.setdefault(zone, set()).add(host_of(node))
        self._zones |= {zone: min(its) for zone, its in hosts_in.items() if zone > CHOSEN_MAX and len(its) == 1}

    def addresses(self, name: str) -> list[str]:
        """The addresses of the hosts that have this name, with or without its domain."""
        return sorted(self._addresses.get(name.lower(), ()))

    def hostname(self, node: str) -> str:
        """The host name that the node has reported, even if it is not unique; empty if it is unknown."""
        return self._hostnames.get(node, "")

    def node(self, node: str) -> str:
        """``NAME`` for the only node of a host at the usual port, otherwise ``NAME:PORT`` or ``address:port``."""
        host, port = host_of(node), node.rpartition(":")[2]
        if host not in self._names:
            return node
        return self._names[host] if port == USUAL_PORT and self._nodes_on[host] == 1 else f"{self._names[host]}:{port}"

    def zone(self, zone: int) -> str:
        """A default zone has the name or the address of its host. A zone that an operator has chosen is its number."""
        host = self._zones.get(zone)
        return str(zone) if host is None else self._names.get(host, host)

    def within(self, text: str) -> str:
        """The text with the name of each node in place of its ``address:port``."""
        return _NODE.sub(lambda found: self.node(found[0]) if found[0] in self._hostnames else found[0], text)
