"""Two NVMe front ends that serve the same volumes in memory, as two nodes of a cluster would."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest
from anyio.from_thread import start_blocking_portal
from tests.support.nvme_host import HOST_NQN, TIMEOUT_S, NvmeHost, NvmeQueue

from sheepdog.api import FrontEnd
from sheepdog.testing.fakes.host_paths import MemoryHostPaths
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.frontend import serving
from sheepdog_frontend_nvme import namespace, server, sheepdog_frontend

MiB = 1 << 20


class WithPaths(FrontEnd):
    """The front end, with these attachments in its context."""

    def __init__(self, options: str, paths: MemoryHostPaths) -> None:
        self._front_end = sheepdog_frontend(options)
        self._paths = paths

    async def serve(self, context, *, task_status):
        await self._front_end.serve(replace(context, host_paths=self._paths), task_status=task_status)


class Nodes:
    """The volume ``disk`` is attached to the usual host. The front ends run on another thread."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._portal = stack.enter_context(start_blocking_portal("asyncio", {"use_uvloop": True}))
        self.volumes = MemoryVolumes()
        self.volumes.create("disk", 16 * MiB)
        self.paths = MemoryHostPaths(self.volumes)
        self.nqn = self.paths.attach("disk", HOST_NQN)
        self.addresses: list[str] = []
        self.start()
        self.start()

    def start(self, settings: str = "") -> int:
        """Starts another node, and returns its index."""
        manager = serving(WithPaths(f"127.0.0.1:0{settings}", self.paths), self.volumes)
        self.addresses.append(self._stack.enter_context(self._portal.wrap_async_context_manager(manager))[0])
        return len(self.addresses) - 1

    def host(self, node: int = 0, subsystem: str | None = None, **options) -> NvmeHost:
        return self._stack.enter_context(NvmeHost(self.addresses[node], subsystem or self.nqn, **options))

    def queue(self, node: int = 0, **options) -> NvmeQueue:
        queue = NvmeQueue(self.addresses[node], **options)
        self._stack.callback(queue.close)
        return queue

    def call(self, function, *arguments):
        """Calls a function on the event loop."""
        return self._portal.call(function, *arguments)

    @staticmethod
    def until(condition) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.002)


@pytest.fixture
def with_paths() -> type[WithPaths]:
    return WithPaths


@pytest.fixture
def nodes(monkeypatch, caplog) -> Iterator[Nodes]:
    monkeypatch.setattr(server, "TICK_S", 0.01)
    monkeypatch.setattr(namespace, "BACK_OFF_S", (0.01, 0.02))
    with ExitStack() as stack:
        made = Nodes(stack)
        yield made
    assert (made.volumes.open_count, made.paths.paths) == (0, [])
    assert not [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR]
