"""Which sheep dog contacts: the one that the options or the environment name, otherwise that of this host."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable
from typing import NamedTuple

from sheepdog.client.connection import DEFAULT_HOST, DEFAULT_PORT
from sheepdog.errors import ConfigError
from sheepdog_cli.dog.session import EXIT_USAGE, Session, complain, fail
from sheepdog_cli.places import local_sheep
from sheepdog_cli.reach import opener
from sheepdog_cli.sizes import parse_decimal


class Address(NamedTuple):
    """The value of ``-a``: a numeric address, and the port if one was typed behind it."""

    host: str
    port: int | None


def parse_address(text: str) -> Address:
    """:raises Quit: the host or the port is invalid; said on stderr."""
    host, port = split_address(text)
    return Address(resolve(host), port)


def parse_port(text: str) -> int:
    """A TCP port.

    :raises Quit: it is none; said on stderr.
    """
    port = parse_decimal(text, 1, 65535)
    if port is None:
        fail(f"Invalid port number '{text}'", EXIT_USAGE)
    return port


def split_address(text: str) -> tuple[str, int | None]:
    """Host and port of ``HOST``, ``HOST:PORT``, ``[ADDRESS]`` or ``[ADDRESS]:PORT``; a bare IPv6 address has no port.

    :raises Quit: the port is none; said on stderr.
    """
    bracketed = re.fullmatch(r"\[([^\]]*)\](?::(.*))?", text)
    plain = re.fullmatch(r"([^:]+):([^:]*)", text)
    host, port = (bracketed or plain).groups() if bracketed or plain else (text, None)  # type: ignore[union-attr]  # one is
    return host, None if port is None else parse_port(port)


def resolve(text: str) -> str:
    """The address that the name or literal stands for.

    :raises Quit: it cannot be resolved; said on stderr.
    """
    if re.fullmatch(r"\d{1,3}(\.\d{1,3}){3}", text, re.ASCII) and all(int(part) < 256 for part in text.split(".")):
        return text
    reason = ""
    try:
        found = socket.getaddrinfo(text, None, type=socket.SOCK_STREAM) if text else []
    except (OSError, UnicodeError) as error:
        found = []
        reason = f": {error.strerror}" if isinstance(error, OSError) and error.strerror else ""
    if not found:
        if not text or ":" in text or re.match(r"\d+\.\d", text, re.ASCII):
            fail(f"Invalid ip address {text}")  # meant as one
        fail(f"Cannot resolve the host name {text}{reason}")
    # A name with both kinds of addresses means the IPv4 one, which is what sheep listen on most often.
    found.sort(key=lambda entry: entry[0] != socket.AF_INET)
    return str(found[0][4][0])


def contacted(address: Address | None, port: int | None) -> tuple[str, int]:
    """Host and port of the sheep: by the options, else by the environment, else this host's own, else the usual ones.

    :raises Quit: they cannot be had; said on stderr.
    """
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
    """Where the sheep of this host listens that has the port; any port if that is None."""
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
    :raises Quit: the options cannot be used; said on stderr.
    """
    try:
        connect = connect or opener(certificate)
    except ConfigError as error:
        fail(f"The certificate cannot be used: {error}", EXIT_USAGE)
    return Session(*contacted(address, port), connect, target=proposed(address, port), certificate=certificate)
