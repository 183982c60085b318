"""Parses the options of ``sheep -r``: the classic ones and ours."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from sheepdog.api import ConfigError, ServerCertificate, split_options

HOST_DEFAULT: Final = "localhost"
PORT_DEFAULT: Final = 8000
MiB: Final = 1024 * 1024
UNITS: Final = {"": 1, "k": 1024, "m": MiB, "g": 1024 * MiB, "t": 1024 * 1024 * MiB}
DRIVERS: Final = ("swift", "s3")
_KNOWN = (
    "host=, port=, buffer=, swift, s3, anonymous, anonymous=read, domain=, tls-cert= and tls-key=, separated by commas"
)


@dataclass(frozen=True, slots=True)
class Options:
    """Settings of one server.

    :param drivers: ``swift``, ``s3`` or both.
    :param anonymous: what unauthenticated clients may do: nothing (empty), ``read`` or ``write``.
    :param domain: host names below it name a bucket; empty for none.
    :param certificate: files of certificate and key, ``None`` without TLS.
    """

    host: str = HOST_DEFAULT
    port: int = PORT_DEFAULT
    drivers: tuple[str, ...] = ("swift",)
    anonymous: str = ""
    domain: str = ""
    certificate: tuple[str, str] | None = None


def parse(text: str) -> Options:
    """:raises ConfigError: the text is invalid; the message says what to write."""
    host, port, anonymous, domain, certificate, key = HOST_DEFAULT, PORT_DEFAULT, "", "", "", ""
    drivers: list[str] = []
    for word, name, given in split_options(text):
        equals, value = "=" in word, given or ""
        if name == "host" and value:
            host = value.removeprefix("[").removesuffix("]")
        elif name == "port":
            if not re.fullmatch(r"[0-9]{1,5}", value) or int(value) > 65535:
                raise ConfigError(f"http: port={value} is not a valid port: use a number from 1 to 65535")
            port = int(value)
        elif name == "buffer":
            _check_buffer(value)
        elif name == "anonymous" and value.lower() in ("", "read", "write"):
            anonymous = value.lower() or "write"
        elif name == "domain" and value:
            domain = value.lower().strip(".")
        elif name == "tls-cert" and value:
            certificate = value
        elif name == "tls-key" and value:
            key = value
        elif name in DRIVERS and not equals:
            if name in drivers:
                raise ConfigError(f"{name} driver is already enabled")
            drivers.append(name)
        elif equals:
            raise ConfigError(f"http: unknown option '{word}': use {_KNOWN}")
        else:
            raise ConfigError(f"'{word}' is not a valid driver name: use {_KNOWN}")
    if key and not certificate:
        raise ConfigError("http: tls-key= requires tls-cert=")
    tls = (certificate, key or certificate) if certificate else None
    return Options(host, port, tuple(drivers) or ("swift",), anonymous, domain, tls)


def _check_buffer(text: str) -> None:
    """Validates ``buffer=``, which is accepted for compatibility and has no effect."""
    match = re.fullmatch(r"([0-9]+)([kmgt]?)(i?b)?", text.strip().lower())
    size = int(match[1]) * UNITS[match[2]] if match else 0
    if not 4 * MiB <= size <= 1024 * MiB:
        raise ConfigError(f"Invalid buffer option '{text}': size must be between 4M and 1024M")


def load_certificate(files: tuple[str, str]) -> ServerCertificate:
    """:raises ConfigError: the files cannot be used."""
    try:
        return ServerCertificate(*files)
    except ConfigError as error:
        raise ConfigError(f"http: {error}") from None
