"""The command reference of the site, as Markdown, from the tables that ``--help`` and the man pages are made of."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from sheepdog_cli.dog.table import CERTIFICATE, COMMANDS, COMMON, JSON, SINGLE, Command, Nested, families, options_of
from sheepdog_cli.getopt import Option
from sheepdog_cli.sheep.options import ALL_OPTIONS, ARGUMENT_HELP
from sheepdog_cli.sheep.setup.command import OPTIONS as SETUP_OPTIONS

SHARED = (*COMMON.values(), JSON, CERTIFICATE)
"""The options of dog that the page explains once."""


def text(words: str) -> str:
    """A help text on one line, with what Markdown would interpret escaped."""
    escaped = re.sub(r"([\\*_|\[\]`])", r"\\\1", " ".join(words.split()))
    return escaped.replace("<", "&lt;")


def term(words: str) -> str:
    """Literal text for a table cell. Backticks cannot hold a "|" there."""
    return f"<code>{text(words)}</code>"


def table(heading: str, rows: Iterable[tuple[str, str]]) -> list[str]:
    """A table of terms and their meanings as one block, or no block if there are no rows."""
    lines = [f"| {term(name)} | {text(meaning)} |" for name, meaning in rows]
    return ["\n".join([f"| {heading} | Meaning |", "|---|---|", *lines])] if lines else []


def option_table(options: Iterable[Option]) -> list[str]:
    rows = []
    for option in options:
        letter = f"-{option.letter}, " if option.letter else ""
        meaning = "print the help" if option.name == "help" else option.help
        argument = f"<{option.argument}>" if option.argument.islower() else option.argument  # as in the synopses
        rows.append((f"{letter}--{option.name} {argument}", meaning))
    return table("Option", rows)


def code(lines: str) -> str:
    return f"```\n{lines.expandtabs(4).rstrip()}\n```"


def subcommands(nested: Iterable[Nested], before: str) -> Iterator[tuple[str, str]]:
    for word in nested:
        yield f"{before} {word.name}", word.help
        yield from subcommands(word.nested, f"{before} {word.name}")


def command_section(command: Command, level: str) -> list[str]:
    title = f"dog {command.title}"
    options = options_of(command)
    words = "{" + "|".join(word.name for word in command.nested) + "}" if command.nested else ""
    shared = ", ".join(f"`--{option.name}`" for option in options if option in SHARED)
    summary = text(command.help).rstrip(".")
    return [
        f"{level} {title}",
        f"{summary[:1].upper()}{summary[1:]}.",
        code(" ".join(filter(None, (title, words, "[OPTION]...", command.synopsis)))),
        *table("Subcommand", subcommands(command.nested, command.name)),
        *option_table(option for option in options if option not in SHARED),
        *([f"Common options: {shared}."] if shared else []),
    ]


def dog_reference() -> str:
    """All commands of dog, by family."""
    blocks = ["## Common options", *option_table(SHARED)]
    for family in families():
        blocks.append(f"## dog {family}")
        for command in COMMANDS:
            if command.family == family:
                blocks += command_section(command, "###")
    for command in SINGLE:
        blocks += command_section(command, "##")
    return "\n\n".join(blocks) + "\n"


def sheep_reference() -> str:
    """The two setup commands, and all options of the daemon."""
    blocks = []
    for verb, argument in (("init", ""), ("join", "TOKEN")):
        blocks += [f"## sheep {verb}", code(f"sheep {verb} [OPTION]... {argument}"), *option_table(SETUP_OPTIONS[verb])]
    blocks += ["## sheep", code("sheep [OPTION]... [PATH]"), *option_table(ALL_OPTIONS)]
    for name, explanation in ARGUMENT_HELP.items():
        blocks += [f"### --{name}", code(explanation)]
    return "\n\n".join(blocks) + "\n"
