"""What ``cluster = …`` says on each host, and what of it all hosts share."""

from __future__ import annotations

from sheepdog.client.connection import format_address
from sheepdog.errors import ConfigError
from sheepdog.toolkit.options import split_options
from sheepdog_cli.sizes import parse_decimal

RAFT = "raft"
RAFT_PORT = 7100
_OF_ONE_HOST = ("password-file", "self", "listen", "dir")


def uses_raft(spec: str) -> bool:
    return spec.partition(":")[0].strip().lower() == RAFT


def raft_port(driver: str) -> int:
    """The port of ``raft`` or ``raft:PORT``.

    :raises ConfigError: it is something else.
    """
    _, given, text = driver.partition(":")
    port = parse_decimal(text, 1, 65535) if given else RAFT_PORT
    if port is None:
        raise ConfigError(f"invalid driver '{driver}': use raft or raft:PORT; each 'sheep join' adds its own address")
    return port


def beginning(address: str, port: int, secret_file: str) -> str:
    """Of the first host, while there is no cluster: it is the only voter."""
    return f"{RAFT}:{format_address(address, port)},password-file={secret_file}"


def lasting(spec: str) -> str:
    """Of the first host from then on: its log says that it votes. Without the log, after the loss of a disk, it must
    not begin a second cluster, but wait to be told of the first one."""
    peer = split_options(spec.partition(":")[2])[0].text
    return f"{spec},self=none,listen={peer}"


def shared(spec: str, voters: str = "") -> str:
    """Without what concerns a single host.

    :param voters: of a Raft cluster, as it runs; by default those of ``spec``.
    """
    if not uses_raft(spec):
        return spec
    parts = split_options(spec.partition(":")[2])
    peers = voters or ",".join(part.text for part in parts if part.value is None)
    options = [f"{part.key}={part.value}" for part in parts if part.value is not None and part.key not in _OF_ONE_HOST]
    return f"{RAFT}:{','.join([peers, *options])}"


def joining(spec: str, address: str, secret_file: str, *, may_vote: bool = True) -> str:
    """The driver spec of a host that joins a cluster with the ``shared`` spec.

    :param may_vote: False leaves the host without a Raft address, so that it cannot be made a voter.
    :raises ConfigError: ``shared`` names no other host.
    """
    if not uses_raft(spec):
        return spec
    words = [part.text for part in split_options(spec.partition(":")[2])]
    # a sheep that is in its own list would found a cluster if it reached no other
    others = [word for word in words if word.rpartition(":")[0].strip("[]") != address]
    if not others or "=" in others[0]:
        raise ConfigError(f"the token was issued by this host, {address}; run 'sheep join' on the other hosts")
    return f"{RAFT}:{','.join(others)},password-file={secret_file}{'' if may_vote else ',self=none'}"


def port_of(spec: str) -> int:
    """Where the sheep of a host that ``joining`` made answers the others."""
    return int(split_options(spec.partition(":")[2])[0].text.rpartition(":")[2])


def peers(spec: str) -> list[str]:
    """The Raft addresses that the spec lists."""
    return [part.text for part in split_options(spec.partition(":")[2]) if part.value is None]
