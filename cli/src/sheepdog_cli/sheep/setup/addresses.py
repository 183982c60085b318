"""The addresses of this host, and which ports are free there."""

from __future__ import annotations

import errno
import fcntl
import ipaddress
import os
import re
import socket
import struct
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from sheepdog.client.connection import format_address
from sheepdog.errors import ConfigError
from sheepdog.model.hosts import host_of
from sheepdog_cli.places import host_address

_ADDRESS_OF_INTERFACE = 0x8915  # SIOCGIFADDR
_LOCAL_ROUTE = re.compile(r"-- ([0-9.]+)\n(?: +/.*\n)*? +/32 host LOCAL")
CONNECT_S = 3.0


def own_addresses() -> list[str]:
    """Every address at which other hosts may reach this one, also on ``lo``, where routed networks put them."""
    found = [*_first_addresses(), *_own_ipv4(), *_own_ipv6()]
    return list(dict.fromkeys(one for one in found if not _is_loopback(one)))


def usual_address(own: Sequence[str]) -> str | None:
    """Of ``own_addresses``, the only one, or the first IPv4 address of the only interface that has one."""
    first = own if len(own) == 1 else [one for one in _first_addresses() if one in own and not _is_loopback(one)]
    return first[0] if len(first) == 1 else None


def _own_ipv4() -> list[str]:
    try:
        with open("/proc/net/fib_trie", encoding="ascii") as routes:
            return _LOCAL_ROUTE.findall(routes.read())
    except OSError:
        return []


def _first_addresses() -> list[str]:
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # an interface without an IPv4 address
                answer = fcntl.ioctl(probe, _ADDRESS_OF_INTERFACE, struct.pack("16s240x", name.encode()[:15]))
                found.append(socket.inet_ntoa(answer[20:24]))
    return found


def _own_ipv6() -> list[str]:
    """Those that are valid everywhere; a link's own are of no use without the name of the link."""
    try:
        with open("/proc/net/if_inet6", encoding="ascii") as table:
            rows = [line.split() for line in table]
    except OSError:
        return []
    return [str(ipaddress.IPv6Address(int(row[0], 16))) for row in rows if row[3] == "00"]


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def address_towards(host: str) -> str | None:
    """The address that this host uses when it talks to ``host``; None if there is no way. Nothing is sent."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((host, 1))
        except OSError:
            return None
        return str(probe.getsockname()[0])


def take_address(text: str) -> str:
    """An address of this host, from an address or a name.

    :raises ConfigError: it is none.
    """
    try:
        address = host_address(text)
    except OSError:
        raise ConfigError(f"'{text}' is not an address or a resolvable host name") from None
    reason = _why_not(address, 0)
    if ipaddress.ip_address(address).is_unspecified or reason == errno.EADDRNOTAVAIL:
        own = ", ".join(own_addresses()) or "only loopback"
        raise ConfigError(f"{address} is not an address of this host; it has {own}")
    return address


def is_own(address: str) -> bool:
    """Whether the IP address is one of this host."""
    return not _why_not(address, 0)


def _why_not(address: str, port: int) -> int:
    """The error number of an attempt to listen there; 0 if that is possible."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
        except OSError as error:
            return error.errno or -1
    return 0


def check_free(address: str, port: int, way_out: str) -> None:
    """A sheep can listen there.

    :raises ConfigError: it cannot; the message ends with ``way_out``.
    """
    reason = _why_not(address, port)
    if reason == errno.EADDRINUSE:
        raise ConfigError(f"another program, perhaps a sheep, listens at {format_address(address, port)}; {way_out}")
    if reason:
        raise ConfigError(f"cannot listen at {format_address(address, port)}: {os.strerror(reason)}; {way_out}")


def free_port(address: str, first: int) -> int:
    """The first free one from there on."""
    return next(port for port in range(first, 1 << 16) if not _why_not(address, port))


def unreachable(addresses: Sequence[str]) -> dict[str, str]:
    """Those of the ``HOST:PORT`` that accept no connection, each with a phrase that says so."""

    def why(address: str) -> str:
        host, port = host_of(address), int(address.rpartition(":")[2])
        try:
            socket.create_connection((host, port), CONNECT_S).close()
        except OSError as error:
            return f"the TCP port {port} of {host} ({error.strerror or 'no answer'})"
        return ""

    with ThreadPoolExecutor(len(addresses) or 1) as threads:
        return {address: text for address, text in zip(addresses, threads.map(why, addresses), strict=True) if text}
