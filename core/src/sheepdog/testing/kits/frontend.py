"""Conformance kit of the front end contract.

A plugin's test file subclasses ``FrontEndKit`` and says how its front end is made and how a client of its protocol uses
a volume; it inherits a check for each sentence of the contract::

    class TestMine(FrontEndKit):
        bad_options = ("nonsense", "127.0.0.1:0,color=blue")

        def make(self, options): return MyFrontEnd(options)

        async def open(self, address, name): return await MyClient.connect(address, name)

The volumes are ``MemoryVolumes``; the network is the real one, on 127.0.0.1 with ports of the system's choice.
"""

from __future__ import annotations

import logging
import random
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from time import monotonic, time
from typing import ClassVar, TypeVar

import anyio
import anyio.abc
import anyio.to_thread
import pytest

from sheepdog.contracts.frontend import FrontEnd, FrontEndContext
from sheepdog.contracts.measurements import Measure, nothing_measured
from sheepdog.contracts.orders import Orders
from sheepdog.contracts.overview import Overview
from sheepdog.contracts.services import Services, Volumes
from sheepdog.contracts.transport import Transport
from sheepdog.errors import ConfigError, TransportError
from sheepdog.testing.fakes.orders import MemoryOrders, MemoryOverview
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.transport import until as until
from sheepdog.toolkit.net.tcp import TcpTransport

DEADLINE_S = 20.0
MiB = 1024 * 1024
T = TypeVar("T")


class SystemClock:
    """The clock of the machine."""

    def monotonic(self) -> float:
        return monotonic()

    def time(self) -> float:
        return time()


class ThreadExecutor:
    """Worker threads by way of anyio."""

    def submit(self, work: Callable[[], T], done: Callable[[Exception | None, T | None], None]) -> None:
        """Runs the work inline, because front ends submit only small pieces."""
        try:
            result = work()
        except Exception as error:
            done(error, None)
        else:
            done(None, result)

    async def run(self, work: Callable[[], T]) -> T:
        return await anyio.to_thread.run_sync(work, abandon_on_cancel=True)


def make_context(
    volumes: Volumes,
    transport: Transport,
    measure: Measure = nothing_measured,
    overview: Overview | None = None,
) -> FrontEndContext:
    """A front end's context, with the real clock and threads. ``MemoryVolumes`` also get management commands."""
    services = Services(SystemClock(), random.Random(1), ThreadExecutor(), transport)
    orders = MemoryOrders(volumes) if isinstance(volumes, MemoryVolumes) else Orders()
    return FrontEndContext(services, volumes, measure, overview or MemoryOverview(), orders)


@asynccontextmanager
async def serving(
    front_end: FrontEnd,
    volumes: Volumes,
    transport: Transport | None = None,
    measure: Measure = nothing_measured,
    overview: Overview | None = None,
) -> AsyncIterator[tuple[str, ...]]:
    """Runs the front end for the duration of the block, and yields its addresses."""
    network = transport if transport is not None else TcpTransport()
    context = make_context(volumes, network, measure, overview)
    try:
        async with anyio.create_task_group() as group:
            yield await group.start(front_end.serve, context)
            group.cancel_scope.cancel()
    finally:
        if transport is None:
            with anyio.CancelScope(shield=True):
                await network.aclose()


class FrontEndClient(ABC):
    """A client that has a volume open through the front end."""

    @abstractmethod
    async def read(self, offset: int, length: int) -> bytes:
        """Reads from the volume."""

    @abstractmethod
    async def write(self, offset: int, data: bytes) -> None:
        """Writes to the volume, and returns when the write is complete."""

    @abstractmethod
    async def aclose(self) -> None:
        """Closes the connection cleanly."""


async def connect(address: str) -> anyio.abc.ByteStream:
    """A plain connection to an address as transports write it."""
    if address.startswith("unix:"):
        return await anyio.connect_unix(address.removeprefix("unix:"))
    host, _, port = address.rpartition(":")
    return await anyio.connect_tcp(host.strip("[]"), int(port))


async def drained(stream: anyio.abc.ByteStream) -> bytes:
    """Everything the other side sends until it closes the connection."""
    data = b""
    with anyio.fail_after(DEADLINE_S), suppress(anyio.BrokenResourceError):
        async for chunk in stream:
            data += chunk
    return data


