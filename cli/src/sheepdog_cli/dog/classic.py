"""Runs one command line of dog, with the spellings and the messages of the original.

Commands are Typer functions, but scripts rely on rules that Typer's parser does not have: GNU getopt's abbreviations
and error messages, options in any position, and the classic usage texts and exit codes. So this module parses the words
for the parameters that the function declares, and calls it.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from sheepdog.errors import PluginError, SheepdogError
from sheepdog_cli.dog.commands import subject, subject_names
from sheepdog_cli.dog.contact import open_session, proposed
from sheepdog_cli.dog.declarations import Command
from sheepdog_cli.dog.session import EXIT_FAILURE, EXIT_SUCCESS, EXIT_USAGE, Quit, Usage, complain, fail, misuse
from sheepdog_cli.dog.usage import TRY, subject_commands, usage
from sheepdog_cli.dog.words import join_units, names_first, refuse_rest
from sheepdog_cli.getopt import POSITIONAL, GetoptError, getopt
from sheepdog_cli.reach import Connect

HELP = ("--help", "-h")


def run(argv: Sequence[str], connect: Connect | None = None) -> int:
    """Runs one command line and returns its exit code.

    :param argv: the program's name and the words.
    :param connect: makes the sockets; tests pass a scripted one.
    """
    if os.environ.get("SHEEPDOG_DOG_LOG") is not None:
        from sheepdog_cli.dog.oplog import log_invocation

        log_invocation(argv)
    try:
        command, words = _choose(names_first(argv[1:]))
        return _Line(command).run(_as_typed(argv[0]), words, connect)
    except Quit as quit_:
        return quit_.code


def _choose(words: Sequence[str]) -> tuple[Command, Sequence[str]]:
    """The command that the first words name, and the words that are left.

    :raises Quit: they name no command; a help text or an error was printed.
    """
    if not words or words[0] in ("help", *HELP) or (words[0].startswith("-") and words[-1] in HELP):
        from sheepdog_cli.dog.overview import overview

        sys.stdout.write(overview())
        raise Quit(EXIT_SUCCESS)
    if words[0] in ("--version", "-V"):
        from sheepdog_cli.dog.overview import version

        sys.stdout.write(version() + "\n")
        raise Quit(EXIT_SUCCESS)
    name = words[1] if len(words) > 1 else "help"
    try:
        found = subject(words[0], name)
    except PluginError as error:
        fail(f"'dog {words[0]}' is not available: {error}")
    if found is None:
        from sheepdog_cli.dog.guessing import for_first_word  # difflib is slow to import

        complain(f"Invalid command '{words[0]}'")
        _suggest(for_first_word(words, subject_names()))
        fail(TRY, EXIT_USAGE)
    if name and name in found.sources:
        try:
            return found.command(name), words[2:]
        except PluginError as error:
            fail(f"'dog {found.name} {name}' is not available: {error}")
    if "" in found.sources:
        return found.command(""), words[1:]
    if name in HELP:
        sys.stdout.write(subject_commands(found) + "\n")
        raise Quit(EXIT_SUCCESS)
    if name != "help":
        from sheepdog_cli.dog.guessing import for_second_word

        complain(f"Invalid command '{found.name} {name}'")
        if _suggest(for_second_word(found.name, name, found.sources)):
            raise Quit(EXIT_USAGE)
    for line in subject_commands(found).splitlines():
        complain(line)
    raise Quit(EXIT_USAGE)


def _suggest(titles: Sequence[str]) -> bool:
    """Names these commands, and returns whether there are any."""
    if titles:
        complain("Did you mean " + " or ".join(f"'dog {title}'" for title in titles) + "?")
    return bool(titles)


def _as_typed(program: str) -> str:
    """The program's name as it was typed. An interpreter gets the full path even if the shell searched ``PATH``."""
    directory, name = os.path.split(program)
    return name if directory in os.environ.get("PATH", "").split(os.pathsep) else program


class _Line:
    """Parses the words after the name of a command, and calls the command."""

    def __init__(self, command: Command) -> None:
        self._command = command
        self._word = command  # the innermost nested word so far
        self._given: dict[str, Any] = {}  # by the long name of the option. Any: each has its own type
        self._arguments: list[str] = []
        self._words: Sequence[str] = ()

    def run(self, program: str, words: Sequence[str], connect: Connect | None) -> int:
        """The command's exit code. If the command is misused, its usage is shown."""
        self._words = words
        try:
            self._take_options(program, words)
            self._take_nested_words()
            return self._call(self._values(), connect)
        except Usage as misused:
            sys.stdout.write(usage(self._command, self._word, asked=misused.code == EXIT_SUCCESS))
            return misused.code
        except SheepdogError as error:
            fail(f"'dog {self._word.title}' failed: {error}", error.exit_code)

    def _take_options(self, program: str, words: Sequence[str]) -> None:
        """Converts each value in order, so that the first mistake on the line is reported."""
        accepted = self._command.accepted()
        try:
            for option, text in getopt(program, words, list(accepted)):
                if option is POSITIONAL:
                    self._arguments.append(text)
                elif option.name == "help":
                    raise Usage(EXIT_SUCCESS)
                elif option.repeats:
                    self._given.setdefault(option.name, []).append(accepted[option].convert(text))
                else:
                    self._given[option.name] = accepted[option].convert(text)
        except GetoptError as error:
            complain(str(error))
            fail(TRY, EXIT_USAGE)

    def _take_nested_words(self) -> None:
        while self._word.nested and self._arguments:
            name = self._arguments.pop(0)
            chosen = next((word for word in self._word.nested if word.name == name), None)
            if chosen is None:
                raise Usage(EXIT_FAILURE)
            self._word = chosen
            needs_more = chosen.function is None or any(argument.default is ... for argument in chosen.arguments)
            if needs_more and not any(self._arguments[:1]):  # after a nested word, an empty argument is missing
                raise Usage

    def _values(self) -> dict[str, object]:
        """The keyword arguments of the function."""
        word, given = self._word, self._given
        arguments = join_units(self._arguments) if self._command.style.sizes else self._arguments
        refuse_rest(self._command, word, given, arguments, proposed(given.get("address"), given.get("port")))
        values: dict[str, object] = {}
        for at, parameter in enumerate(word.arguments):
            if at >= len(arguments) and parameter.default is ...:
                raise Usage
            if at < len(arguments):
                rest = arguments[at:]
                values[parameter.name] = (
                    [*map(parameter.convert, rest)] if parameter.many else parameter.convert(rest[0])
                )
        for parameter in word.parameters:
            if parameter.option is not None and parameter.option.name in given:
                values[parameter.name] = given[parameter.option.name]
            elif parameter.option is not None and parameter.default is ...:
                misuse(f"Please specify --{parameter.option.name}")
        return {parameter.name: parameter.default for parameter in word.parameters} | values

    def _call(self, values: dict[str, object], connect: Connect | None) -> int:
        function, given = self._word.function, self._given
        if function is None:
            raise Usage
        started = time.monotonic()
        if self._word.connected:
            session = open_session(given.get("address"), given.get("port"), given.get("certificate"), connect)
            with closing(session):
                if any("@" in word for word in self._words):
                    from sheepdog_cli.dog.snapshot_names import resolve

                    resolve(session, self._word, values)
                code = function(session, **values)
        else:
            code = function(**values)
        if "time" in given:
            sys.stdout.write(f"\nElapsed time: {time.monotonic() - started:.3f} seconds\n")
        return code or EXIT_SUCCESS
