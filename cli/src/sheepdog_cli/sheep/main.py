"""The ``sheep`` command: parses options, becomes a daemon, locks the base directory, opens the log, runs the daemon.

Until the base directory is locked everything is quick and light, because a parent process waits for it; the daemon's
own modules are imported after that.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Sequence

from sheepdog.daemon.config import SheepConfig
from sheepdog_cli.getopt import POSITIONAL, GetoptError, getopt
from sheepdog_cli.sheep import config_file
from sheepdog_cli.sheep.arguments import Arguments, Asked, Refused
from sheepdog_cli.sheep.options import ALL_OPTIONS, ARGUMENT_HELP, SETUP, TRY


class BadUsage(Exception):
    """The command line is wrong; everything was printed already."""


class Done(Exception):
    """The command line asked for something that was printed; exit 0."""


def parse(argv: Sequence[str]) -> tuple[SheepConfig, bool]:
    """The configuration and whether to stay in the foreground.

    The paths in it are as given; ``prepare_paths`` makes them absolute.

    :raises BadUsage: said on stderr.
    :raises Done: help or version, said on stdout.
    """
    program = os.path.basename(argv[0])
    arguments = Arguments()
    try:
        file = _config_file(program, argv[1:])
        if file is not None:
            config_file.apply(file, arguments)
        for option, text in getopt(program, argv[1:], ALL_OPTIONS):
            if option is POSITIONAL:
                arguments.paths.append(text)
            else:
                arguments.take(option, text)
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
    return arguments.config(), arguments.foreground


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
        return None  # said when its turn comes
    return file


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
