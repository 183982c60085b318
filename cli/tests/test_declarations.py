"""Commands are Typer functions: what their declarations mean on the command line."""

from __future__ import annotations

import tomllib
from enum import Enum
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import Annotated

import pytest
from replay import run_dog
from typer import Argument, Option, Typer

from sheepdog import plugins
from sheepdog.client.connection import ConnectError
from sheepdog_cli.dog import classic, commands
from sheepdog_cli.dog.commands import Subject, all_commands
from sheepdog_cli.dog.declarations import DeclarationError, members
from sheepdog_cli.dog.session import Session

CHECKOUT = Path(__file__).parents[2]


class Colour(Enum):
    WHITE = "white"
    BLACK = "black"


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Typer:
    """An empty application that dog runs as the subject ``flock``."""
    made = Typer(name="flock")
    monkeypatch.setattr(classic, "subject", lambda name, wanted: Subject(name, dict(members(made))))
    return made


@pytest.fixture
def calls(app: Typer) -> list[tuple[object, ...]]:
    """The arguments of each call of ``dog flock shear``."""
    seen: list[tuple[object, ...]] = []

    @app.command()
    def shear(
        session: Session,
        barn: Path,
        names: Annotated[list[str] | None, Argument()] = None,
        count: Annotated[int, Option("-n", "--count", metavar="number", help="how many")] = 1,
        colour: Colour | None = None,
        tag: Annotated[list[str] | None, Option()] = None,
        dry_run: bool = False,
    ) -> None:
        """Shear the sheep in a barn.

        Only the first paragraph is in the overview.
        """
        seen.append((session.address, barn, names, count, colour, tag, dry_run))

    return seen


def test_values_have_the_declared_types(calls: list) -> None:
    """Options stand anywhere and may be abbreviated; what is not given has its default."""
    run_dog(["flock", "shear", "b", "-p", "1"])
    run_dog(["-p2", "flock", "shear", "--tag=x", "b", "-n3", "one", "--col", "black", "--dry", "--tag", "y", "two"])

    assert calls == [
        ("127.0.0.1:1", Path("b"), None, 1, None, None, False),
        ("127.0.0.1:2", Path("b"), ["one", "two"], 3, Colour.BLACK, ["x", "y"], True),
    ]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["b", "-n", "many"], "Invalid value 'many' for --count: expected an integer\n"),
        (["b", "--colour=red"], "Invalid value 'red' for --colour: expected one of white, black\n"),
        ([], ""),
    ],
)
def test_misuse(calls: list, words: list[str], message: str) -> None:
    """A bad or missing value shows the usage that the signature implies, and the function does not run."""
    outcome = run_dog(["flock", "shear", *words])

    assert (outcome.code, outcome.stderr, calls) == (64, message, [])
    assert outcome.stdout.decode().startswith(
        "Usage: dog flock shear [-n count] [-a address] [-p port] [-h] [-T] [--colour] [--tag] [--dry-run] "
        "<barn> [names] ...\nOptions:\n  -n, --count             how many\n"
    )


def test_required_option_and_exit_code(app: Typer) -> None:
    """An option without a default must be given. What the function returns is the exit code."""

    @app.command()
    def leave(code: Annotated[int, Option()]) -> int:
        return code

    assert run_dog(["flock", "leave", "--code", "7"]).code == 7
    assert run_dog(["flock", "leave"]).stderr == "Please specify --code\n"


def bounded(count: Annotated[int, Option(min=0)] = 1) -> None: ...
def unparsed(moment: complex) -> None: ...
def negated(fast: Annotated[bool, Option("--fast/--slow")] = False) -> None: ...
def clashing(session: Session, pen: Annotated[str, Option("-p", "--pen")] = "") -> None: ...


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (bounded, "uses 'min'"),
        (unparsed, "needs a 'parser'"),
        (negated, "one name"),
        (clashing, "two options called -p"),
    ],
)
def test_unsupported_declarations(app: Typer, function, reason: str) -> None:
    """What dog would not act on is refused, and not ignored."""
    app.command("try")(function)

    with pytest.raises(DeclarationError, match=reason):
        Subject("flock", dict(members(app))).command("try").accepted()


@pytest.mark.parametrize("name", ["vdi", "node", "cluster", "upgrade", "plugin"])
def test_every_declared_command_is_listed(name: str) -> None:
    """A command that is missing from its package's ``MODULES`` could not be called."""
    package = import_module(f"sheepdog_cli.dog.{name}")
    declared = {}
    for module in iter_modules(package.__path__):
        app = getattr(import_module(f"{package.__name__}.{module.name}"), "app", None)
        if app is not None:
            declared |= dict.fromkeys([app.info.name] if app.info.name else members(app), module.name)

    assert declared == {word: file for word, file in package.MODULES.items() if file}


def test_a_plugin_wins_over_a_later_command_of_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """A release that builds in ``node racks`` does not take that name from the plugin ``node.racks``."""
    monkeypatch.setitem(import_module("sheepdog_cli.dog.node").MODULES, "racks", "listing")
    monkeypatch.setattr(plugins, "plugin_names", lambda kind: ["node.racks", "node.list"])

    assert commands.subject("node", "racks").sources["racks"] == commands.Added("node.racks")
    assert commands.subject("node").sources["list"] == "sheepdog_cli.dog.node.listing"


def test_everything_has_help() -> None:
    """Each command, nested word and option has a text for the usage and the manual."""
    for command in all_commands():
        assert all(word.help for word in command.walk()), command.title
        assert all(option.help for option in command.accepted()), command.title


def test_an_error_of_sheepdog_is_no_traceback(app: Typer) -> None:
    """If a command does not handle it, dog prints it and ends with its exit code."""

    @app.command()
    def count() -> None:
        raise ConnectError("nobody is there")

    outcome = run_dog(["flock", "count"])

    assert (outcome.code, outcome.stderr) == (2, "'dog flock count' failed: nobody is there\n")


@pytest.mark.parametrize(("name", "package"), plugins.OUR_COMMANDS.items())
def test_released_command_without_its_package(name: str, package: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the package to install, and that package does offer the command."""
    declared = tomllib.loads((CHECKOUT / "plugins" / package[9:].replace("-", "_") / "pyproject.toml").read_text())
    monkeypatch.setattr(plugins, "plugin_names", lambda kind: [])

    outcome = run_dog([*name.split("."), "list"])

    assert outcome.code == 1
    assert outcome.stderr.endswith(f"is not available: its package is not installed here; try: pip install {package}\n")
    assert name in declared["project"]["entry-points"]["sheepdog.command"]
