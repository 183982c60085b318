"""What benchmarks need of the machine."""

import shutil

import pytest

from sheepdog.testing.processes.server import missing_service


@pytest.fixture
def fio() -> None:
    """Skips without it; in CI that is a failure."""
    if shutil.which("fio") is None:
        missing_service("no fio here (Debian: fio)")
