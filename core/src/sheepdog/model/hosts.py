"""Hosts as operators name them, and what the cluster records about them (docs/maintenance.md)."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from inspect import signature
from typing import Any, TypeVar

from sheepdog.errors import ConfigError, InvalidParameters, ProtocolError
from sheepdog.model.node import Node, parse_address

T = TypeVar("T")

MAINTENANCE_DEFAULT_S = 3600
MAINTENANCE_MAX_S = 24 * 3600  # stale replicas and records of removals accumulate while a host is awaited


@dataclass(frozen=True, slots=True)
class NodeState:
    """A present or former member of the cluster.

    :param name: ``address:port``.
    :param present: it is a member now.
    :param gateway: it has no disks.
    :param maintenance_s: the time until its maintenance expires; 0 if it is not in maintenance.
    :param draining: it has been told to give up its data, and that has not been cancelled.
    :param drained: it is draining, and the cluster needs none of its data any more.
    :param draining_disk: the path of the disk that it is emptying; empty for none.
    :param removed: it has been removed from the cluster.
    :param revoked: the cluster refuses all certificates that it has on record for the node, and there is one.
    :param hostname: as the node has last reported it. It is empty until then, as ``id`` is.
    :param id: random; a node that joins at the address of a removed one gets another.
    :param witness: it is a gateway that votes.
    :param given_up: only in the answer to a forced removal of a lost host: the writes that may be lost with it, as a
        sentence for the operator. It is empty if there are none.
    """

    name: str
    zone: int
    present: bool
    gateway: bool
    maintenance_s: int = 0
    draining: bool = False
    drained: bool = False
    draining_disk: str = ""
    removed: bool = False
    revoked: bool = False
    hostname: str = ""
    id: str = ""
    witness: bool = False
    given_up: str = ""


@dataclass(frozen=True, slots=True)
class HostRow:
    """A row of the table ``host``; see ``NodeState``."""

    id: str = ""
    hostname: str = ""
    witness: bool = False


@dataclass(frozen=True, slots=True)
class Maintenance:
    """The setting of a node that is in maintenance.

    :param node: its record, from which the others compute what belongs to it while it is absent.
    :param began: seconds since 1970, by the clock of the member that took the command.
    """

    node: Node
    began: int
    duration_s: int

    def pack(self) -> str:
        return json.dumps({"node": self.node.pack().hex(), "began": self.began, "duration": self.duration_s})

    @classmethod
    def unpack(cls, text: str) -> Maintenance | None:
        """Returns ``None`` if the text is malformed."""
        try:
            found = json.loads(text)
            duration_s = min(int(found["duration"]), MAINTENANCE_MAX_S)
            return cls(Node.unpack(bytes.fromhex(found["node"])), int(found["began"]), duration_s)
        except (ValueError, TypeError, KeyError, OverflowError, ProtocolError):
            return None

    def left_s(self, now: float) -> float:
        """The time until it expires. A wrong clock cannot make that more than the whole duration."""
        return min(max(self.began + self.duration_s - now, 0), self.duration_s)


def from_fields(kind: type[T], packed: Mapping[str, Any]) -> T:  # Any: what CBOR carries
    """Rebuilds a dataclass from the result of ``dataclasses.asdict``, ignoring the fields of later releases."""
    known = signature(kind).parameters
    return kind(**{name: value for name, value in packed.items() if name in known})


def host_of(address: str) -> str:
    """The part of ``address:port`` before the port, without the brackets of IPv6."""
    return address.rpartition(":")[0].strip("[]")


def split_host(text: str) -> tuple[str, int | None]:
    """Splits ``HOST`` or ``HOST:PORT``. An IPv6 address needs brackets only before a port."""
    text = text.strip()
    host, _, port = text.rpartition(":")
    if port.isascii() and port.isdigit() and len(port) <= 5 and host and (":" not in host or host.endswith("]")):
        return host.strip("[]"), int(port)
    return text.strip("[]"), None


def nodes_of(host: str, nodes: Iterable[Node]) -> list[Node]:
    """The nodes that an operator means: all that have the address, or the one at ``address:port``.

    :raises InvalidParameters: it is not an IP address, or no node has it.
    """
    known = sorted(nodes, key=lambda node: node.id)
    name, port = split_host(host)
    try:
        address = parse_address(name)
    except ConfigError:
        address = b""
    found = [node for node in known if node.id.address == address and port in (None, node.id.port)]
    if not found:
        example = f", such as {known[0].id.host} or {known[0].id.text}" if known else ""
        raise InvalidParameters(f"the cluster has no host {host!r:.80}; give an address from 'dog node list'{example}")
    return found
