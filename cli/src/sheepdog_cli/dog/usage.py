"""The usage of a subject and of a command. ``overview`` has the list of all commands."""

from __future__ import annotations

import re
import sys

from sheepdog_cli.dog.commands import Subject
from sheepdog_cli.dog.declarations import Command
from sheepdog_cli.dog.tasks import row, wrapped_row
from sheepdog_cli.getopt import Option
from sheepdog_cli.help_text import fill

TRY = "Try 'dog --help' for more information."

_PLACE = re.compile(r"(?:<[^<>]*>|\S)+")  # "<new name>" is one word
_SHELL_WORD = re.compile(r"""(?:--?[\w-]+ (?!-))?(?:'[^']*'|"[^"]*"|\S)+""")  # with the option in front of it


def subject_commands(subject: Subject) -> str:
    """The list of the commands that begin with one word."""
    return "\n".join([f"Available {subject.name} commands:", *(f"  {subject.name} {name}" for name in subject.sources)])


def usage(command: Command, word: Command, *, asked: bool) -> str:
    """The usage block of a command.

    :param word: the last nested word that was recognized, or the command.
    :param asked: it is for ``--help``, fits 80 columns, and ends with the examples. After a mistake, a script gets
        exactly the original's text.
    """
    options, inner, narrow = command.options(), word.nested, asked or sys.stdout.isatty()
    words = ["Usage: dog", word.title]
    if len(inner) == 1:
        words.append(inner[0].name)
    elif inner:
        words.append("{" + "|".join(one.name for one in inner) + "}")
    words += [_bracket(option) for option in options]
    if narrow:
        lines = [fill(words + _PLACE.findall(command.synopsis), "", " " * len("Usage: "))]
    else:
        lines = [" ".join(filter(None, [*words, command.synopsis]))]
    line_of = wrapped_row if narrow else row
    if inner:
        lines.append("Available subcommands:")
        lines += [line_of(one.name, one.help) for one in inner]
    lines.append("Options:")
    lines += [line_of(_names(option).rstrip() if narrow else _names(option), option.help) for option in options]
    if asked and command.examples:
        lines.append("Examples:" if command.examples[1:] else "Example:")
        lines += [fill(_SHELL_WORD.findall(line), "  ", " " * 6, " \\") for line in command.examples]
    return "\n".join(lines) + "\n"


def _names(option: Option) -> str:
    return f"-{option.letter}, --{option.name}" if option.letter else f"    --{option.name} "


def _bracket(option: Option) -> str:
    if not option.letter:
        return f"[--{option.name}]"
    return f"[-{option.letter} {option.name}]" if option.argument else f"[-{option.letter}]"
