"""What users stored with a released sheep opens, whole: recorded store directories, beside the golden vectors."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from sheepdog.testing.vectors import find_vectors

pytestmark = [pytest.mark.processes]

PROGRAMS = Path(sys.executable).parent
NEEDS_ROOT = 77
VECTORS = find_vectors()
RELEASED = VECTORS.parent / "released" if VECTORS is not None else Path("released")
ARCHIVES = sorted(f"{path.parent.name}/{path.stem}" for path in RELEASED.glob("*/*.json"))


@pytest.mark.parametrize("archive", ARCHIVES or ["none"])
def test_released_stores_open(archive: str) -> None:
    """Every volume and snapshot has its content, in clusters that were shut down and in those that were killed."""
    if not ARCHIVES:
        reason = "no stores of released versions beside the golden vectors"
        (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)
    done = subprocess.run(
        [sys.executable, RELEASED / "released.py", "check", "--sheep", PROGRAMS / "sheep", "--dog", PROGRAMS / "dog",
         archive.partition("/")[2]],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    if done.returncode == NEEDS_ROOT:
        pytest.skip("only root makes the network namespaces that these clusters need")

    assert done.returncode == 0, done.stdout + done.stderr
