"""The store keeps every promise of the contract, and a cluster on it keeps its data."""

import pytest

from sheepdog.testing.kits.store import StoreKit
from sheepdog_store_sample import sheepdog_object_store


class TestStore(StoreKit):
    several_disks = True

    @pytest.fixture
    def store_factory(self):
        return sheepdog_object_store


def test_with_real_sheep(sheep_cluster):
    """What was written is read after the death of a sheep."""
    cluster = sheep_cluster(3, store="sample")
    cluster.format()
    cluster.dog("vdi", "create", "disk", "8M")
    cluster.dog("vdi", "write", "disk", "0", "5", input=b"sheep")
    cluster.kill(1)
    cluster.wait_recovered()

    assert cluster.dog("vdi", "read", "disk", "0", "5").stdout == b"sheep"
