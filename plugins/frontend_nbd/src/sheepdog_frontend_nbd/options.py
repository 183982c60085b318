"""Parses the server's options: ``[host:]port`` or ``unix:PATH``, then settings after commas."""

from __future__ import annotations

import grp
from dataclasses import dataclass

from sheepdog.api import ConfigError, PluginOptions, ServerCertificate

CONNECTIONS_MAX = 256
_KEYS = ("tls-cert", "tls-key", "tls-ca", "tls", "max-connections", "group", "volume")
_USAGE = (
    "use [host:]port or unix:PATH, then any of tls-cert=FILE, tls-key=FILE, tls-ca=FILE, tls=require|on, "
    "max-connections=N, read-only, group=GROUP, volume=NAME"
)


@dataclass(frozen=True, slots=True)
class Options:
    """Settings of one server.

    :param address: as transports write it; an empty host is every interface.
    :param tls: certificates, ``None`` without TLS.
    :param tls_required: clients without TLS are refused.
    :param connections_max: at once; more are closed as soon as they come.
    :param group: whose members may connect to the Unix socket; empty: the umask decides.
    :param volume: the only one that is served, with its snapshots; empty for all.
    """

    address: str
    tls: ServerCertificate | None = None
    tls_required: bool = False
    connections_max: int = CONNECTIONS_MAX
    read_only: bool = False
    group: str = ""
    volume: str = ""

    @property
    def authenticates(self) -> bool:
        """Every client must show a certificate."""
        return self.tls is not None and self.tls_required and self.tls.verifies_clients


def parse(text: str) -> Options:
    """The settings, certificates loaded.

    :raises ConfigError: not understood, or a file cannot be used.
    """
    given = PluginOptions("nbd", text, _USAGE, keys=_KEYS, flags=["read-only"])
    if given.word == "unix:":
        raise given.misuse("unix: without a path")
    is_socket = given.word.startswith("unix:")
    mode, group = given.choice("tls", "require", ("require", "on")), given.get("group")
    if "tls" in given and "tls-cert" not in given:
        raise given.error("tls needs tls-cert")
    if group is not None:
        if not is_socket:
            raise given.error("group= is for a Unix socket: use unix:PATH,group=GROUP")
        group_id(group)
    return Options(
        address=given.word if is_socket else given.address(),
        tls=ServerCertificate.from_options(given),
        tls_required=mode == "require" and "tls-cert" in given,
        connections_max=given.number("max-connections", CONNECTIONS_MAX, 1, 100_000),
        read_only="read-only" in given,
        group=group or "",
        volume=given.get("volume") or "",
    )


def group_id(name: str) -> int:
    """The number of a group.

    :raises ConfigError: this host has no such group.
    """
    try:
        return int(name) if name.isascii() and name.isdecimal() else grp.getgrnam(name).gr_gid
    except KeyError:
        raise ConfigError(f"nbd: there is no group {name}; create it with: groupadd --system {name}") from None
