"""Simulated clusters are set up as ``sheep init`` does it, unless a test or SHEEPDOG_TEST_SETUP says ``classic``."""

import os

import pytest
from tests.support.simulation import virtual_time

from . import shortcuts
from .real_stores import real_stores


@pytest.fixture(autouse=True)
def default_setup(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests of this directory run what users run. ``Simulation`` itself defaults to the classic setup."""
    monkeypatch.setenv("SHEEPDOG_TEST_SETUP", os.environ.get("SHEEPDOG_TEST_SETUP", "init"))


@pytest.fixture(autouse=True)
def plain_run(monkeypatch):
    """Simulations take the shortcuts. The fixture's value is the function that runs them without."""
    plain = virtual_time.run
    monkeypatch.setattr(virtual_time, "run", shortcuts.run)
    return plain


@pytest.fixture
def stores(monkeypatch, tmp_path):
    """The nodes have real stores, on disks that the test can fill."""
    with real_stores(monkeypatch, tmp_path) as made:
        yield made
