"""Runs the front end test kit against the NBD server."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import anyio
import anyio.to_thread
import pytest

from sheepdog.api import TcpTransport
from sheepdog.client.nbd import NbdClient
from sheepdog.testing.kits.frontend import FrontEndClient, FrontEndKit, make_context
from sheepdog_frontend_nbd import sheepdog_frontend


@pytest.fixture(params=[("asyncio", {"use_uvloop": True}), ("trio", {})], ids=["uvloop", "trio"])
def anyio_backend(request):
    return request.param


class KitClient(FrontEndClient):
    def __init__(self, client):
        self._client = client

    async def read(self, offset, length):
        return await anyio.to_thread.run_sync(self._client.read, offset, length, abandon_on_cancel=True)

    async def write(self, offset, data):
        await anyio.to_thread.run_sync(self._client.write, offset, data, abandon_on_cancel=True)

    async def aclose(self):
        await anyio.to_thread.run_sync(self._client.disconnect)


class _NbdKit(FrontEndKit):
    bad_options = (
        "nonsense", "127.0.0.1:port", "127.0.0.1:70000", "unix:", "::1:10809",
        "127.0.0.1:0,color=blue", "127.0.0.1:0,max-connections=0", "127.0.0.1:0,max-connections=many",
        "127.0.0.1:0,read-only=yes", "127.0.0.1:0,tls=require", "127.0.0.1:0,tls=maybe",
        "127.0.0.1:0,tls-cert=/nowhere",
        "127.0.0.1:0,tls-cert=/nowhere,tls-key=/nowhere", "127.0.0.1:0,tls-ca=/nowhere",
        "127.0.0.1:0,volume",
    )  # fmt: skip

    def make(self, options):
        return sheepdog_frontend(options)

    async def open(self, address, name):
        client = await anyio.to_thread.run_sync(partial(NbdClient.connect, address))
        await anyio.to_thread.run_sync(client.go, name)
        return KitClient(client)


class TestOverTcp(_NbdKit):
    async def test_requests_are_batched(self, volumes):
        """A client without TLS also makes its requests inside the node's batch, so that they share flushes."""

        class Batch:
            def __enter__(self):
                volumes.calls.append("begin")

            def __exit__(self, *_):
                volumes.calls.append("end")

        transport = TcpTransport()
        context = replace(make_context(volumes, transport), batch=Batch())
        async with anyio.create_task_group() as group:
            client = await self.open((await group.start(self.make(self.options).serve, context))[0], "disk")
            await client.write(0, b"x")
            assert volumes.calls[-3:] == ["begin", "write", "end"]
            await client.aclose()
            group.cancel_scope.cancel()
        await transport.aclose()


class TestOverUnixSocket(_NbdKit):
    @pytest.fixture(autouse=True)
    def _socket(self, tmp_path):
        self.options = f"unix:{tmp_path}/nbd.sock"
