"""Shell completion. Typer serves it from its own command tree, which is built here from the commands' declarations."""

from __future__ import annotations

import inspect
import io
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import redirect_stderr
from typing import Any

from typer import Typer
from typer.core import TyperGroup
from typer.main import get_command

from sheepdog_cli.dog.commands import subject_names, usable_subject
from sheepdog_cli.dog.declarations import COMMON, Command, Parameter
from sheepdog_cli.dog.session import EXIT_SUCCESS, EXIT_SYSTEM, EXIT_USAGE

SHELLS = ("bash", "fish", "zsh")

# Without this variable, Typer's two options serve the calling shell and take no shell name.
_NAMED = "_TYPER_COMPLETE_TEST_DISABLE_SHELL_DETECTION"


def complete() -> int:
    """Prints the completions that the shell asks for in the environment."""
    with redirect_stderr(io.StringIO()):  # parsers complain about half-typed values
        application()(args=[], prog_name="dog")
    return EXIT_SUCCESS


def set_up(words: Sequence[str]) -> int:
    """Runs ``--install-completion [SHELL]`` or ``--show-completion [SHELL]``, and returns the exit code.

    :param words: the option, and the shell as the next word or behind ``=``. The default is the calling shell.
    """
    option, _, shell = "=".join(words).partition("=")
    if shell and shell not in SHELLS:
        return _refused(f"completion is not available for '{shell}'; supported shells: {', '.join(SHELLS)}", EXIT_USAGE)
    if shell:
        os.environ[_NAMED] = "1"
    try:
        application()(args=[option, shell] if shell else [option], prog_name="dog")
    except OSError as error:
        return _refused(f"the completion cannot be installed: {error}", EXIT_SYSTEM)
    return EXIT_SUCCESS


def _refused(message: str, code: int) -> int:
    sys.stderr.write(f"dog: {message}\n")
    return code


def application() -> Typer:
    """All commands as one Typer application. It completes command lines, but does not run them."""
    common = _taking(one for option, one in COMMON.items() if option.name != "help")
    return Typer(name="dog", callback=common, cls=_lazy_group(subject_names(), _add_subject))


def _add_subject(app: Typer, name: str) -> None:
    subject = usable_subject(name)
    if subject is None:
        return
    if "" in subject.sources:
        _add(app, subject.command(""))
        return

    def add(parent: Typer, word: str) -> None:
        if (command := subject.usable_command(word)) is not None:
            _add(parent, command)

    group = _lazy_group(list(subject.sources), add)
    app.add_typer(Typer(name=name, help=f"{name} commands", cls=group))


def _lazy_group(names: list[str], add: Callable[[Typer, str], None]) -> type[TyperGroup]:
    """A group that calls ``add`` for a member, and so imports it, only when the command line reaches that member."""

    class Group(TyperGroup):
        # Any: Typer's contexts and commands are of its private copy of click.

        def list_commands(self, ctx: Any) -> list[str]:
            return names

        def get_command(self, ctx: Any, cmd_name: str) -> Any:
            parent = Typer(add_completion=False, callback=_taking(()))
            if cmd_name in names:
                add(parent, cmd_name)
            return get_command(parent).commands.get(cmd_name)  # type: ignore[attr-defined]  # the callback makes a group

    return Group


def _add(app: Typer, command: Command, inherited: Sequence[Parameter] | None = None) -> None:
    """:param inherited: for a nested word, the options of its command."""
    options = list(command.accepted().values()) if inherited is None else inherited
    if not command.nested:
        app.command(command.name, help=command.help, add_help_option=False)(_taking([*command.arguments, *options]))
        return
    group = Typer(name=command.name, help=command.help, callback=_taking(options), add_help_option=False)
    for word in command.nested:
        _add(group, word, options)
    app.add_typer(group)


def _taking(parameters: Iterable[Parameter]) -> Callable[..., None]:
    """A function with these parameters that does nothing."""

    def function(**values: object) -> None:
        pass

    declared = {parameter.name: parameter.declared for parameter in parameters}.values()
    only = inspect.Parameter.KEYWORD_ONLY
    signature = inspect.Signature([inspect.Parameter(one.name, only, default=one.default) for one in declared])
    function.__signature__ = signature  # type: ignore[attr-defined]  # inspect.signature, and so Typer, looks here
    function.__annotations__ = {one.name: one.annotation for one in declared}
    return function
