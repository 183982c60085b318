"""The ``sheep`` command: parses options, becomes a daemon, locks the base directory, opens the log, runs the daemon.

Until the base directory is locked everything is quick and light, because a parent process waits for it; the daemon's
own modules are imported after that.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Sequence
from dataclasses import replace

from sheepdog.daemon.config import SheepConfig
from sheepdog_cli.closed_pipe import quiet_on_closed_pipe
from sheepdog_cli.getopt import POSITIONAL, GetoptError, getopt
from sheepdog_cli.sheep import config_file
from sheepdog_cli.sheep.arguments import Arguments, Asked, Refused
from sheepdog_cli.sheep.mistyped import refuse_command
from sheepdog_cli.sheep.options import ALL_OPTIONS, ARGUMENT_HELP, SETUP, TRY
from sheepdog_cli.typed_paths import in_options


class BadUsage(Exception):
    """The command line is wrong; everything was printed already."""


class Done(Exception):
    """The command line asked for something that was printed; exit 0."""


def parse(argv: Sequence[str]) -> tuple[SheepConfig, bool]:
    """The configuration and whether to stay in the foreground.

    The paths in it are as given; ``prepare_paths`` makes them absolute.

    :raises BadUsage: the error was printed.
    :raises Done: the help or the version was printed.
    """
    program = os.path.basename(argv[0])
    arguments, typed = Arguments(), set()
    try:
        file = _config_file(program, argv[1:])
        if file is not None:
            config_file.apply(file, arguments)
        for option, text in getopt(program, argv[1:], ALL_OPTIONS):
            if option is POSITIONAL:
                arguments.paths.append(text)
            else:
                arguments.take(option, text)
                typed.add(text.partition(":")[0].lower() if option.name == "frontend" else option.name)
        for word in arguments.paths[:1]:
            refuse_command(word)
        arguments.check_directory()
    except GetoptError as error:
        sys.stderr.write(f"{error}\n")
        hint = "" if error.option is None else ARGUMENT_HELP.get(error.option.name, "")
        if hint:
            sys.stdout.write(hint)
        else:
            sys.stderr.write(TRY + "\n")
        raise BadUsage from None
    except Refused as error:
        sys.stderr.write(f"{error}\n")
        sys.stdout.write(error.hint)
        raise BadUsage from None
    except Asked as answer:
        sys.stdout.write(str(answer))
        raise Done from None
    return _with_typed_paths(arguments.config(), typed), arguments.foreground


def _with_typed_paths(config: SheepConfig, typed: set[str]) -> SheepConfig:
    """Plugins read their options when the node has changed to its base directory.

    :param typed: the options and front ends that the command line has.
    """

    def anchored(name: str, text: str) -> str:
        return in_options(text, config.base) if name in typed else text

    return replace(
        config,
        cluster=anchored("cluster", config.cluster),
        transport=anchored("transport", config.transport),
        front_ends=tuple(replace(one, options=anchored(one.name, one.options)) for one in config.front_ends),
    )


def _config_file(program: str, words: Sequence[str]) -> str | None:
    """The argument of the last ``--config``; ``None`` if the command line is wrong, or asks only for a text."""
    file = None
    try:
        for option, text in getopt(program, words, ALL_OPTIONS):
            if option.name in ("help", "version"):
                return None
            if option.name == "config":
                file = text
    except GetoptError:
        return None  # ``parse`` reports it when it reaches that word
    return file


@quiet_on_closed_pipe()
def main() -> None:
    """The console script."""
    if sys.argv[1:2] and sys.argv[1] in SETUP:
        from sheepdog_cli.sheep.setup import command

        sys.exit(command.main(sys.argv[1:]))
    try:
        config, foreground = parse(sys.argv)
    except Done:
        sys.exit(0)
    except BadUsage:
        sys.stdout.flush()
        sys.exit(1)
    if config.others:
        from sheepdog_cli.sheep.processes import start
    else:
        gc.disable()  # imports make almost no garbage; keep_started() turns the collector on before the sheep serves
        from sheepdog_cli.sheep.start import start
    sys.exit(start(config, foreground=foreground))
