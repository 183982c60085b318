"""``sheep leave`` beside a sheep that holds its directory and does not answer."""

import itertools
from types import SimpleNamespace

import pytest

from sheepdog.errors import ConfigError
from sheepdog_cli.sheep.setup import leave, running


def check(monkeypatch, pids):
    monkeypatch.setattr(running, "process", lambda _: next(pids))
    monkeypatch.setattr(leave.sheep, "health", lambda _: None)
    leave._refuse_members(SimpleNamespace(address="127.0.0.1", port=7000, bases=["base"]))


def test_waits_for_a_sheep_that_is_stopping(monkeypatch):
    """Right after ``dog node remove``, the sheep has closed its port but has not exited yet."""
    check(monkeypatch, iter([7, 7, None]))


def test_refuses_a_sheep_that_hangs(monkeypatch):
    """It may still be a member."""
    monkeypatch.setattr(running, "STOP_S", 0.01)

    with pytest.raises(ConfigError, match="runs but does not answer"):
        check(monkeypatch, itertools.repeat(7))
