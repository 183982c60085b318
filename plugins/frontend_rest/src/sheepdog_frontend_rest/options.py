"""Parses the operator's text: ``[HOST:]PORT``, and then settings after commas."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass

from sheepdog.api import PluginOptions, ServerCertificate

_KEYS = ("tls-cert", "tls-key", "tls-ca", "tls")
_USAGE = (
    "use [HOST:]PORT, for example 7080 for loopback only or 0.0.0.0:7080 for all interfaces, then any of "
    "tls-cert=FILE, tls-key=FILE, tls-ca=FILE, tls=off"
)


@dataclass(frozen=True, slots=True)
class Options:
    """The settings of one server. ``tls`` is ``None`` for plain HTTP."""

    address: str
    tls: ServerCertificate | None = None


def parse(text: str) -> Options:
    """Returns the settings, with the certificate loaded.

    :raises ConfigError: the text is invalid, or a file cannot be used.
    """
    given = PluginOptions("rest", text, _USAGE, keys=_KEYS)
    address, plain = given.address("127.0.0.1"), given.choice("tls", "", ["off"])
    if plain and "tls-cert" in given:
        raise given.error("tls-cert cannot be combined with tls=off")
    tls, host = ServerCertificate.from_options(given, optional=True), address.rpartition(":")[0]
    if tls is None and not plain and not _is_loopback(host):
        raise given.error(
            f"tokens would cross the network to {host} unencrypted; add tls-cert=FILE, or tls=off if a proxy or the "
            "network protects them"
        )
    return Options(address, tls)


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"
