"""An installation from a URL or a copy is complete. Wheels are for test_first_hosts.py."""

from __future__ import annotations

import random
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from installing import CHECKOUT, ENVIRONMENT, Installation, copy_checkout, run

from sheepdog.daemon.storage.block_sums import IN_C  # what can be compiled here was
from sheepdog.toolkit.filestore import open_files as filestore_open

pytestmark = [pytest.mark.processes, pytest.mark.installs, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    """A directory outside the checkout; short, because the path of a Unix socket has a limit."""
    with tempfile.TemporaryDirectory(prefix="install-") as directory:
        copy_checkout(Path(directory) / "sheepdog")
        yield Path(directory)


@pytest.mark.parametrize("from_url", [True, False])
def test_installed_without_checkout(
    from_url: bool, place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The main job runs, with a C compiler and without one, and a plugin that asks for the core is content with the
    whole."""
    if not from_url:
        monkeypatch.setitem(ENVIRONMENT, "CC", str(tmp_path / "no-compiler"))
    installation = Installation(tmp_path / "venv")
    repository = place / "sheepdog"

    installation.pip("install", "--quiet", f"git+file://{repository}" if from_url else ".", cwd=repository)
    installation.pip("install", "--quiet", "--no-deps", CHECKOUT / "examples" / "store_sqlite", cwd=tmp_path)

    installation.check()
    how = "from sheepdog.daemon.storage.block_sums import IN_C; print(IN_C)"
    assert run(installation.python, "-c", how, cwd=tmp_path).strip() == str(from_url and IN_C)
    how = "from sheepdog.toolkit.filestore.open_files import IN_C; print(IN_C)"
    assert run(installation.python, "-c", how, cwd=tmp_path).strip() == str(from_url and filestore_open.IN_C)
    (stub,) = (tmp_path / "venv").glob("lib/*/site-packages/sheepdog/testing/store_kit.pyi")  # for type checkers
    assert stub.read_text() == "from sheepdog.testing.kits.store import *\n"
    image = place / "disk.img"
    image.write_bytes(random.Random(3).randbytes(5 << 20))
    shutil.copy(CHECKOUT / "examples" / "main_job.py", tmp_path)
    assert "identical" in run(installation.python, tmp_path / "main_job.py", "--image", image, cwd=tmp_path)
