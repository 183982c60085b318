"""Host names: a terminal gets them in place of addresses, and commands take them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress

from sheepdog.client.connection import Connection
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.model.health_details import REPORT_BYTES_MAX, Detail
from sheepdog.model.host_names import HostNames
from sheepdog.wire.extensions import HEALTH
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_USAGE, Session, decode_map, fail
from sheepdog_cli.places import host_address
from sheepdog_cli.reach import Connect, with_timeout

ANSWER_S = 5.0
NO_NAMES = HostNames({})


def hostnames(address: str, connect: Connect) -> dict[str, str]:
    """The host name of each node, which that sheep knows even without a quorum. Empty if the request fails."""
    with suppress(TransportError, ProtocolError), Connection(address, connect=with_timeout(connect, ANSWER_S)) as sheep:
        response = sheep.request(HEALTH, variant=Detail.HOSTNAMES.pack(), data_length=REPORT_BYTES_MAX)
        if response.result == Result.SUCCESS:
            return dict((decode_map(response.body) or {}).get("hostnames", {}))
    return {}


def shown_names(session: Session, zones: Mapping[str, int] | None = None) -> HostNames:
    """The names for stdout. Unless that is a terminal, they leave addresses and zones as they are.

    :param zones: those that are shown, by node.
    """
    if not sys.stdout.isatty():
        return NO_NAMES
    return HostNames(hostnames(session.address, session.connect), zones or (), (zones or {}).items())


def cluster_address(name: str, address: str, connect: Connect) -> str | None:
    """The address of the host with that name in the cluster of the sheep at ``address``; ``None`` if there is none.

    If several hosts have the name, the resolver may choose one of them. Otherwise the command ends.
    """
    found = HostNames(hostnames(address, connect)).addresses(name)
    if len(found) > 1:
        with suppress(OSError):
            if (resolved := host_address(name)) in found:
                return resolved
        fail(f"Several hosts are called {name}; give one of the addresses {', '.join(found)}", EXIT_USAGE)
    return found[0] if found else None
