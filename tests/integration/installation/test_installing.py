"""An installation from a URL or a copy is complete. Wheels are for test_first_hosts.py."""

from __future__ import annotations

import random
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from installing import CHECKOUT, ENVIRONMENT, Installation, copy_checkout, run

pytestmark = [pytest.mark.processes, pytest.mark.installs, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    """A directory outside the checkout; short, because the path of a Unix socket has a limit."""
    with tempfile.TemporaryDirectory(prefix="install-") as directory:
        copy_checkout(Path(directory) / "sheepdog")
        yield Path(directory)


def test_without_a_compiler(place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The installation fails, and says what to install."""
    monkeypatch.setitem(ENVIRONMENT, "CC", str(tmp_path / "no-compiler"))

    with pytest.raises(AssertionError, match="apt-get install gcc python3-dev"):
        Installation(tmp_path / "venv").pip("install", f"git+file://{place / 'sheepdog'}", cwd=tmp_path)


def test_installed_without_checkout(place: Path, tmp_path: Path) -> None:
    """The main job runs, and a plugin that asks for the core is content with the whole."""
    installation = Installation(tmp_path / "venv")
    repository = place / "sheepdog"

    installation.pip("install", "--quiet", f"git+file://{repository}", cwd=repository)
    installation.pip("install", "--quiet", "--no-deps", CHECKOUT / "examples" / "store_sqlite", cwd=tmp_path)

    installation.check()
    image = place / "disk.img"
    image.write_bytes(random.Random(3).randbytes(5 << 20))
    shutil.copy(CHECKOUT / "examples" / "main_job.py", tmp_path)
    assert "identical" in run(installation.python, tmp_path / "main_job.py", "--image", image, cwd=tmp_path)
