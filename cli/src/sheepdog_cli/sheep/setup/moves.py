"""The old and new addresses of hosts, and what they change in a configuration."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence

from sheepdog.client.connection import format_address
from sheepdog.errors import ConfigError
from sheepdog.model.hosts import host_of
from sheepdog_cli.places import host_address
from sheepdog_cli.sheep.setup.files import setting_line

WITH_ADDRESSES = (
    "bindaddr",
    "myaddr",
    "ioaddr",
    "cluster",
    "nbd",
    "nvme",
    "metrics",
    "rest",
    "web",
    "http",
    "frontend",
    "traces",
)
_KEY = re.compile(r"""\s*(?P<table>\[\s*)?(?P<quote>["']?)(?P<key>[a-z][\w-]*)(?P=quote)\s*(?(table)\]|[=.])""")
_ADDRESS = re.compile(
    r"""(?<=["'=,])[0-9a-f]*:[0-9a-f:]*:[0-9a-f]*(?=["',])"""  # IPv6 alone
    r"|\[[0-9a-f:]+\]"  # IPv6 before a port
    r"|(?<![\w.-])(?:(?<!/)|(?<=://))[0-9.]{7,}",  # IPv4, but not as a part of a path
    re.IGNORECASE,
)


def parse(words: Sequence[str], own: str, earlier: Mapping[str, str]) -> dict[str, str]:
    """The new address for each old one.

    :param words: ``NEW`` for this host, or ``OLD=NEW``.
    :param own: the address in this host's configuration.
    :param earlier: the moves of an interrupted run, which these repeat or correct.
    :raises ConfigError: a word is invalid, or the moves contradict each other.
    """
    moves: dict[str, str] = {}
    for word in " ".join(words).replace(",", " ").split():
        old, sign, new = word.rpartition("=")
        old, new = _address(old) if sign else own, _address(new)
        if moves.setdefault(old, new) != new:
            raise ConfigError(f"{old} is given two new addresses, {moves[old]} and {new}")
    if len(set(moves.values())) < len(moves):
        raise ConfigError("two hosts are given the same new address")
    moves = {old: new for old, new in moves.items() if old != new}
    if both := sorted(moves.keys() & set(moves.values())):
        raise ConfigError(
            f"{both[0]} is both an old and a new address; move the hosts in two steps, by way of a free one"
        )
    combined = {old: moves.get(new, new) for old, new in earlier.items()} | moves
    return {old: new for old, new in combined.items() if old != new and old not in moves.values()}


def _address(text: str) -> str:
    try:
        return str(ipaddress.ip_address(host_address(text.strip("[]"))))
    except OSError, ValueError:
        raise ConfigError(f"'{text}' is not an address or a resolvable host name; write NEW or OLD=NEW") from None


def words_of(moves: Mapping[str, str]) -> str:
    """As the command line takes them."""
    return " ".join(f"{old}={new}" for old, new in moves.items())


def of_words(text: str) -> dict[str, str]:
    """Reads what ``words_of`` has written."""
    return {old: new for old, _, new in (word.partition("=") for word in text.split())}


def moved(node: str, moves: Mapping[str, str]) -> str:
    """The ``address:port`` that a node has after the moves."""
    return format_address(moves.get(host_of(node), host_of(node)), int(node.rpartition(":")[2]))


def edited(text: str, moves: Mapping[str, str], settings: Mapping[str, object]) -> str:
    """A configuration with the new addresses, and with these settings. All else stays as the operator wrote it."""
    lines, key, table, pending = [], "", "", dict(settings)
    for line in text.splitlines():
        if found := _KEY.match(line):
            if found["table"]:
                lines += [setting_line(name, pending.pop(name)) for name in list(pending)]
                table = found["key"]
            key = table or found["key"]
        if found and key in pending:
            line = setting_line(key, pending.pop(key))
        elif key in WITH_ADDRESSES:
            line = _ADDRESS.sub(lambda address: _replaced(address, moves), line)
        lines.append(line)
    return "\n".join([*lines, *(setting_line(name, value) for name, value in pending.items())]) + "\n"


def _replaced(found: re.Match[str], moves: Mapping[str, str]) -> str:
    try:
        new = moves[str(ipaddress.ip_address(found[0].strip("[]")))]
    except KeyError, ValueError:
        return found[0]
    return f"[{new}]" if ":" in new and found.string[found.end() :].startswith(":") else new
