"""What the operator writes: ``[HOST:]PORT``."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.api import ConfigError

LOOPBACK = "127.0.0.1"
USAGE = "use [HOST:]PORT, for example 9540 for loopback only or 0.0.0.0:9540 for all interfaces"


@dataclass(frozen=True, slots=True)
class Options:
    """Settings of one port.

    :param address: as transports write it.
    """

    address: str


def parse(text: str) -> Options:
    """The settings.

    :raises ConfigError: not understood.
    """
    return Options(_address(text.strip()))


def _address(text: str) -> str:
    if "/" in text:
        raise ConfigError(f"metrics: {text!r} is not an address; {USAGE}. Scrapers add http:// and /metrics")
    host, colon, port = text.rpartition(":")
    if not (port.isascii() and port.isdecimal() and int(port) <= 0xFFFF):
        raise ConfigError(f"metrics: {text!r} is not an address; {USAGE}")
    if colon and not host:
        raise ConfigError(
            f"metrics: {text!r} names no host: use {port} for loopback only, 0.0.0.0:{port} for all interfaces"
        )
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise ConfigError(f"metrics: {text!r}: an IPv6 address is written [address]:port")
    return f"{host or LOOPBACK}:{port}"
