"""The linter, the type checker, the import rules and the build of the manual, beside the other tests."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "command",
    ["ruff check .", "ruff format --check .", "lint-imports", "mypy", "mkdocs build --strict --site-dir {site}"],
    ids=["ruff", "format", "imports", "mypy", "manual"],
)
def test_tool_accepts_the_checkout(command, checkout, tmp_path):
    """pyproject.toml and mkdocs.yml configure the tools."""
    program, *words = (word.format(site=tmp_path) for word in command.split())
    done = subprocess.run(
        [Path(sys.executable).with_name(program), *words], cwd=checkout, capture_output=True, text=True, check=False
    )

    if done.returncode != 0:
        pytest.fail(f"{command}\n{done.stdout}{done.stderr}", pytrace=False)
