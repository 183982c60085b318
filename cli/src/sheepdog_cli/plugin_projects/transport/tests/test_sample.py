"""The transport keeps every promise of the contract, and carries a cluster."""

import pytest

from sheepdog.testing.kits.transport import TransportKit
from sheepdog_transport_sample import sheepdog_transport


class TestTransport(TransportKit):
    @pytest.fixture
    async def transport(self, anyio_backend):
        transport = sheepdog_transport()
        yield transport
        await transport.aclose()


def test_with_real_sheep(sheep_cluster):
    """Sheep and clients understand each other, also after the death of a sheep."""
    cluster = sheep_cluster(3, options=("--transport", "sample"))
    cluster.format()
    cluster.dog("vdi", "create", "disk", "8M")
    cluster.dog("vdi", "write", "disk", "0", "5", input=b"sheep")
    cluster.kill(1)
    cluster.wait_recovered()

    assert cluster.dog("vdi", "read", "disk", "0", "5", node=2).stdout == b"sheep"
