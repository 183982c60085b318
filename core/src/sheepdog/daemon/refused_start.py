"""Tells the cluster why a sheep does not start, so that ``dog cluster health`` shows it on the other hosts."""

from __future__ import annotations

from contextlib import suppress

import anyio

from sheepdog import plugins
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.control.cluster.refusals import tell_refusal
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.spawner import Spawner
from sheepdog.daemon.data.storage.disk_identity import peers_of
from sheepdog.daemon.data.storage.identity_files import read_host_file, read_identity
from sheepdog.errors import SheepdogError
from sheepdog.model.node import NodeId
from sheepdog.toolkit.net.streams import split_address


def report_refusal(config: SheepConfig, reason: str) -> None:
    """Sends ``reason`` to the members that this host remembers, and waits a few seconds at most. Never fails."""
    with suppress(SheepdogError, ValueError):
        host_file = read_host_file(config)
        if host_file is not None:
            address, peers = host_file.address, host_file.peers.split()
        elif (stored := read_identity(config.base)) is not None:
            address, peers = stored[0].address, peers_of(stored[0])
        else:
            return
        anyio.run(_tell, config, [NodeId.of(*split_address(peer)[:2]) for peer in peers], address, reason)


async def _tell(config: SheepConfig, members: list[NodeId], address: str, reason: str) -> None:
    transport, spawn = plugins.make_transport(config.transport), Spawner()
    peers = PeerPool(transport, Batcher(), SystemClock(), spawn)
    try:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(spawn.run)
            await tell_refusal(peers, members, address, reason)
            tasks.cancel_scope.cancel()
    finally:
        peers.close()
        await transport.aclose()
