"""What ``dog --help`` prints.

Importing all commands would take several times as long as the rest. So the summaries of ours come from a file that
tools/manpages.py writes from their declarations. Only the plugins of third parties are imported.
"""

from __future__ import annotations

from collections.abc import Iterator

from sheepdog import __version__
from sheepdog.plugins import OUR_COMMANDS, plugin_names
from sheepdog_cli import help_text
from sheepdog_cli.dog.tasks import OF_THIRD_PARTIES, TASKS, wrapped_row

FOOTER = (
    "For options and examples, try 'dog <command> <subcommand> --help'.",
    "Commands that contact a sheep also accept --certificate <file> to use TLS.",
)


def version() -> str:
    """What ``dog --version`` prints."""
    return f"Sheepdog administrator utility (version {__version__})"


def overview() -> str:
    """The installed commands by task."""
    summaries = help_text.summaries()
    installed = plugin_names("command")
    absent = tuple(f"{name.replace('.', ' ')} " for name in OUR_COMMANDS if name not in installed)
    others = dict(pair for name in installed if name not in OUR_COMMANDS for pair in _summaries_of(name, summaries))
    lines = [version(), "Usage: dog <command> <subcommand> [options]"]
    for heading, titles in TASKS.items():
        shown = {title: summaries[title] for title in titles if not f"{title} ".startswith(absent)}
        shown = {title: text for title, text in shown.items() if others.keys().isdisjoint((title, title.split()[0]))}
        if heading == OF_THIRD_PARTIES:
            shown |= others
        lines += ["", f"{heading}:", *(wrapped_row(title, text) for title, text in shown.items())]
    return "\n".join([*lines, "", *FOOTER]) + "\n"


def _summaries_of(plugin: str, ours: dict[str, str]) -> Iterator[tuple[str, str]]:
    """The title and summary of each command that the plugin adds or replaces."""
    from sheepdog_cli.dog.commands import BUILT_IN, usable_subject
    from sheepdog_cli.dog.reserved import SUBJECTS, is_reserved

    first, _, word = plugin.partition(".")
    if (first not in BUILT_IN or is_reserved(first, word)) if word else first in SUBJECTS:
        return
    subject = usable_subject(first)
    if subject is None:
        yield first, f"cannot be loaded; 'dog {first}' shows the reason"
    elif not word:
        yield from ((one.title, one.help) for one in subject.commands() if ours.get(one.title) != one.help)
    elif word in subject.sources and (command := subject.usable_command(word)) is not None:
        yield command.title, command.help
