"""Describes what an unauthenticated peer on the network may do with this sheep."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence

from sheepdog.contracts.transport import Address, Proof

EVERYTHING = "read, change and delete every volume, and administer the cluster"


def permitted(proof: Proof | None) -> str:
    """What any peer may do through the ports of the wire protocol. It is empty if peers must authenticate."""
    return "" if proof is not None and proof.needed else EVERYTHING


def open_to_network(addresses: Iterable[Address]) -> list[Address]:
    """The addresses that other hosts can reach: neither Unix sockets nor loopback."""
    found = []
    for address in addresses:
        if address.startswith("unix:"):
            continue
        host = address.rpartition(":")[0].removeprefix("[").removesuffix("]").partition("%")[0]
        if not host or not ipaddress.ip_address(host).is_loopback:
            found.append(address)
    return found


def sentences(ports: Iterable[tuple[Sequence[Address], str]]) -> list[str]:
    """One log line for each group of ports that the network can reach without authentication.

    :param ports: addresses, and what any peer may do through them; empty if peers must authenticate.
    """
    return [
        f"whoever reaches {' or '.join(reachable)} may {permitted}"
        for addresses, permitted in ports
        if permitted and (reachable := open_to_network(addresses))
    ]
