"""The Corosync driver against the conformance kit and real daemons."""

from __future__ import annotations

import itertools
import threading
from contextlib import ExitStack
from dataclasses import replace

import anyio
import pytest
from anyio.to_thread import run_sync

from sheepdog.testing.kits.cluster import (
    PATIENCE_S,
    ClusterFactory,
    ClusterKit,
    payloads,
    settle,
    start_members,
    timing_bound,
)
from sheepdog.testing.kits.cluster_worker import driver_cluster
from sheepdog.testing.kits.service import LONG_S, KitService, ServiceKit, StartServers, StartService
from sheepdog.testing.processes.corosync import start_corosync
from sheepdog_cluster_corosync.driver import CorosyncDriver
from sheepdog_cluster_corosync.options import CorosyncOptions
from sheepdog_cluster_corosync.ring import Members

pytestmark = pytest.mark.service

COUNTER = itertools.count()


@pytest.fixture(params=["asyncio", "trio"])
def anyio_backend(request: pytest.FixtureRequest) -> str:
    return str(request.param)


class TestCorosync(ClusterKit, ServiceKit):
    """All guarantees of the contract. A member talks to the daemon of its host, and to no other one."""

    unreachable = "corosync (is not running|does not answer)"

    @timing_bound
    @pytest.mark.anyio
    async def test_each_server_fails(self, start_servers: StartServers) -> None:
        """Sessions outlive a restart of any daemon, also of their own; what is said meanwhile waits for its host."""
        servers = await run_sync(start_servers, 3)
        async with anyio.create_task_group() as tasks:
            members = await start_members(tasks, 2, lambda: servers.all(LONG_S))
            for index, server in enumerate(servers.servers):
                await run_sync(server.stop)
                async with anyio.create_task_group() as saying:
                    saying.start_soon(members[index % 2].broadcast, b"%d" % index)
                    await run_sync(server.start)
                    await run_sync(server.wait)
            await settle(members, b"mark")
            tasks.cancel_scope.cancel()

        for member in members:
            assert payloads(member) == [b"0", b"1", b"2", b"mark"] and member.lost is None

    @pytest.fixture
    def cluster_factory(self, corosync, here, anyio_backend_name, session_scale) -> ClusterFactory:
        backend = {"asyncio": "uvloop", "trio": "trio"}[anyio_backend_name]
        return lambda: driver_cluster(
            "sheepdog_cluster_corosync",
            f"{next(COUNTER)},timeout={3000 * session_scale},netns={corosync.namespace}",
            backend=backend,
            pause_s=4.5,
            blip_s=0.1,
            here=here,
        )

    @pytest.fixture
    def start_service(self, tmp_path, connect) -> StartService:
        places = itertools.cycle((1, 0, 2))

        with ExitStack() as stack:

            def start(count: int) -> KitService:
                servers = start_corosync(tmp_path, stack, count)

                def driver(session_s, servers, connect_s) -> CorosyncDriver:
                    def join(options, tell):
                        running = [server for server in servers if server.process is not None] or servers
                        place = running[next(places) % len(running)]
                        return connect(replace(options, namespace=place.namespace), tell)

                    return CorosyncDriver(CorosyncOptions("x", session_s, connect_timeout_s=connect_s), join)

                def spoil() -> None:
                    """Acts as another program in the group, which sends a message whenever the group changes."""
                    there = threading.Event()

                    def greet(tidings) -> None:
                        if isinstance(tidings, Members):
                            there.set()
                            stranger.send(b"something else")

                    stranger = connect(CorosyncOptions("x", namespace=servers[0].namespace), greet)
                    assert there.wait(PATIENCE_S)

                return KitService(servers, driver, spoil)

            yield start
