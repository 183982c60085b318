"""Parses the option: ``[HOST:]PORT``, and then settings after commas."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.api import ConfigError, PluginOptions, ServerCertificate, plural, read_secret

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
    :param token: lets a user change volumes. If it is empty, the page is read-only.
    :param names: by which browsers reach the page, besides its addresses and the name of the host.
    :param tls: ``None`` without TLS.
    """

    address: str
    token: str = ""
    names: tuple[str, ...] = ()
    tls: ServerCertificate | None = None


def parse(text: str) -> Options:
    """Returns the settings, with the token and the certificate loaded.

    :raises ConfigError: the text is invalid, or a file cannot be used.
    """
    given = PluginOptions("web", text, _USAGE, keys=_KEYS)
    return Options(
        address=given.address(LOOPBACK),
        token=_token(path) if (path := given.get("token-file")) else "",
        names=tuple(name.lower().rstrip(".") for name in given.values("name")),
        tls=ServerCertificate.from_options(given),
    )


def _token(path: str) -> str:
    token = read_secret(path, "web token file")
    if len(token) < TOKEN_CHARACTERS_MIN:
        raise ConfigError(
            f"web: the token in {path} has {plural(len(token), 'character')}, and fewer than {TOKEN_CHARACTERS_MIN} "
            "can be guessed; generate one with: openssl rand -hex 16"
        )
    return token
