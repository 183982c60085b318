"""Simulated clusters are set up as ``sheep init`` does it, unless a test or SHEEPDOG_TEST_SETUP says ``classic``."""

import os

import pytest


@pytest.fixture(autouse=True)
def default_setup(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests of this directory run what users run. ``Simulation`` itself defaults to the classic setup."""
    monkeypatch.setenv("SHEEPDOG_TEST_SETUP", os.environ.get("SHEEPDOG_TEST_SETUP", "init"))
