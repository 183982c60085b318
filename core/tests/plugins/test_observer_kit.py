"""The kit for observers passes one that understands everything, and finds those that do not."""

import types

import pytest

from sheepdog.api import hookimpl
from sheepdog.errors import PluginIncompatible
from sheepdog.testing.kits.observer import ObserverKit, announcer


def module(**hooks):
    made = types.ModuleType("observer")
    made.SHEEPDOG_API = (1, 0)
    for name, hook in hooks.items():
        hook.__name__ = name
        setattr(made, name, hookimpl(hook))
    return made


class TestObserver(ObserverKit):
    heard = []  # noqa: RUF012  the observer has no other place

    @pytest.fixture
    def observer(self):
        self.heard.clear()
        return module(sheepdog_recovery_progressed=lambda done, total: self.heard.append((done, total)))

    def test_hears(self, announce):
        """The kit tells it what a sheep would."""
        self.test_life_of_a_sheep(announce)

        assert self.heard == [(0, 100), (50, 100), (100, 100)]


def test_finds_what_raises():
    """An exception that a running sheep would only log comes out."""
    announce = announcer(module(sheepdog_stopped=lambda node: 1 // 0))

    with pytest.raises(ZeroDivisionError):
        ObserverKit().test_life_of_a_sheep(announce)


def test_finds_what_does_not_fit():
    """So does the reason why a sheep would leave the observer out."""
    with pytest.raises(PluginIncompatible, match="colour"):
        announcer(module(sheepdog_stopped=lambda colour: None))
