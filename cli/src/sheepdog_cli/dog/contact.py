"""Which sheep dog contacts: the one that the options or the environment name, otherwise that of this host."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable
from typing import NamedTuple

from sheepdog.client.connection import DEFAULT_HOST, DEFAULT_PORT
from sheepdog.errors import ConfigError
from sheepdog_cli.dog.session import EXIT_USAGE, Session, complain, fail, reporting
from sheepdog_cli.places import host_address, local_sheep
from sheepdog_cli.reach import opener
from sheepdog_cli.sizes import parse_decimal


class Address(NamedTuple):
    """The value of ``-a``: a numeric address, and the port if one was typed behind it."""

    host: str
    port: int | None


def parse_address(text: str) -> Address:
    """:raises Quit: the host or the port is invalid; the error was printed."""
    host, port = split_address(text)
    return Address(resolve(host, _ask_local_sheep), port)


def parse_port(text: str) -> int:
    """Parses a TCP port, or ends the command."""
    port = parse_decimal(text, 1, 65535)
    if port is None:
        fail(f"Invalid port number '{text}'", EXIT_USAGE)
    return port


def split_address(text: str) -> tuple[str, int | None]:
    """Splits ``HOST``, ``HOST:PORT``, ``[ADDRESS]`` or ``[ADDRESS]:PORT``. A bare IPv6 address has no port."""
    bracketed = re.fullmatch(r"\[([^\]]*)\](?::(.*))?", text)
    plain = re.fullmatch(r"([^:]+):([^:]*)", text)
    host, port = (bracketed or plain).groups() if bracketed or plain else (text, None)  # type: ignore[union-attr]  # one is
    return host, None if port is None else parse_port(port)


def resolve(text: str, otherwise: Callable[[str], str | None] | None = None) -> str:
    """The address of a host name or literal. One that cannot be resolved ends the command.

    :param otherwise: looks up a name that the resolver does not know, or takes for a loopback address, as Debian does
        with the host's own name.
    """
    if re.fullmatch(r"\d{1,3}(\.\d{1,3}){3}", text, re.ASCII) and all(int(part) < 256 for part in text.split(".")):
        return text
    ask = otherwise if otherwise is not None and _may_be_member(text) else lambda name: None
    try:
        address = host_address(text)
    except OSError as error:
        if not text or ":" in text or re.match(r"\d+\.\d", text, re.ASCII):
            fail(f"Invalid ip address {text}")  # the text was meant as an address
        return ask(text) or fail(
            f"Cannot resolve the host name {text}{f': {error.strerror}' if error.strerror else ''}"
        )
    return (ask(text) or address) if address.startswith("127.") else address


def resolve_member(session: Session, text: str) -> str:
    """The address of a host of the cluster. The name that dog shows wins, because DNS may name another network."""
    return (cluster_host(session, text) if _may_be_member(text) else None) or resolve(text)


def cluster_host(session: Session, name: str) -> str | None:
    """The address of the host that has this name in the contacted cluster."""
    from sheepdog_cli.dog.names import cluster_address

    return cluster_address(name, session.address, session.connect)


def _may_be_member(text: str) -> bool:
    return not re.fullmatch(r"[\d.]*|.*:.*|localhost", text, re.IGNORECASE)


def _ask_local_sheep(name: str) -> str | None:
    """As ``cluster_host``, if a configuration says where the sheep of this host listens."""
    try:
        host, port = local_sheep()
        return None if host is None else cluster_host(Session(host, port or DEFAULT_PORT, opener()), name)
    except ValueError, ConfigError:
        return None


def contacted(address: Address | None, port: int | None) -> tuple[str, int]:
    """Host and port of the sheep: from the options, the environment, this host's configuration, or the defaults."""
    if address and address.port and port and address.port != port:
        fail(f"Two ports are given, {address.port} with -a and {port} with -p", EXIT_USAGE)
    if address is None and "SHEEPDOG_DOG_ADDR" in os.environ:
        address = parse_address(os.environ["SHEEPDOG_DOG_ADDR"])
    if port is None and address is not None:
        port = address.port
    if port is None and "SHEEPDOG_DOG_PORT" in os.environ:
        port = parse_port(os.environ["SHEEPDOG_DOG_PORT"])
    host, port = _local(port) if address is None else (address.host, port)
    return host, port or DEFAULT_PORT


def _local(port: int | None) -> tuple[str, int | None]:
    """The address of this host's sheep, if it listens on ``port`` or that is ``None``; otherwise the default host."""
    try:
        own_host, own_port = local_sheep()
    except ValueError as error:
        complain(f"Cannot read the configuration of this host's sheep: {error}")
        return DEFAULT_HOST, port
    if port in (None, own_port or DEFAULT_PORT):
        return own_host or DEFAULT_HOST, own_port
    return DEFAULT_HOST, port


def proposed(address: Address | None, port: int | None) -> str:
    """`` -a HOST -p PORT`` as far as given, for commands that a message proposes: they go to the same sheep."""
    host, its_port = address or (None, None)
    port = port or its_port
    return (f" -a {host}" if host else "") + (f" -p {port}" if port else "")


def open_session(
    address: Address | None,
    port: int | None,
    certificate: str | None,
    connect: Callable[[str], socket.socket] | None = None,
) -> Session:
    """A session with the sheep that the options name. It connects with its first request.

    :param connect: makes the sockets; by default they are made with the certificate.
    :raises Quit: the options cannot be used; the error was printed.
    """
    with reporting(ConfigError, "The certificate cannot be used", EXIT_USAGE):
        connect = connect or opener(certificate)
    return Session(*contacted(address, port), connect, target=proposed(address, port), certificate=certificate)
