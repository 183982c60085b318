"""One command line of dog: finds the subcommand, parses its options, runs it.

Nothing is imported that the subcommand does not need: a listing is over before a command-line framework would have been
loaded.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import TYPE_CHECKING

from sheepdog.client.connection import DEFAULT_HOST, DEFAULT_PORT, open_socket
from sheepdog.errors import ConfigError
from sheepdog_cli.dog import values
from sheepdog_cli.dog.session import (
    EXIT_FAILURE,
    EXIT_SUCCESS,
    EXIT_USAGE,
    Options,
    Quit,
    Session,
    Usage,
    complain,
    fail,
)
from sheepdog_cli.dog.table import Command, Nested, families, find, single, taken_by
from sheepdog_cli.dog.usage import TRY, family_commands, overview, usage, version
from sheepdog_cli.dog.words import join_units, names_first, refuse_rest
from sheepdog_cli.getopt import POSITIONAL, GetoptError, getopt
from sheepdog_cli.places import local_sheep
from sheepdog_cli.reach import opener

if TYPE_CHECKING:
    import socket


HELP = ("--help", "-h")


def run(argv: Sequence[str], connect: Callable[[str], socket.socket] = open_socket) -> int:
    """Runs one command line and returns its exit code.

    :param argv: the program's name and the words.
    :param connect: makes the sockets; tests pass a scripted one.
    """
    if os.environ.get("SHEEPDOG_DOG_LOG") is not None:
        from sheepdog_cli.dog.oplog import log_invocation

        log_invocation(argv)
    words = names_first(argv[1:])
    if not words or words[0] in ("help", *HELP) or (words[0].startswith("-") and words[-1] in HELP):
        sys.stdout.write(overview())
        return EXIT_SUCCESS
    if words[0] in ("--version", "-V"):
        sys.stdout.write(version() + "\n")
        return EXIT_SUCCESS
    family = words[0]
    alone = single(family)
    if alone is not None:
        return _run_usable(_as_typed(argv[0]), alone, words[1:], connect)
    if family not in families():
        complain(f"Invalid command '{family}'")
        complain(TRY)
        return EXIT_USAGE
    name = words[1] if len(words) > 1 else "help"
    command = find(family, name)
    if name in HELP:
        sys.stdout.write("\n".join(family_commands(family)) + "\n")
        return EXIT_SUCCESS
    if command is None:
        if name != "help":
            complain(f"Invalid command '{family} {name}'")
        for line in family_commands(family):
            complain(line)
        return EXIT_USAGE
    return _run_usable(_as_typed(argv[0]), command, words[2:], connect)


def _run_usable(program: str, command: Command, words: Sequence[str], connect: Callable[[str], socket.socket]) -> int:
    """The command's exit code; its usage is shown where it was misused."""
    nested: list[Nested] = []
    try:
        return _run_command(program, command, nested, words, connect)
    except Usage as misused:
        sys.stdout.write(usage(command, nested))
        return misused.code
    except Quit as quit_:
        return quit_.code


def _run_command(
    program: str,
    command: Command,
    nested: list[Nested],
    words: Sequence[str],
    connect: Callable[[str], socket.socket],
) -> int:
    options = Options()
    arguments: list[str] = []
    try:
        for option, text in getopt(program, words, taken_by(command)):
            if option is POSITIONAL:
                arguments.append(text)
            elif option.name == "help":
                raise Usage(EXIT_SUCCESS)
            else:
                values.apply(options, command.family, option.letter, option.name, text)
    except GetoptError as error:
        complain(str(error))
        complain(TRY)
        return EXIT_USAGE
    if command.needs_argument and not arguments:
        raise Usage
    nodes = command.nodes
    inner = command.nested
    while inner and arguments:
        chosen = next((word for word in inner if word.name == arguments[0]), None)
        if chosen is None:
            raise Usage(EXIT_FAILURE)
        nested.append(chosen)
        del arguments[0]
        if chosen.needs_argument and not (arguments and arguments[0]):
            raise Usage
        nodes = nodes or chosen.nodes
        inner = chosen.nested
    if command.sizes:
        arguments = join_units(arguments)
    refuse_rest(command, nested, options, arguments)
    if connect is open_socket:
        try:
            connect = opener(options.get("certificate"))
        except ConfigError as error:
            fail(f"The certificate cannot be used: {error}", EXIT_USAGE)
    session = Session(
        command,
        nested,
        options,
        arguments,
        *contacted(options),
        connect,
    )
    try:
        return _timed(session, nodes)
    finally:
        session.close()


def _as_typed(program: str) -> str:
    """The program's name as it was typed: an interpreter is told the path even when the shell looked the name up."""
    directory, name = os.path.split(program)
    return name if directory in os.environ.get("PATH", "").split(os.pathsep) else program


def _timed(session: Session, nodes: bool) -> int:
    started = 0.0
    if session.options.time:
        import time

        started = time.monotonic()
    if nodes:
        session.load_nodes()
    module = import_module(f"sheepdog_cli.dog.{session.command.module}")
    entry: Callable[[Session], int | None] = module.run
    code = entry(session)
    if session.options.time:
        sys.stdout.write(f"\nElapsed time: {time.monotonic() - started:.3f} seconds\n")
    return code or EXIT_SUCCESS


def contacted(options: Options) -> tuple[str, int]:
    """Host and port of the sheep: by the options, else by the environment, else this host's own, else the usual ones.

    :raises Quit: they cannot be had; said on stderr.
    """
    host, given = options.get("address"), options.get("address port")
    port = options.get("port")
    if given and port and given != port:
        fail(f"Two ports are given, {given} with -a and {port} with -p", EXIT_USAGE)
    port = port or given
    text = os.environ.get("SHEEPDOG_DOG_ADDR")
    if host is None and text is not None:
        name, given = values.split_address(text)
        host = values.resolve(name)
        port = port or given
    text = os.environ.get("SHEEPDOG_DOG_PORT")
    if port is None and text is not None:
        port = values.parse_port(text)
    if host is None:
        host, port = _local(port)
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
