"""The man pages say what ``--help`` says."""

import os
import re
import runpy
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from sheepdog.testing.processes.server import missing_service
from sheepdog_cli.dog.commands import all_commands
from sheepdog_cli.sheep.options import ALL_OPTIONS

manpages = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "tools" / "manpages.py")))
PAGES = {"sheep.8": manpages.sheep_page, "dog.8": manpages.dog_page}


def shown(name: str) -> str:
    """The page as a reader sees it, without its fonts."""
    text = (manpages.PAGES / name).read_text(encoding="utf-8")
    return re.sub(r"\\f[BIR]|\\&", "", text).replace("\\-", "-").replace("\\e", "\\")


@pytest.mark.parametrize("name", PAGES)
def test_up_to_date(name):
    """The pages in the sources are those of the declarations."""
    written = (manpages.PAGES / name).read_text(encoding="utf-8")

    assert written == PAGES[name](), "an option or a command has changed: run .venv/bin/python tools/manpages.py"


def test_every_option_of_sheep():
    """Each has its entry, with letter, name and argument."""
    page = shown("sheep.8").splitlines()

    for option in ALL_OPTIONS:
        names = f"-{option.letter}, --{option.name}" if option.letter else f"--{option.name}"
        assert f"{names} {option.argument}".strip() in page


def test_every_command_of_dog():
    """Each subcommand has its entry, and so has every option that it takes."""
    page = shown("dog.8")

    for command in all_commands():
        assert re.search(rf"^dog {command.title}( |$)", page, re.MULTILINE), command.name
        for option in command.options():
            assert re.search(rf"^(-\w, )?--{option.name}( |$)", page, re.MULTILINE), option.name


@pytest.mark.parametrize("name", PAGES)
def test_groff_is_content(name):
    """The formatter behind man(1) has nothing to warn of."""
    if shutil.which("groff") is None:
        missing_service("needs groff (Debian: groff-base)")
    command = ["groff", "-man", "-ww", "-z", "-Tutf8", str(manpages.PAGES / name)]
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=60, env={**os.environ, "LC_ALL": "C.UTF-8"}
    )

    assert (done.returncode, done.stderr) == (0, "")
