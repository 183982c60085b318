"""The checks that every front end passes."""

from __future__ import annotations

from functools import partial

import anyio.to_thread
import pytest
from tests.support.nvme_host import HOST_NQN, NvmeHost

from sheepdog.testing.fakes.host_paths import MemoryHostPaths
from sheepdog.testing.kits.frontend import FrontEndClient, FrontEndKit

SPAN = 4096  # the kit stays within so many bytes


@pytest.fixture(params=[("asyncio", {"use_uvloop": True}), ("trio", {})], ids=["uvloop", "trio"])
def anyio_backend(request):
    return request.param


class BlockClient(FrontEndClient):
    """Turns the kit's byte ranges into whole blocks."""

    def __init__(self, host: NvmeHost) -> None:
        self._host = host

    async def read(self, offset, length):
        data = await anyio.to_thread.run_sync(self._host.read, 0, SPAN, abandon_on_cancel=True)
        return data[offset : offset + length]

    async def write(self, offset, data):
        blocks = bytearray(await self.read(0, SPAN))
        blocks[offset : offset + len(data)] = data
        await anyio.to_thread.run_sync(self._host.write, 0, bytes(blocks), abandon_on_cancel=True)

    async def aclose(self):
        self._host.close()


class TestNvme(FrontEndKit):
    bad_options = (
        "nonsense", "127.0.0.1:70000", "unix:4420", "::1:4420", "0,color=blue", "0,queues=0", "0,queues=65",
        "0,queues", "0,require-secret=yes", "0,advertise=", "0,advertise=storage.example",
        "0,advertise=10.0.0.1:0", "0,max-connections=many",
    )  # fmt: skip

    @pytest.fixture(autouse=True)
    def _attached(self, volumes, with_paths):
        self.paths = MemoryHostPaths(volumes)
        self.with_paths = with_paths

    def make(self, options):
        return self.with_paths(options, self.paths)

    async def open(self, address, name):
        subsystem = self.paths.attach(name, HOST_NQN)
        return BlockClient(await anyio.to_thread.run_sync(partial(NvmeHost, address, subsystem)))
