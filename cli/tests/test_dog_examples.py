"""The overview of dog, and the examples with which the help of each command ends."""

import re
import shlex
import subprocess
import sys

import pytest
from replay import run_dog
from typer import Typer

from sheepdog_cli.dog import classic, overview
from sheepdog_cli.dog.commands import Subject, all_commands
from sheepdog_cli.dog.declarations import members
from sheepdog_cli.dog.tasks import TASKS


def test_overview_has_each_command_once():
    """Each stands under one task with its own summary, the everyday ones first and the classic ones last."""
    text = run_dog(["--help"]).stdout.decode()
    listed = [title for titles in TASKS.values() for title in titles]

    assert sorted(listed) == sorted(one.title for one in all_commands()), "list every command in tasks.py"
    assert max(map(len, text.splitlines())) <= 80
    assert sorted(re.findall(r"^  .*", text.replace("\n" + " " * 26, " "), re.MULTILINE)) == sorted(
        f"  {command.title:23} {command.help}" for command in all_commands()
    ), "a summary has changed: run .venv/bin/python tools/manpages.py"
    headings = re.findall(r"^(\S.*):$", text, re.MULTILINE)
    assert (headings[0], headings[-1]) == ("Everyday commands", "Classic commands")


def test_overview_omits_what_is_not_installed(monkeypatch):
    """That concerns our plugins too, whose summaries it has."""
    monkeypatch.setattr(overview, "plugin_names", lambda kind: ["vdi.mapped"])

    titles = {line[2:26].strip() for line in overview.overview().splitlines()}

    assert {"vdi mapped", "vdi backup"} <= titles and not {"vdi map", "backup run", "mount"} & titles


def test_overview_imports_no_command():
    """The real program prints it without Typer and the client library, which are most of the time of a start."""
    command = [sys.executable, "-X", "importtime", "-m", "sheepdog_cli.dog", "--help"]

    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120)

    assert done.stdout == overview.overview()
    assert "sheepdog_cli.dog.tasks" in done.stderr and not re.search(r"typer|sheepdog\.client", done.stderr)


@pytest.mark.parametrize("command", all_commands(), ids=lambda command: command.title)
def test_help_ends_with_examples_that_parse(command, monkeypatch):
    """Each example reaches a function of that command with valid values. The function is not run."""
    reached = []
    monkeypatch.setattr(classic._Line, "_call", lambda line, *_: reached.append(line._word) or 0)

    text = run_dog([*command.title.split(), "--help"]).stdout.decode()

    examples = re.split(r"\nExamples?:\n", text)[1].replace("\\\n", "").splitlines()
    assert examples
    for example in examples:
        program, *words = shlex.split(re.split("[<>]", example)[0])
        outcome = run_dog(words)
        assert (program, outcome.code, outcome.stderr) == ("dog", 0, ""), example
        word = reached.pop()
        assert word.function is not None and f"{word.title} ".startswith(f"{command.title} "), example


def test_a_plugin_declares_its_examples(monkeypatch):
    """They are the lines of its epilog. A usage error does not show them."""
    app = Typer(name="flock")
    monkeypatch.setattr(classic, "subject", lambda name, wanted: Subject(name, dict(members(app))))

    @app.command(epilog="dog flock shear dolly")
    def shear(name: str) -> None:
        """Shear a sheep."""

    assert run_dog(["flock", "shear", "-h"]).stdout.endswith(b"\nExample:\n  dog flock shear dolly\n")
    assert b"Example" not in run_dog(["flock", "shear"]).stdout


def test_long_options_keep_clear_of_their_text():
    """Only the usage after a mistake runs them together, as the original's does."""
    assert b"--reduce-identical-snapshots\n" + b" " * 26 + b"no snapshot" in run_dog(["vdi", "snapshot", "-h"]).stdout


def test_help_fits_80_columns():
    """That of every command and nested word."""
    for word in (word for command in all_commands() for word in command.walk()):
        text = run_dog([*word.title.split(), "--help"]).stdout.decode()

        assert [line for line in text.splitlines() if len(line) > 80] == [], word.title
