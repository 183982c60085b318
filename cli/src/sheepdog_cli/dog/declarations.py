"""Reads what a command declares with Typer: its name, help, options, arguments and nested words.

Parsing, usage texts, completion, the man page and the command reference all work from the ``Command`` that this module
returns. It reads the ``Typer`` objects directly, because Typer's own command tree imports pydantic, which takes longer
than most commands do.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from enum import Enum
from functools import partial
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin

from typer import Typer
from typer.models import ArgumentInfo, CommandInfo, OptionInfo, ParameterInfo, ParamMeta, TyperInfo
from typer.utils import get_params_from_function

from sheepdog_cli.dog.options import common_options
from sheepdog_cli.dog.session import Session, misuse
from sheepdog_cli.dog.tasks import examples
from sheepdog_cli.getopt import Option

# Typer settings that only its own parser would act on.
_UNSUPPORTED = ("callback", "envvar", "prompt", "count", "min", "max", "default_factory", "exists", "hidden")


class DeclarationError(Exception):
    """A command declares something that dog cannot parse."""


class Classic(NamedTuple):
    """The classic spelling of a command, as far as its signature does not determine it. See ``classic``."""

    letters: str = ""
    synopsis: str | None = None
    sizes: bool = False
    forgotten: str = ""
    commas: bool = False


def classic(
    letters: str, *, synopsis: str | None = None, sizes: bool = False, forgotten: str = "", commas: bool = False
) -> dict[str, Classic]:
    """The ``context_settings`` of a command whose usage text or spelling differs from the default.

    :param letters: the short options in the order of the usage text. The command accepts each common option that is
        listed here (``a``, ``p``, ``r``, ``v``, ``T``, ``h``), even if its function does not use it.
    :param synopsis: the arguments in the usage text, if they are not simply the metavars in a row.
    :param sizes: the arguments after the first are sizes, so ``20 GB`` counts as one.
    :param forgotten: the options whose values people type as extra arguments; the error proposes the right form.
    :param commas: the argument is a comma-separated list, which people type with spaces; likewise.
    """
    return {"obj": Classic(letters, synopsis, sizes, forgotten, commas)}


class Parameter(NamedTuple):
    """One parameter of a command's function.

    :param option: its spelling and help; ``None`` for an argument.
    :param place: the placeholder of an argument in the synopsis.
    :param many: it is a list: the option may be repeated, or the argument takes all remaining words.
    :param convert: makes the value from a word. Raises ``Quit`` for a bad one, after saying why.
    """

    declared: ParamMeta
    option: Option | None
    place: str
    many: bool
    convert: Callable[[str], object]

    @property
    def name(self) -> str:
        return self.declared.name

    @property
    def default(self) -> object:
        """``...`` if the parameter is required."""
        return self.declared.default.default


class Command(NamedTuple):
    """A command, or a word below one, as ``map`` in ``dog vdi object map``.

    :param title: the words that call it, without ``dog``.
    :param function: for a command with nested words, what runs if none is given; ``None`` if one is required.
    :param connected: the function takes the ``Session`` as its first argument.
    :param examples: whole command lines.
    """

    title: str
    help: str
    style: Classic
    function: Callable[..., int | None] | None
    connected: bool
    parameters: tuple[Parameter, ...]
    nested: tuple[Command, ...] = ()
    examples: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return self.title.rpartition(" ")[2]

    @property
    def arguments(self) -> list[Parameter]:
        return [parameter for parameter in self.parameters if parameter.option is None]

    @property
    def synopsis(self) -> str:
        """The arguments as the usage text shows them."""
        if self.style.synopsis is not None:
            return self.style.synopsis
        return " ".join(argument.place for argument in self.arguments)

    def walk(self) -> Iterator[Command]:
        """This command, and every word below it."""
        yield self
        for word in self.nested:
            yield from word.walk()

    def accepted(self) -> dict[Option, Parameter]:
        """The options of the command and of its nested words, in the order of the usage text.

        :raises DeclarationError: two options have the same letter or name.
        """
        own = {one.option: one for word in self.walk() for one in word.parameters if one.option}
        connected = any(word.connected for word in self.walk())
        by_letter = {option.letter: option for option in (*COMMON, *own) if option.letter}
        letters = self.style.letters or "".join(option.letter for option in own) + ("aphT" if connected else "hT")
        options = [by_letter[letter] for letter in letters]
        options += sorted((option for option in own if option not in options), key=lambda option: option == JSON)
        options += [CERTIFICATE] if "a" in letters else []
        spellings = [spelling for option in options for spelling in (option.letter, f"-{option.name}") if spelling]
        if twice := [spelling for spelling in spellings if spellings.count(spelling) > 1]:
            raise DeclarationError(f"'dog {self.title}' has two options called -{twice[0]}")
        return {option: own.get(option) or COMMON[option] for option in options}

    def options(self) -> list[Option]:
        """The options that the usage text shows. As in the original's, ``--certificate`` is not among them."""
        return [option for option in self.accepted() if option != CERTIFICATE]


