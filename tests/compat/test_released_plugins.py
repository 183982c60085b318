"""Plugins that were written for a release are served by later ones as long as the major number of the API is the same.

``plugins_0_1_0/`` has one plugin of each kind, as its author left it then. ``tests/integration/plugins/`` runs
sheep that are made of them; here they pass the kits of today.
"""

import hashlib
import importlib
import sys
from pathlib import Path

import pytest

from sheepdog import __version__, api
from sheepdog.plugins import KINDS, PluginHost
from sheepdog.testing.kits.redundancy import RedundancyKit
from sheepdog.testing.kits.store import StoreKit

RELEASED = Path(__file__).parent / "plugins_0_1_0"


def released(name):
    """A module of these plugins."""
    if str(RELEASED) not in sys.path:
        sys.path.append(str(RELEASED))
    return importlib.import_module(name)


class TestReleasedStore(StoreKit):
    @pytest.fixture
    def store_factory(self):
        return released("acme_database").sheepdog_object_store


class TestReleasedRedundancy(RedundancyKit):
    cases = ((0, 2), (0, 3))

    @pytest.fixture
    def factory(self):
        return released("acme_redundancy").sheepdog_redundancy()


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind not in ("command", "module")])  # these came later
def test_released_plugins_fit(kind):
    """Their API version is served, and their hooks fit the specifications."""
    host = PluginHost()
    module = released(f"acme_{kind}")

    host.register(kind, module, "a plugin of release 0.1.0")

    assert host.manager.is_registered(module)


def test_nobody_touched_them():
    """The released plugins are unchanged. If one stops working, the fix belongs in core."""
    sums = dict(reversed(line.split()) for line in (RELEASED / "SHA256SUMS").read_text().splitlines())

    assert {path.name for path in RELEASED.glob("*.py")} == set(sums)
    for name, digest in sums.items():
        assert hashlib.sha256((RELEASED / name).read_bytes()).hexdigest() == digest, name


def test_contracts_ask_for_no_more():
    """What a plugin must write has not grown: a new method of a contract has a default."""
    lines = (RELEASED / "abstract_methods.txt").read_text().splitlines()
    asked = {name: methods.split() for name, _, methods in (line.partition(":") for line in lines if line[0] != "#")}

    assert len(asked) > 10
    for name, methods in asked.items():
        assert getattr(api, name).__abstractmethods__ <= set(methods), name


def test_major_number():
    """Plugins of API 1 are served by every release before 2.0."""
    assert api.API_VERSION[0] == max(1, int(__version__.partition(".")[0]))
