"""Parses the operator's text: ``[HOST:]PORT``, and then settings after commas."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass

from sheepdog.api import ConfigError, ServerCertificate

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
    address, *settings = (part.strip() for part in text.split(","))
    given: dict[str, str] = {}
    for setting in settings:
        key, _, value = (part.strip() for part in setting.partition("="))
        key = key.lower()
        if key not in _KEYS or not value or key in given or (key == "tls" and value.lower() != "off"):
            raise ConfigError(f"rest: {setting!r} is invalid or repeated; {_USAGE}")
        given[key] = value
    host, port = _host_and_port(address)
    if "tls-cert" in given and "tls" not in given:
        try:
            tls = ServerCertificate(given["tls-cert"], given.get("tls-key"), given.get("tls-ca"), optional=True)
        except ConfigError as error:
            raise ConfigError(f"rest: {error}") from error
        return Options(f"{host}:{port}", tls)
    if unused := given.keys() - {"tls"}:
        raise ConfigError(f"rest: {min(unused)} needs tls-cert, and cannot be combined with tls=off")
    if "tls" not in given and not _is_loopback(host):
        raise ConfigError(
            f"rest: tokens would cross the network to {host} unencrypted; add tls-cert=FILE, or tls=off if a proxy or "
            "the network protects them"
        )
    return Options(f"{host}:{port}")


def _host_and_port(text: str) -> tuple[str, str]:
    host, colon, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    valid_port = port.isascii() and port.isdecimal() and len(port) < 6 and int(port) <= 0xFFFF
    if not valid_port or "/" in host or (colon and not host) or (":" in host and not bracketed):
        raise ConfigError(f"rest: {text!r} is not an address; {_USAGE}")
    return host or "127.0.0.1", port


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"