class FrontEndKit(ABC):
    """See the module. Runs on the event loops that the fixture ``anyio_backend`` lists."""

    pytestmark: ClassVar = pytest.mark.anyio

    options: ClassVar[str] = "127.0.0.1:0"  # make the front end listen on a free port
    bad_options: ClassVar[Sequence[str]] = ("nonsense",)

    @abstractmethod
    def make(self, options: str) -> FrontEnd:
        """The front end, as the plugin's hook makes it."""

    @abstractmethod
    async def open(self, address: str, name: str) -> FrontEndClient:
        """A client with that volume open."""

    def at(self, address: str) -> str:
        """Options that make the front end listen at an address that another one reported."""
        return address

    @pytest.fixture
    def volumes(self) -> MemoryVolumes:
        volumes = MemoryVolumes()
        volumes.create("disk", 8 * MiB)
        return volumes

    async def test_serves_a_volume(self, volumes: MemoryVolumes) -> None:
        """What a client writes is in the volume, and what is in the volume a client reads."""
        async with serving(self.make(self.options), volumes) as addresses:
            assert addresses
            client = await self.open(addresses[0], "disk")
            await client.write(1000, b"through the front end")

            assert volumes.content("disk")[1000:1021] == b"through the front end"
            assert await client.read(998, 5) == b"\0\0thr"
            await client.aclose()
            await until(lambda: volumes.open_count == 0, "the volume to be closed")

    async def test_vanished_client_leaves_nothing_open(self, volumes: MemoryVolumes) -> None:
        """The volume of a client that is gone is closed, even if requests were in flight."""
        async with serving(self.make(self.options), volumes) as addresses:
            client = await self.open(addresses[0], "disk")
            volumes.hold()
            async with anyio.create_task_group() as group:
                group.start_soon(client.read, 0, 512)
                await until(lambda: volumes.held, "a request in flight")
                group.cancel_scope.cancel()
            await client.aclose()
            volumes.let_go()

            await until(lambda: volumes.open_count == 0, "the volume to be closed")

    async def test_cancelled_closes_everything(self, volumes: MemoryVolumes) -> None:
        """When it is cancelled, it disconnects its clients, closes their volumes and releases its address."""
        async with serving(self.make(self.options), volumes) as addresses:
            client = await self.open(addresses[0], "disk")
            await client.write(0, b"x")
            silent = await connect(addresses[0])

        assert volumes.open_count == 0
        await drained(silent)  # ends
        await silent.aclose()
        await client.aclose()
        async with serving(self.make(self.at(addresses[0])), volumes) as again:
            assert again == addresses

    async def test_busy_address_is_a_transport_error(self, volumes: MemoryVolumes) -> None:
        """An address that is in use is a TransportError, and ``started`` is not called."""
        async with serving(self.make(self.options), volumes) as addresses:
            second = self.make(self.at(addresses[0]))
            started: list[object] = []
            transport = TcpTransport()

            class Status:
                def started(self, value: object = None) -> None:
                    started.append(value)

            with pytest.raises(TransportError):
                await second.serve(make_context(volumes, transport), task_status=Status())
            await transport.aclose()
            assert not started

    async def test_bad_options_are_config_errors(self, volumes: MemoryVolumes) -> None:
        """Invalid options are a ConfigError, from the constructor or from ``serve``."""
        for options in self.bad_options:
            context = make_context(volumes, TcpTransport())
            with pytest.raises(ConfigError):
                await self.make(options).serve(context, task_status=anyio.TASK_STATUS_IGNORED)

    @pytest.mark.parametrize("seed", range(6))
    async def test_garbage_costs_one_connection(
        self, volumes: MemoryVolumes, seed: int, caplog: pytest.LogCaptureFixture
    ) -> None:
        """Garbage closes its own connection or is ignored, and affects nothing else."""
        generator = random.Random(seed)
        garbage = [
            generator.randbytes(generator.randrange(1, 2000)),
            bytes(generator.randrange(1, 5000)),
            b"\xff" * generator.randrange(1, 5000),
            b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
            generator.randbytes(100_000),
        ]
        with caplog.at_level(logging.ERROR):
            async with serving(self.make(self.options), volumes) as addresses:
                good = await self.open(addresses[0], "disk")
                for data in garbage:
                    async with await connect(addresses[0]) as stream:
                        with suppress(anyio.BrokenResourceError, OSError):  # closed already
                            await stream.send(data)
                            await stream.send_eof()
                            await drained(stream)
                await good.write(5, b"still there")

                assert await good.read(5, 11) == b"still there"
                await good.aclose()
                fresh = await self.open(addresses[0], "disk")
                await fresh.aclose()
                await until(lambda: volumes.open_count == 0, "volumes to be closed")
        assert not [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
