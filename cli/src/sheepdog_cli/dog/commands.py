"""Finds the commands of dog, and imports only the module of the one that is asked for.

A *subject* is the first word of a command line. Its module either has a Typer application called ``app``, or is a
package whose ``MODULES`` names the module with the ``app`` of each of its commands. A subject that is not built in is a
command plugin.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import NamedTuple

from typer.models import CommandInfo, TyperInfo

from sheepdog.errors import PluginError, PluginIncompatible, PluginMissing
from sheepdog_cli.dog.declarations import Command, declared, members, read

BUILT_IN = ("vdi", "node", "cluster", "vm", "token", "trace", "nfs", "store", "upgrade", "benchmark", "plugin")
RESERVED = (*BUILT_IN, "help")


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
    """The first words of all commands: the built-in ones, then those of plugins. No command is imported."""
    from sheepdog.plugins import plugin_names

    return [*BUILT_IN, *(name for name in plugin_names("command") if name not in RESERVED)]


def subject(name: str) -> Subject | None:
    """The subject of that name; ``None`` if no such command is known.

    :raises PluginError: it is a plugin that cannot be loaded, or one of ours that is not installed.
    """
    if name not in BUILT_IN:
        return _plugin(name)
    module = import_module(f"{__package__}.{name}")
    if hasattr(module, "MODULES"):
        return Subject(name, {command: f"{module.__name__}.{file}" for command, file in module.MODULES.items()})
    return _of(name, declared(module.app, name))


def _plugin(name: str) -> Subject | None:
    from sheepdog import plugins

    if name not in subject_names():
        if name not in plugins.OUR_COMMANDS:
            return None
        package = plugins.package_for("command", name)
        raise PluginMissing(f"its package is not installed here; try: pip install {package}")
    module = plugins.load_command(name)
    try:
        found = _of(name, declared(module.app, name))
        for command in found.commands():
            command.accepted()
    except Exception as error:  # also whatever evaluating the plugin's annotations raises
        raise PluginIncompatible(f"{module.__name__} does not declare its commands correctly: {error}") from error
    return found


def _of(name: str, info: CommandInfo | TyperInfo) -> Subject:
    if isinstance(info, CommandInfo):
        return Subject(name, {"": info})
    assert info.typer_instance is not None
    return Subject(name, dict(members(info.typer_instance)))


def usable_subject(name: str) -> Subject | None:
    """As ``subject``, but a plugin that cannot be loaded counts as absent."""
    with suppress(PluginError):
        return subject(name)
    return None


def subjects() -> list[Subject]:
    """All subjects that can be loaded, in the order of the overview."""
    return [found for found in map(usable_subject, subject_names()) if found is not None]


def all_commands() -> list[Command]:
    """Every command. This imports all of their modules."""
    return [command for found in subjects() for command in found.commands()]
