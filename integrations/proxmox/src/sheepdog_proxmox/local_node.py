"""Finds the node of this host in the configuration that ``sheep init`` or ``sheep join`` has written."""

from __future__ import annotations

from typing import NamedTuple

from sheepdog.errors import ConfigError
from sheepdog.model.attachments import canonical_host
from sheepdog_cli.places import local_settings, local_sockets


class LocalNode(NamedTuple):
    """The node's administration socket, as ``unix:PATH``, and the address by which attachments name this host."""

    socket: str
    host: str


def local_node() -> LocalNode:
    """:raises ConfigError: this host has no node, or one that the plugin cannot use."""
    try:
        (_, settings), sockets = local_settings(), local_sockets()
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if not settings:
        raise ConfigError("this host has no Sheepdog node; set one up with 'sheep join' or 'sheep join --gateway'")
    if not sockets:
        raise ConfigError("the plugin needs local access by socket; see 'dog cluster local-access'")
    if "myaddr" not in settings:
        raise ConfigError("the node's configuration must give its address as 'myaddr'")
    return LocalNode(f"unix:{sockets[min(sockets)]}", canonical_host(str(settings["myaddr"])))
