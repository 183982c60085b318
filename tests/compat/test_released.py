"""What users stored with a released sheep opens, whole. The archives are in ``released/``."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PROGRAMS = Path(sys.executable).parent
NEEDS_ROOT = 77
RELEASED = Path(__file__).parent / "released"
ARCHIVES = sorted(f"{path.parent.name}/{path.stem}" for path in RELEASED.glob("*/*.json"))


@pytest.mark.parametrize("archive", ARCHIVES)
def test_released_stores_open(archive: str) -> None:
    """Every volume and snapshot has its content, in clusters that were shut down and in those that were killed."""
    done = subprocess.run(
        [sys.executable, RELEASED / "archives.py", "check", "--sheep", PROGRAMS / "sheep", "--dog", PROGRAMS / "dog",
         archive],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    if done.returncode == NEEDS_ROOT:
        missing_service("only root makes the network namespaces that these clusters need")

    assert (done.returncode, done.stdout) == (0, f"{archive}: whole\n"), done.stdout + done.stderr
