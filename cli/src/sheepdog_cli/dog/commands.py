"""Finds the commands of dog, and imports only the module of the one that is asked for.

A *subject* is the first word of a command line. Its module either has a Typer application called ``app``, or is a
package whose ``MODULES`` names the module with the ``app`` of each of its commands. A subject that is not built in is a
command plugin. A plugin called ``SUBJECT.NAME`` adds one command to a built-in subject. Where a plugin and a built-in
command have the same name, the plugin wins unless the name is ``reserved``.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import NamedTuple

from typer import Typer
from typer.models import CommandInfo, TyperInfo

from sheepdog.errors import PluginError, PluginIncompatible, PluginMissing
from sheepdog_cli.dog.declarations import Command, declared, members, read
from sheepdog_cli.dog.reserved import SUBJECTS, is_reserved
from sheepdog_cli.dog.session import complain

BUILT_IN = (
    "status", "top", "vdi", "node", "cluster", "vm", "token", "trace", "nfs", "store", "upgrade", "benchmark", "plugin",
)  # fmt: skip
RESERVED = (*BUILT_IN, "help")


class Added(NamedTuple):
    """The source of a command that a plugin adds to a built-in subject."""

    plugin: str


class Subject(NamedTuple):
    """The commands that begin with one word.

    :param sources: by the name of each command, its declaration or the module that has it. A subject that is a command
        by itself, such as ``mount``, has one source with an empty name.
    """

    name: str
    sources: dict[str, CommandInfo | TyperInfo | str | Added]

    def command(self, name: str) -> Command:
        """The command of that name.

        :raises KeyError: the subject has no such command.
        :raises PluginError: its plugin cannot be loaded, or is one of ours that is not installed.
        """
        source = self.sources[name]
        if isinstance(source, Added):
            return _load(source.plugin, lambda app: Subject(self.name, {name: declared(app, name)})).command(name)
        info = declared(import_module(source).app, name) if isinstance(source, str) else source
        return read(info, f"{self.name} {name}".rstrip())

    def commands(self) -> list[Command]:
        """All commands that can be loaded."""
        return [found for found in map(self.usable_command, self.sources) if found is not None]

    def usable_command(self, name: str) -> Command | None:
        """As ``command``, but a plugin that cannot be loaded counts as absent."""
        with suppress(PluginError):
            return self.command(name)
        return None


def subject_names() -> list[str]:
    """The first words of all commands: the built-in ones, then those of plugins. No command is imported."""
    from sheepdog.plugins import plugin_names

    return [*BUILT_IN, *(name for name in plugin_names("command") if name not in RESERVED and "." not in name)]


def subject(name: str, wanted: str = "") -> Subject | None:
    """The subject of that name; ``None`` if no such command is known.

    :param wanted: the only command that the caller will ask for. If it is reserved, the search for plugins is saved.
    :raises PluginError: it is a plugin that cannot be loaded, or one of ours that is not installed.
    """
    if name not in BUILT_IN:
        from sheepdog.plugins import OUR_COMMANDS

        known = "." not in name and (name in OUR_COMMANDS or name in subject_names())
        return _load(name, lambda app: _of(name, declared(app, name))) if known else None
    module = import_module(f"{__package__}.{name}")
    if hasattr(module, "MODULES"):
        found = Subject(name, {word: file and f"{module.__name__}.{file}" for word, file in module.MODULES.items()})
    else:
        found = _of(name, declared(module.app, name))
    if "" not in found.sources and not (found.sources.get(wanted) and is_reserved(name, wanted)):
        found = _with_added(found, wanted)
    return found if name in SUBJECTS else _with_namesake(found, wanted)


def _with_added(built_in: Subject, wanted: str) -> Subject:
    """Adds the commands of plugins. An uninstalled one of ours is kept only if it is wanted, for the error message."""
    from sheepdog.plugins import plugin_names

    prefix = f"{built_in.name}."
    added = [name.removeprefix(prefix) for name in plugin_names("command") if name.startswith(prefix)]
    sources = built_in.sources | {word: "" for word in added if word and not is_reserved(built_in.name, word)}
    kept = [word for word, source in sources.items() if source or word in (*added, wanted)]
    return Subject(built_in.name, {word: sources[word] or Added(prefix + word) for word in kept})


def _with_namesake(built_in: Subject, wanted: str) -> Subject:
    """Lets the commands of a plugin with the subject's name win. The other built-in ones stay.

    :raises PluginError: the plugin cannot be loaded, and ``wanted`` can only be one of its commands.
    """
    from sheepdog.plugins import plugin_names

    name = built_in.name
    if name not in plugin_names("command"):
        return built_in
    try:
        plugin = _load(name, lambda app: _of(name, declared(app, name)))
    except PluginError as error:
        if wanted not in (*built_in.sources, "", "help") and not wanted.startswith("-"):
            raise
        if wanted:
            complain(f"The plugin '{name}' is not available, so this is the built-in command: {error}")
        return built_in
    return plugin if "" in plugin.sources else Subject(name, built_in.sources | plugin.sources)


def _load(plugin: str, commands_of: Callable[[Typer], Subject]) -> Subject:
    """Imports a plugin, and checks the declarations of its commands."""
    from sheepdog import plugins

    if plugin not in plugins.plugin_names("command"):
        package = plugins.package_for("command", plugin)
        raise PluginMissing(f"its package is not installed here; try: pip install {package}")
    module = plugins.load_command(plugin)
    try:
        found = commands_of(module.app)
        for name in found.sources:
            found.command(name).accepted()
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
