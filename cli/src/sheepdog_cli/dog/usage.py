"""Help texts of dog."""

from __future__ import annotations

from sheepdog import __version__
from sheepdog_cli.dog.commands import Subject, subject_names, usable_subject
from sheepdog_cli.dog.declarations import Command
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
    for name in subject_names():
        subject = usable_subject(name)
        if subject is None:
            lines.append(_row(name, f"cannot be loaded; 'dog {name}' shows the reason"))
        else:
            lines += [_row(command.title, command.help) for command in subject.commands()]
    lines += ["", f"{OPTIONS} Commands that contact a sheep also accept --certificate <file> to use TLS."]
    return "\n".join(lines) + "\n"


def subject_commands(subject: Subject) -> str:
    """The list of the commands that begin with one word."""
    return "\n".join([f"Available {subject.name} commands:", *(f"  {subject.name} {name}" for name in subject.sources)])


def usage(command: Command, word: Command) -> str:
    """The usage block of a command. ``word`` is the last nested word that was recognized, or the command."""
    options, inner = command.options(), word.nested
    words = ["Usage: dog", word.title]
    if len(inner) == 1:
        words.append(inner[0].name)
    elif inner:
        words.append("{" + "|".join(one.name for one in inner) + "}")
    words += [_bracket(option) for option in options]
    if command.synopsis:
        words.append(command.synopsis)
    lines = [" ".join(words)]
    if inner:
        lines.append("Available subcommands:")
        lines += [_row(one.name, one.help) for one in inner]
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
