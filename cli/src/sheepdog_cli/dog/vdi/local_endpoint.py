"""Reads from the configuration of this host how a program reaches the host's own sheep."""

from __future__ import annotations

import os
from typing import NamedTuple

from sheepdog.client.connection import DEFAULT_HOST, format_address, parse_address
from sheepdog.errors import ConfigError
from sheepdog.toolkit.options import OptionPart, split_options
from sheepdog_cli.places import config_path

_WILDCARDS = ("", "0.0.0.0", "::")


class LocalEndpoint(NamedTuple):
    """The socket of this host's sheep, its NBD addresses with the best one first, and its systemd unit."""

    sheep: str
    nbd: tuple[str, ...]
    service: str


def local_endpoint(host: str, port: int) -> LocalEndpoint | None:
    """The endpoint of the sheep at that address; ``None`` unless it is the one in this host's configuration.

    :raises ConfigError: the configuration is invalid.
    """
    path = os.path.abspath(config_path())
    if not os.path.exists(path):
        return None
    from sheepdog_cli.sheep import config_file
    from sheepdog_cli.sheep.arguments import Arguments, Refused
    from sheepdog_cli.sheep.setup.service import Systemd

    arguments = Arguments()
    try:
        config_file.apply(path, arguments)
        config = arguments.config()
    except Refused as error:
        raise ConfigError(f"cannot use {path}: {error}") from None
    if port != config.port or host not in (DEFAULT_HOST, config.bind_address, config.my_address):
        return None
    servers = [split_options(front_end.options) for front_end in config.front_ends if front_end.name == "nbd"]
    # A server for one volume or for reading is the last choice.
    addresses = [_reachable(parts[0].text) for parts in sorted(servers, key=_restricted) if parts]
    if addresses:  # the server moves to this socket when local access changes to sockets
        addresses.append(f"unix:{config.nbd_socket}")
    unit = f"{Systemd.of(path).name}.service"
    return LocalEndpoint(f"unix:{config.base}/sock", tuple(dict.fromkeys(addresses)), unit)


def _restricted(parts: list[OptionPart]) -> bool:
    return any(part.key.startswith(("tls", "volume", "read-only")) for part in parts[1:])


def _reachable(address: str) -> str:
    """The address at which a local client reaches a server that listens on ``[HOST:]PORT`` or ``unix:PATH``."""
    try:
        place = parse_address(address if ":" in address else f":{address}")
    except ValueError as error:
        raise ConfigError(f"the configuration has an invalid nbd option: {error}") from None
    if isinstance(place, str):
        return address
    return format_address(DEFAULT_HOST if place[0] in _WILDCARDS else place[0], place[1])