def members(app: Typer) -> dict[str, CommandInfo | TyperInfo]:
    """The commands and the named groups of the application, by name. A group without a name adds its own members."""
    found: dict[str, CommandInfo | TyperInfo] = {}
    for info in app.registered_commands:
        found[info.name or getattr(info.callback, "__name__", "").replace("_", "-")] = info
    for group in app.registered_groups:
        assert group.typer_instance is not None
        name = _setting(group, "name")
        found.update({name: group} if name else members(group.typer_instance))
    return found


def declared(app: Typer, name: str) -> CommandInfo | TyperInfo:
    """The application itself if it has this name, otherwise its member of that name.

    :raises DeclarationError: there is none.
    """
    found = TyperInfo(app) if app.info.name == name else members(app).get(name)
    if found is None:
        raise DeclarationError(f"its Typer application is not called '{name}' and has no command of that name")
    return found


def read(info: CommandInfo | TyperInfo, title: str) -> Command:
    """The command that ``info`` declares, under this title.

    :raises DeclarationError: a parameter is not supported.
    """
    nested: tuple[Command, ...] = ()
    if isinstance(info, CommandInfo):
        function, settings, text = info.callback, info.context_settings, info.help or inspect.getdoc(info.callback)
    else:
        app = info.typer_instance
        assert app is not None
        function = app.registered_callback.callback if app.registered_callback else None
        settings, text = _setting(info, "context_settings"), _setting(info, "help")
        nested = tuple(read(member, f"{title} {name}") for name, member in members(app).items())
    every = list(get_params_from_function(function).values()) if function else []
    connected = bool(every) and every[0].annotation is Session
    parameters = tuple(map(_parameter, every[connected:]))
    epilog = info.epilog if isinstance(info, CommandInfo) else _setting(info, "epilog")
    lines = examples(title) or [line.strip() for line in (epilog or "").splitlines() if line.strip()]
    style = (settings or {}).get("obj", Classic())
    return Command(title, _summary(text), style, function, connected, parameters, nested, tuple(lines))


def _setting(group: TyperInfo, key: str) -> Any:  # Any: each setting has its own type
    """The setting given to ``add_typer``, or else to ``Typer``. Typer's placeholders for its defaults are false."""
    assert group.typer_instance is not None
    return getattr(group, key) or getattr(group.typer_instance.info, key) or None


def _summary(text: str | None) -> str:
    """The first paragraph of a docstring, as listings show it: ``Create a volume.`` is ``create a volume``."""
    line = " ".join((text or "").partition("\n\n")[0].split()).removesuffix(".")
    return line[:1].lower() + line[1:] if line[1:2].islower() else line


def _parameter(meta: ParamMeta) -> Parameter:
    info = meta.default
    if not isinstance(info, ParameterInfo):  # Typer's rule for a plain parameter: with a default it is an option
        info = ArgumentInfo(default=...) if info is inspect.Parameter.empty else OptionInfo(default=info)
        meta = ParamMeta(name=meta.name, default=info, annotation=meta.annotation)
    for setting in _UNSUPPORTED:
        if getattr(info, setting, None) is not None and getattr(info, setting) is not False:
            raise DeclarationError(f"the parameter '{meta.name}' uses '{setting}', which dog does not support")
    kind = meta.annotation
    if get_origin(kind) in (Union, UnionType):
        kind = next(one for one in get_args(kind) if one is not NoneType)
    many = get_origin(kind) is list
    kind = get_args(kind)[0] if many else kind
    dashed = meta.name.replace("_", "-")
    if isinstance(info, ArgumentInfo):
        place = info.metavar or (f"<{dashed}>" if info.default is ... else f"[{dashed}]")
        return Parameter(meta, None, f"{place} ..." if many else place, many, _converter(info, kind, place))
    spellings = info.param_decls or ()
    letter = next((one[1:] for one in spellings if not one.startswith("--")), "")
    name = next((one[2:] for one in spellings if one.startswith("--")), dashed)
    if "/" in name or (kind is bool and info.default):
        raise DeclarationError(f"the flag '--{name}' must have one name, and be off by default")
    option = Option(letter, name, "" if kind is bool else info.metavar or name, info.help or "", many)
    return Parameter(meta, option, "", many, _converter(info, kind, f"--{name}"))


def _converter(info: ParameterInfo, kind: Any, shown: str) -> Callable[[str], object]:  # Any: an annotation
    if kind is bool and isinstance(info, OptionInfo):
        return lambda _: True
    if info.parser is not None:
        return partial(_converted, info.parser, shown, "")
    if isinstance(kind, type) and issubclass(kind, Enum):
        return partial(_converted, kind, shown, f"expected one of {', '.join(str(one.value) for one in kind)}")
    if kind not in (str, int, float, Path):
        raise DeclarationError(f"{shown} has the type {kind}, which needs a 'parser'")
    return partial(_converted, kind, shown, "expected an integer" if kind is int else "expected a number")


def _converted(parser: Callable[[str], object], shown: str, expected: str, word: str) -> object:
    try:
        return parser(word)
    except ValueError as error:
        misuse(f"Invalid value '{word}' for {shown}: {expected or error}")


COMMON = {one.option: one for one in read(CommandInfo(callback=common_options), "").parameters if one.option}
"""The options that mean the same in every command."""
JSON, CERTIFICATE = (option for option in COMMON if not option.letter)
