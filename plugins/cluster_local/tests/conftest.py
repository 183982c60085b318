"""The checks that start processes run on one event loop."""

from pathlib import Path

import pytest

from sheepdog.testing.kits.cluster import once_is_enough


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    once_is_enough(items, Path(__file__).parent)
