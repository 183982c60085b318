"""Both implementations of hypervolumes for front ends, by the same checks."""

from __future__ import annotations

import pytest
from tests.support.kits.hypervolumes import HypervolumesCase, HypervolumesKit

from sheepdog.daemon.data.volume_io.hypervolumes import GatewayHypervolumes
from sheepdog.errors import VdiExists, VdiNotFound
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX
from sheepdog.testing.fakes.hypervolumes import MemoryHypervolumes

from .conftest import Control


@pytest.fixture
def anyio_backend():
    return "asyncio"


class MemoryCase(HypervolumesCase):
    def __init__(self):
        self.hypervolumes = MemoryHypervolumes()

    def another(self):
        return self.hypervolumes.gateway()


class Maker:
    """The control plane's part, over the cluster in memory."""

    def __init__(self, cluster, volumes):
        self.cluster = cluster
        self.volumes = volumes

    async def create_hypervolume(self, name):
        if any(header.name == name for _, header in self.cluster._headers()):
            raise VdiExists("it exists")
        self.cluster.create_vdi(name.decode(), HYPERVOLUME_BYTES_MAX, store_policy=1)

    async def delete_volume(self, name):
        vid = next((vid for vid, header in self.cluster._headers() if header.name == name), None)
        if vid is None:
            raise VdiNotFound("no such volume")
        self.cluster.delete_vdi(vid)
        for oid in [oid for oid in self.cluster.objects if oid >> 32 == vid]:
            del self.cluster.objects[oid]

    async def open_elsewhere(self, vid):
        others = (gateway.volumes for gateway in self.cluster.gateways if gateway.volumes is not self.volumes)
        return any(volumes.users(vid) for volumes in others)


class GatewayCase(HypervolumesCase):
    def __init__(self, cluster, volumes):
        self.cluster = cluster
        self.spawn = volumes.spawn
        self.hypervolumes = self._over(volumes)

    def another(self):
        return self._over(Control(self.cluster, self.spawn).volumes)

    def _over(self, volumes):
        return GatewayHypervolumes(volumes, self.cluster, Maker(self.cluster, volumes))


class TestMemoryHypervolumes(HypervolumesKit):
    @pytest.fixture
    def case(self):
        return MemoryCase()


class TestGatewayHypervolumes(HypervolumesKit):
    @pytest.fixture(params=[None, 1], ids=["at-once", "later"])
    async def case(self, request, make_cluster):
        return GatewayCase(*make_cluster(request.param))
