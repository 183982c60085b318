"""The scheme keeps every promise of the contract, and volumes of it survive the loss of a sheep."""

import pytest

from sheepdog.testing.kits.redundancy import RedundancyKit
from sheepdog_redundancy_sample import sheepdog_redundancy


class TestRedundancy(RedundancyKit):
    cases = ((0x11, 3), (0x21, 5), (0x81, 17))  # (policy byte, shards) of 2:1, 4:1 and 16:1
    forbidden = ((0x11, 4),)

    @pytest.fixture
    def factory(self):
        return sheepdog_redundancy()


def test_with_real_sheep(sheep_cluster):
    """The data stays readable after the loss of one shard."""
    cluster = sheep_cluster(3, redundancy="2:1")
    cluster.format("--redundancy", "sample")
    cluster.dog("vdi", "create", "disk", "8M")
    cluster.dog("vdi", "write", "disk", "0", "2000", input=b"sheep" * 400)
    cluster.kill(1)
    cluster.wait_recovered()

    assert cluster.dog("vdi", "read", "disk", "0", "2000").stdout == b"sheep" * 400
