"""The text of ``sheep --nvme``: ``[HOST:]PORT``, then settings after commas."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass

from sheepdog.api import ConfigError, PluginOptions

_USAGE = "use [HOST:]PORT, then any of advertise=ADDRESS[:PORT], queues=N, max-connections=N, require-secret"
_KEYS = ("advertise", "queues", "max-connections")


@dataclass(frozen=True, slots=True)
class Options:
    """The settings of one target.

    :param address: as transports write it; an empty host means every interface.
    :param advertised_host: the IP address for discovery, with brackets for IPv6; empty for the real one.
    :param advertised_port: likewise; 0 for the real one.
    :param queues: the I/O queues that one controller may have. Each is a TCP connection.
    :param require_secret: hosts without a secret are refused.
    """

    address: str
    advertised_host: str = ""
    advertised_port: int = 0
    queues: int = 4
    connections_max: int = 2048
    require_secret: bool = False

    def portal(self, bound: str) -> str:
        """The address under which hosts reach a listener."""
        host, _, port = bound.rpartition(":")
        return f"{self.advertised_host or host}:{self.advertised_port or port}"


def parse(text: str) -> Options:
    """:raises ConfigError: the text is invalid."""
    given = PluginOptions("nvme", text, _USAGE, keys=_KEYS, flags=["require-secret"])
    usual, advertised = Options(given.address()), given.get("advertise")
    return Options(
        usual.address,
        *(("", 0) if advertised is None else _advertised(advertised)),
        queues=given.number("queues", usual.queues, 1, 64),
        connections_max=given.number("max-connections", usual.connections_max, 1, 60_000),
        require_secret="require-secret" in given,
    )


def _advertised(text: str) -> tuple[str, int]:
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]") or (":" in host and not host.endswith("]")):
        host, port = text, ""
    try:
        address = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        raise ConfigError(f"nvme: advertise={text}: expected an IP address, because hosts resolve no names") from None
    if port and not (port.isascii() and port.isdecimal() and 1 <= int(port) <= 0xFFFF):
        raise ConfigError(f"nvme: the port must be a number from 1 to 65535, not {port!r}")
    return f"[{address}]" if address.version == 6 else str(address), int(port or 0)
