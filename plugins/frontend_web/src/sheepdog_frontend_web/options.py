"""What the operator writes: ``[HOST:]PORT``, then settings after commas."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.api import ConfigError, ServerCertificate, plural, read_secret

LOOPBACK = "127.0.0.1"
TOKEN_CHARACTERS_MIN = 12
_KEYS = ("token-file", "name", "tls-cert", "tls-key")
_USAGE = (
    "use [HOST:]PORT, for example 8080 for loopback only or 0.0.0.0:8080 for all interfaces, then any of "
    "token-file=FILE, name=HOST, tls-cert=FILE, tls-key=FILE"
)


@dataclass(frozen=True, slots=True)
class Options:
    """Settings of one page.

    :param address: as transports write it.
    :param token: whoever knows it may change volumes; empty: nobody may.
    :param names: by which browsers reach the page, besides its addresses and the name of the host.
    :param tls: ``None`` without TLS.
    """

    address: str
    token: str = ""
    names: tuple[str, ...] = ()
    tls: ServerCertificate | None = None


def parse(text: str) -> Options:
    """The settings, files read.

    :raises ConfigError: not understood, or a file cannot be used.
    """
    address, *settings = (part.strip() for part in text.split(","))
    given: dict[str, str] = {}
    names: list[str] = []
    for setting in settings:
        key, _, value = (part.strip() for part in setting.partition("="))
        if key not in _KEYS or not value:
            raise ConfigError(f"web: {setting!r} is invalid; {_USAGE}")
        if key == "name":
            names.append(value.lower().rstrip("."))
        elif key in given:
            raise ConfigError(f"web: {key} is set twice")
        given[key] = value
    return Options(
        address=_address(address),
        token=_token(given["token-file"]) if "token-file" in given else "",
        names=tuple(names),
        tls=_tls(given),
    )


def _address(text: str) -> str:
    host, colon, port = text.rpartition(":")
    if "/" in text or not (port.isascii() and port.isdecimal() and len(port) < 6 and int(port) <= 0xFFFF):
        raise ConfigError(f"web: {text!r} is not an address; {_USAGE}")
    if colon and not host:
        raise ConfigError(
            f"web: {text!r} names no host: use {port} for loopback only, 0.0.0.0:{port} for all interfaces"
        )
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise ConfigError(f"web: {text!r}: an IPv6 address is written [address]:port")
    return f"{host or LOOPBACK}:{port}"


def _token(path: str) -> str:
    token = read_secret(path, "web token file")
    if len(token) < TOKEN_CHARACTERS_MIN:
        raise ConfigError(
            f"web: the token in {path} has {plural(len(token), 'character')}, and fewer than {TOKEN_CHARACTERS_MIN} "
            "can be guessed; generate one with: openssl rand -hex 16"
        )
    return token


def _tls(given: dict[str, str]) -> ServerCertificate | None:
    if "tls-cert" not in given:
        if "tls-key" in given:
            raise ConfigError("web: tls-key needs tls-cert")
        return None
    try:
        return ServerCertificate(given["tls-cert"], given.get("tls-key"))
    except ConfigError as error:
        raise ConfigError(f"web: {error}") from error
