"""Help texts of dog."""

from __future__ import annotations

from collections.abc import Sequence

from sheepdog import __version__
from sheepdog_cli.dog.table import COMMANDS, SINGLE, Command, Nested, options_of
from sheepdog_cli.getopt import Option

COLUMN = 24
TRY = "Try 'dog --help' for more information."
OPTIONS = "For the options of a subcommand, try 'dog <command> <subcommand> --help'."


def version() -> str:
    """What ``dog --version`` prints."""
    return f"Sheepdog administrator utility (version {__version__})"


def overview() -> str:
    """What ``dog --help`` prints."""
    lines = [
        version(),
        "Usage: dog <command> <subcommand> [options]",
        "",
        "Available commands:",
    ]
    lines += [_row(command.title, command.help) for command in (*COMMANDS, *SINGLE)]
    lines += ["", f"{OPTIONS} Commands that contact a sheep also accept --certificate <file> to use TLS."]
    return "\n".join(lines) + "\n"


def family_commands(family: str) -> list[str]:
    return [f"Available {family} commands:"] + [f"  {family} {row.name}" for row in COMMANDS if row.family == family]


def usage(command: Command, nested: Sequence[Nested] = ()) -> str:
    """The usage block of a subcommand, ``nested`` being the nested words that were recognized."""
    options = options_of(command)
    inner = nested[-1].nested if nested else command.nested
    words = ["Usage: dog", command.title, *(word.name for word in nested)]
    if len(inner) == 1:
        words.append(inner[0].name)
    elif inner:
        words.append("{" + "|".join(word.name for word in inner) + "}")
    words += [_bracket(option) for option in options]
    if command.synopsis:
        words.append(command.synopsis)
    lines = [" ".join(words)]
    if inner:
        lines.append("Available subcommands:")
        lines += [_row(word.name, word.help) for word in inner]
    lines.append("Options:")
    lines += [_row(_names(option), option.help) for option in options]
    return "\n".join(lines) + "\n"


def _row(left: str, right: str) -> str:
    return f"  {left:<{COLUMN}}{right}"


def _names(option: Option) -> str:
    return f"-{option.letter}, --{option.name}" if option.letter else f"    --{option.name} "


def _bracket(option: Option) -> str:
    if not option.letter:
        return f"[--{option.name}]"
    return f"[-{option.letter} {option.name}]" if option.argument else f"[-{option.letter}]"
