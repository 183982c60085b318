"""Finds the commands of dog, and imports only the module of the one that is asked for.

A *subject* is the first word of a command line. Its module either has a Typer application called ``app``, or is a
package whose ``MODULES`` names the module with the ``app`` of each of its commands.
"""

from __future__ import annotations

from importlib import import_module
from typing import NamedTuple

from typer.models import CommandInfo, TyperInfo

from sheepdog_cli.dog.declarations import Command, declared, members, read

BUILT_IN = (
    "vdi",
    "node",
    "cluster",
    "vm",
    "backup",
    "trace",
    "nfs",
    "http",
    "upgrade",
    "benchmark",
    "plugin",
    "mount",
    "umount",
)


class Subject(NamedTuple):
    """The commands that begin with one word.

    :param sources: by the name of each command, its declaration or the module that has it. A subject that is a command
        by itself, such as ``mount``, has one source with an empty name.
    """

    name: str
    sources: dict[str, CommandInfo | TyperInfo | str]

    def command(self, name: str) -> Command:
        """:raises KeyError: the subject has no such command."""
        source = self.sources[name]
        info = declared(import_module(source).app, name) if isinstance(source, str) else source
        return read(info, f"{self.name} {name}".rstrip())

    def commands(self) -> list[Command]:
        return [self.command(name) for name in self.sources]


def subject_names() -> list[str]:
    """The first words of all commands."""
    return list(BUILT_IN)


def subject(name: str) -> Subject | None:
    """The subject of that name, if there is one."""
    if name not in BUILT_IN:
        return None
    module = import_module(f"{__package__}.{name}")
    if hasattr(module, "MODULES"):
        return Subject(name, {command: f"{module.__name__}.{file}" for command, file in module.MODULES.items()})
    return _of(name, declared(module.app, name))


def _of(name: str, info: CommandInfo | TyperInfo) -> Subject:
    if isinstance(info, CommandInfo):
        return Subject(name, {"": info})
    assert info.typer_instance is not None
    return Subject(name, dict(members(info.typer_instance)))


def subjects() -> list[Subject]:
    """All subjects, in the order of the overview."""
    return [found for found in map(subject, subject_names()) if found is not None]


def all_commands() -> list[Command]:
    """Every command. This imports all of their modules."""
    return [command for found in subjects() for command in found.commands()]
