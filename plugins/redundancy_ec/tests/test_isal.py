"""The wheel of pyeclib still bundles an ISA-L that the adapter can use."""

from __future__ import annotations

from importlib.metadata import distribution

import pytest

from sheepdog.api import ConfigError
from sheepdog_redundancy_ec import isal
from sheepdog_redundancy_ec.coders import Coder

ADVICE = "the wheel of pyeclib has changed: compare sheepdog_redundancy_ec/isal.py with its files"


def test_bundled_library_works(monkeypatch):
    """Without it, erasure coding would work only on hosts that have the system's library."""
    wheel = distribution("pyeclib").read_text("WHEEL") or ""
    if "manylinux" not in wheel and "musllinux" not in wheel:
        pytest.skip("pyeclib was built from source, so it bundles no library")
    monkeypatch.setattr(isal, "SYSTEM_LIBRARY", "no-such-library.so")

    assert isal.bundled_libraries(), ADVICE
    try:
        Coder()
    except ConfigError as error:
        pytest.fail(f"{ADVICE}: {error}")


def test_library_without_the_functions(monkeypatch):
    """A library that lacks the erasure code counts as a missing one, and the error says what to install."""
    monkeypatch.setattr(isal, "bundled_libraries", list)
    monkeypatch.setattr(isal, "SYSTEM_LIBRARY", None)  # the program itself

    with pytest.raises(ConfigError, match=r"ec_init_tables.*apt-get install libisal2"):
        Coder()
