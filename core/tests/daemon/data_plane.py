"""A few data planes in one process, with a ring that the test sets: no cluster driver, no control plane."""

from __future__ import annotations

import functools
import random
from contextlib import asynccontextmanager

import anyio

from sheepdog.builtin.copies import CopiesFactory
from sheepdog.daemon.data.objects.data_path import DataPath
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.fencing import hello_request
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.server import Server
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.executor import ThreadExecutor
from sheepdog.daemon.data.runtime.spawner import Spawner
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.edges.classic_clients.object_requests import ClientRequests
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.daemon.repair.recovery.recovery import Recovery
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.schemes import Schemes
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring


async def _not_understood(node, query):
    """The planes have no census, and answer as a release without these queries does."""
    raise InvalidParameters("unknown question of a census")


async def _no_inspections(oid, placement):
    return {}


class Plane:
    """The data path of one sheep."""

    def __init__(self, transport, store, executor, spawn, *, durable=False, factories=(), start=0):
        self.transport = transport
        self.executor = executor
        self.state = SheepState(Node(NodeId.of("127.0.0.1", 1), 128, 0, 1 << 30))
        self.batcher = Batcher()
        self.stats = Stats()
        self.clock = clock = SystemClock()
        self.dispatcher = Dispatcher(self.state, self.batcher, spawn, clock.monotonic)
        self.peers = PeerPool(
            transport, self.batcher, clock, spawn, ring=lambda: self.state.ring, hello=lambda: hello_request(self.state)
        )
        self.placer = Placer(
            self.state,
            Schemes({"copies": CopiesFactory(), **{str(factory): factory for factory in factories}}, {}),
            self.peers,
        )
        self.store = store
        store = store if isinstance(store, LocalStore) else adapted(store)
        notes = Notes()
        self.scrubber = None  # a test may add one
        alone = ShardObservers()
        observers = ShardObservers(
            corrupt=lambda error: self.scrubber.found(error) if self.scrubber else alone.corrupt(error),
            in_repair=lambda key: self.scrubber is not None and self.scrubber.is_in_repair(key),
            suspects=lambda keys: self.scrubber.suspects(keys) if self.scrubber else set(),
            removed=lambda key: self.recovery.shard_removed(key),
        )
        shards = Shards(store, executor, self.batcher, clock, spawn, notes, observers, durable=durable)
        self.shards = shards
        self.divergent = DivergentObjects(notes, lambda oid, done: self.resync_scheduler.spread(oid, done))
        shared = SharedState(
            self.state, shards, self.placer, self.peers, executor, self.batcher, clock, spawn, _not_understood, notes,
            self.divergent,
        )  # fmt: skip
        self.recovery = Recovery(
            shared, lambda: self.gateway, ring_of=lambda epoch: self.ring_of(epoch),
            announce=lambda epoch: self.announce(epoch), withdraw=lambda _: anyio.lowlevel.checkpoint(),
            inspect_all=_no_inspections,
        )  # fmt: skip
        self.server = Server(self.dispatcher, self.batcher, self.divergent.abandon, None)
        self.path = path = DataPath(
            self.dispatcher, self.placer, self.peers, shards, self.recovery, self.divergent, self.stats, clock,
            notes, start=start, logs=tuple,
        )  # fmt: skip
        self.gateway, self.primary, self.fences = path.gateway, path.primary, path.fences
        self.resync_scheduler, self.objects = path.resync_scheduler, path.objects
        self.references = self.gateway.changes.references
        self.references._drop_first = lambda: True
        self.server.gone.append(self.fences.closed)
        ClientRequests(self.dispatcher, self.gateway, self.stats, self.batcher)
        self.listener = None
        self.node = None

    async def ring_of(self, epoch):
        """No earlier ring is known, unless a test replaces this."""

    async def announce(self, epoch):
        """No member is told, unless a test replaces this."""

    async def listen(self, zone, port=0):
        self.listener = await self.transport.listen(f"127.0.0.1:{port}", self.server.accept)
        port = int(self.listener.addresses[0].rpartition(":")[2])
        self.node = Node(NodeId.of("127.0.0.1", port), 128, zone, 1 << 30)
        self.state.me = self.node

    def join(self, nodes, epoch, copies):
        self.state.copies = copies
        self.state.block_size_shift = 22
        self.state.ctime = 1
        self.state.install(status=ClusterStatus.OK, epoch=epoch, members=tuple(nodes), ring=Ring(nodes))

    async def tick(self):
        clock = SystemClock()
        while True:
            await anyio.sleep(0.02)
            with self.batcher:
                self.peers.tick()
                self.path.tick(clock.monotonic())


@asynccontextmanager
async def planes(count, make_store, make_transport, *, copies=None, durable=False, factories=(), start=0, ports=None):
    """``count`` data planes that know each other, epoch 1.

    :param start: greater than that of the planes that had the same stores and ports before.
    """
    async with ThreadExecutor(4) as executor, anyio.create_task_group() as tasks:
        made = []
        spawn = Spawner()
        tasks.start_soon(spawn.run)
        for zone in range(count):
            plane = Plane(
                make_transport(), make_store(zone), executor, spawn, durable=durable, factories=factories, start=start
            )
            await plane.listen(zone, ports[zone] if ports else 0)
            made.append(plane)
            tasks.start_soon(plane.tick)
        nodes = [plane.node for plane in made]
        for plane in made:
            plane.join(nodes, 1, copies or count)
        try:
            yield made
        finally:
            for plane in made:
                await plane.listener.aclose()
                plane.peers.close()
                plane.server.close()
            tasks.cancel_scope.cancel()


def random_bytes(seed, length):
    return _large(seed, length) if length >= 1 << 20 else random.Random(seed).randbytes(length)


@functools.lru_cache(maxsize=12)
def _large(seed, length):
    """Many tests ask for the same few objects, and making one costs as much as a short test."""
    return random.Random(seed).randbytes(length)
