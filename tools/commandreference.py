"""The command reference as Markdown, from the declarations that ``--help`` and the man pages are made of."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from sheepdog_cli.dog.commands import subjects
from sheepdog_cli.dog.declarations import COMMON, Command
from sheepdog_cli.getopt import Option
from sheepdog_cli.sheep.options import ALL_OPTIONS, ARGUMENT_HELP
from sheepdog_cli.sheep.setup.command import OPTIONS as SETUP_OPTIONS
from sheepdog_cli.sheep.setup.command import USAGES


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


def subcommands(command: Command) -> Iterator[tuple[str, str]]:
    before = command.title.removesuffix(command.name)
    for word in list(command.walk())[1:]:
        yield f"{word.title.removeprefix(before)} {word.synopsis}".rstrip(), word.help


def command_section(command: Command, level: str) -> list[str]:
    title = f"dog {command.title}"
    options = command.options()
    words = "{" + "|".join(word.name for word in command.nested) + "}" if command.nested else ""
    shared = ", ".join(f"`--{option.name}`" for option in options if option in COMMON)
    summary = text(command.help).rstrip(".")
    return [
        f"{level} {title}",
        f"{summary[:1].upper()}{summary[1:]}.",
        code(" ".join(filter(None, (title, words, "[OPTION]...", command.synopsis)))),
        *table("Subcommand", subcommands(command)),
        *option_table(option for option in options if option not in COMMON),
        *([f"Common options: {shared}."] if shared else []),
        *(["Example:", code("\n".join(command.examples))] if command.examples else []),
    ]


def dog_reference() -> str:
    """All commands of dog, by subject."""
    blocks = ["## Common options", *option_table(COMMON)]
    for subject in subjects():
        alone = "" in subject.sources
        blocks += [] if alone else [f"## dog {subject.name}"]
        for command in subject.commands():
            blocks += command_section(command, "##" if alone else "###")
    return "\n\n".join(blocks) + "\n"


def sheep_reference() -> str:
    """The setup commands, and all options of the daemon."""
    blocks = []
    for verb, options in SETUP_OPTIONS.items():
        usage, _, what = USAGES[verb].partition("\n")
        blocks += [f"## sheep {verb}", text(what), code(usage.removeprefix("Usage: ")), *option_table(options)]
    blocks += ["## sheep", code("sheep [OPTION]... [PATH]"), *option_table(ALL_OPTIONS)]
    for name, explanation in ARGUMENT_HELP.items():
        blocks += [f"### --{name}", code(explanation)]
    return "\n\n".join(blocks) + "\n"
