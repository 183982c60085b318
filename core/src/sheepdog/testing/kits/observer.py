"""Conformance kit for observers.

An observer's test module subclasses ``ObserverKit`` and names the plugin's module::

    class TestMine(ObserverKit):
        @pytest.fixture
        def observer(self):
            return my_module

While a sheep runs, what an observer raises is logged and ignored. Here it fails the check.
"""

from __future__ import annotations

import types
from collections.abc import Callable

import pytest

from sheepdog.model.ids import data_oid
from sheepdog.model.node import Node, NodeId
from sheepdog.plugins import PluginHost

Announce = Callable[..., None]


def announcer(observer: types.ModuleType) -> Announce:
    """A function that calls the observer's hooks, and lets its exceptions propagate.

    For example: ``announce("sheepdog_started", node=..., epoch=...)``.

    :raises PluginIncompatible: the module is not an observer.
    """
    host = PluginHost()
    host.register("observer", observer, "the observer")

    def announce(hook: str, **arguments: object) -> None:
        getattr(host.manager.hook, hook)(**arguments)

    return announce


class ObserverKit:
    """Every observer passes this."""

    @pytest.fixture
    def observer(self) -> types.ModuleType:
        """The plugin's module. Subclasses override it."""
        raise AssertionError("a subclass gives the module")

    @pytest.fixture
    def announce(self, observer: types.ModuleType) -> Announce:
        """See ``announcer``."""
        return announcer(observer)

    def test_fits(self, observer: types.ModuleType) -> None:
        """It states its API, and whatever it implements is an announcement."""
        host = PluginHost()
        host.register("observer", observer, "the observer")

        assert host.manager.get_hookcallers(observer)

    def test_life_of_a_sheep(self, announce: Announce) -> None:
        """A sheep starts in a new cluster, recovers after a death, finds corrupt objects, and stops."""
        me, other = (Node(NodeId.of("127.0.0.1", 7000 + index), 128, index, 1 << 30) for index in range(2))

        announce("sheepdog_started", node=me, epoch=0)
        announce("sheepdog_epoch_changed", epoch=1, nodes=(me, other))
        announce("sheepdog_epoch_changed", epoch=2, nodes=(me,))
        for done in (0, 50, 100):
            announce("sheepdog_recovery_progressed", epoch=2, done=done, total=100)
        announce("sheepdog_object_corrupt", oid=data_oid(1, 0), index=-1, reason="another checksum")
        announce("sheepdog_object_corrupt", oid=data_oid(1, 1), index=2, reason="another length")
        announce("sheepdog_stopped", node=me)

    def test_joins_late(self, announce: Announce) -> None:
        """A sheep that joins a running cluster may announce epochs and recovery before its own start."""
        me = Node(NodeId.of("::1", 7000), 0, 0, 0)

        announce("sheepdog_epoch_changed", epoch=40, nodes=(me,))
        announce("sheepdog_recovery_progressed", epoch=40, done=3, total=3)
        announce("sheepdog_started", node=me, epoch=40)
