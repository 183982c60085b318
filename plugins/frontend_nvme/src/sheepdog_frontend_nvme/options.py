"""The text of ``sheep --nvme``: ``[HOST:]PORT``, then settings after commas."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass

from sheepdog.api import ConfigError

_USAGE = "use [HOST:]PORT, then any of advertise=ADDRESS[:PORT], queues=N, max-connections=N, require-secret"
_SETTINGS = ("advertise", "queues", "max-connections", "require-secret")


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
    address, *settings = (word.strip() for word in text.split(","))
    given: dict[str, str] = {}
    for setting in settings:
        key, equals, value = setting.partition("=")
        if key not in _SETTINGS:
            raise ConfigError(f"nvme: unknown setting {setting!r}; {_USAGE}")
        if key in given:
            raise ConfigError(f"nvme: {key} is set twice")
        if bool(equals) == (key == "require-secret") or (equals and not value):
            raise ConfigError(f"nvme: {setting!r} is invalid; {_USAGE}")
        given[key] = value
    usual = Options(_address(address))
    return Options(
        usual.address,
        *(_advertised(given["advertise"]) if "advertise" in given else ("", 0)),
        queues=_number("queues", given.get("queues", str(usual.queues)), 64),
        connections_max=_number("max-connections", given.get("max-connections", str(usual.connections_max)), 60_000),
        require_secret="require-secret" in given,
    )


def _address(text: str) -> str:
    host, _, port = text.rpartition(":")
    if host == "unix" or not (port.isascii() and port.isdecimal() and int(port) <= 0xFFFF):
        raise ConfigError(f"nvme: {text!r} is not a TCP address; {_USAGE}")
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise ConfigError(f"nvme: {text!r}: an IPv6 address is written [address]:port")
    return f"{host}:{port}"


def _advertised(text: str) -> tuple[str, int]:
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]") or (":" in host and not host.endswith("]")):
        host, port = text, ""
    try:
        address = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        raise ConfigError(f"nvme: advertise={text}: expected an IP address, because hosts resolve no names") from None
    return f"[{address}]" if address.version == 6 else str(address), _number("the port", port, 0xFFFF) if port else 0


def _number(what: str, text: str, highest: int) -> int:
    if not (text.isascii() and text.isdecimal() and 1 <= int(text) <= highest):
        raise ConfigError(f"nvme: {what} must be a number from 1 to {highest}, not {text!r}")
    return int(text)
