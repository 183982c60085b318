"""The driver keeps every promise of the contract, and keeps a cluster together."""

import itertools

import pytest

from sheepdog.testing.kits.cluster import ClusterKit
from sheepdog.testing.kits.cluster_worker import driver_cluster


class TestDriver(ClusterKit):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    def cluster_factory(self, tmp_path):
        names = itertools.count()
        return lambda: driver_cluster(
            "sheepdog_cluster_sample", f"{tmp_path}/{next(names)}", backend="asyncio", pause_s=4, blip_s=0.5
        )


def test_with_real_sheep(sheep_cluster, tmp_path):
    """The others notice that a sheep is dead, and let it in again."""
    cluster = sheep_cluster(3, driver=f"sample:{tmp_path}/flock")
    cluster.format()
    cluster.dog("vdi", "create", "disk", "8M")
    cluster.kill(1)
    cluster.wait_recovered()
    cluster.restart(1)
    cluster.wait_recovered()

    assert b"disk" in cluster.dog("vdi", "list", node=1).stdout
