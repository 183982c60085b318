"""A real ZooKeeper server."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

from sheepdog.testing.kits.cluster import once_is_enough
from sheepdog.testing.processes import services
from sheepdog.testing.processes.services import no_hang  # noqa: F401  a fixture for all tests here


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    once_is_enough(items, Path(__file__).parent)


@pytest.fixture(scope="session")
def zookeeper(tmp_path_factory):
    """A server for the whole run; every test takes a path of its own."""
    with ExitStack() as stack:
        yield services.start_zookeeper(tmp_path_factory.mktemp("zookeeper"), stack)
