"""A whole cluster in one process, in virtual time, repeatable from one seed.

``simulate(seed, scenario)`` runs ``await scenario(simulation)`` under trio with a virtual clock and a seeded scheduler.
Each sheep is the real ``daemon.sheep.Sheep`` on an in-memory network, cluster service and disk; its worker threads are
replaced by an executor that does the work after a random virtual delay. A failure says which seed repeats it. ::

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3)
        client = simulation.client("vm0")
        ...
        await simulation.kill(1)
        await simulation.restart(1)

    simulate(7, scenario)

``await simulation.settled()`` waits until recovery and all resyncs have finished.

Everything random comes from the seed. Hashes of texts and bytes differ from process to process unless PYTHONHASHSEED is
set, so code under simulation must not iterate sets of them where the order shows.
"""

from __future__ import annotations

import gc
import logging
import os
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

import trio
from tests.support.fakes.cluster import MemoryCluster
from tests.support.fakes.store import MemoryMedium, MemoryStore
from tests.support.fakes.transport import MemoryNetwork
from tests.support.simulation import virtual_time
from tests.support.simulation.bugs import raising_logged_bugs
from tests.support.simulation.client import SimulatedClient
from tests.support.simulation.host_parts import (
    START_TIME,
    SimulatedClock,
    SimulatedExecutor,
    SimulatedNotes,
    SimulatedStoreDirectory,
)
from tests.support.simulation.networks import TwoNetworks
from tests.support.simulation.stores import SimulatedStore
from tests.support.simulation.virtual_time import VirtualClock, VirtualTimers

from sheepdog.builtin.copies import sheepdog_redundancy
from sheepdog.contracts.redundancy import RedundancyFactory
from sheepdog.contracts.services import Services
from sheepdog.contracts.store import REPLICA, ShardKey, StoreOptions
from sheepdog.contracts.transport import Transport
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.control.cluster.disk_list import with_disks
from sheepdog.daemon.control.modules.loading import Hooks
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.daemon.identity import Identity
from sheepdog.daemon.sheep import Sheep, SheepParts
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.node import Node, NodeId, VnodeMode
from sheepdog.plugins import installed_modules
from sheepdog.testing.kits.store_tools import get
from sheepdog.wire.header import FLAG_WRITE, Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.payloads import ClusterRequest

logger = logging.getLogger(__name__)

T = TypeVar("T")

MiB = 1024 * 1024
PORT = 7000
DISK = "/simulated/obj"
NODE_SPACE = 64 * 1024 * MiB
SETTLE_S = 300.0  # virtual; after that the cluster counts as stuck
IDLE_S = 60.0  # virtual; longer than a sheep waits for another one's answer
RECOVERY_DELAY_S = 1.5  # of the setup init: short, so that runs see both the grace period and the rebuild after it
GARBAGE_BYTES_MAX = 256 * MiB  # of simulations that have ended
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
DRIVER_TIMES = {"classic": {}, "init": {"session_s": 5.0, "detection_s": 8.5, "join_s_max": 3.0}}  # init: as Raft


class SimulationFailed(AssertionError):
    """The seed in the message repeats the failure."""


def simulate(seed: int, scenario: Callable[[Simulation], Awaitable[T]], **options: Any) -> T:  # Any: of Simulation
    """The result of ``scenario`` in a fresh world made of ``seed``.

    :raises SimulationFailed: whatever went wrong is its cause.
    """
    scheduler: Any = trio._core._run  # Any: two private switches, for want of public ones
    before = scheduler._ALLOW_DETERMINISTIC_SCHEDULING
    scheduler._ALLOW_DETERMINISTIC_SCHEDULING = True
    scheduler._r.seed(seed)

    async def main() -> T:
        async with Simulation(seed, **options) as simulation:
            result = await scenario(simulation)
            simulation.check()
        return result

    try:
        with raising_logged_bugs():
            return virtual_time.run(main)
    except Exception as error:
        raise SimulationFailed(f"seed {seed}: {_first_line(error)}") from error
    finally:
        scheduler._ALLOW_DETERMINISTIC_SCHEDULING = before
        _tidy_up()


_tidied = [0]  # resident bytes after the last collection


def _tidy_up() -> None:
    """Collects ended simulations. Each is a cycle of few large objects, and the collector only counts objects."""
    if _resident_bytes() - _tidied[0] > GARBAGE_BYTES_MAX:
        gc.collect()
        _tidied[0] = _resident_bytes()


def _resident_bytes() -> int:
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * PAGE_BYTES
    except OSError:
        return 0  # not Linux: leave it to the collector


def _first_line(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    lines = str(error).splitlines()
    return f"{type(error).__name__}: {lines[0] if lines else ''}"


class SimulatedSheep:
    """One machine: its disk outlives the sheep that runs on it."""

    def __init__(self, simulation: Simulation, number: int, *, gateway: bool = False) -> None:
        self.simulation = simulation
        self.number = number
        self.gateway = gateway
        self.host = f"10.0.{number // 250}.{number % 250 + 1}"
        self.io_host = self.host.replace("10.0.", "10.1.", 1)  # on the second network, if there is one
        identity = NodeId.of(self.host, PORT)
        if simulation.second_network:
            identity = NodeId.of(self.host, PORT, self.io_host, PORT)
        self.node = Node(identity, 0, number) if gateway else Node(identity, 128, number, NODE_SPACE)
        self.medium = MemoryMedium()
        self.paths: list[str] = list(simulation.disks)
        self.storedir = SimulatedStoreDirectory(simulation.mode)
        self.notes = SimulatedNotes()
        self.identity = Identity()
        self.witness = False  # for a gateway
        self.modules: Hooks | None = None  # by default those that are installed
        self.resume_after_s = 0
        self.disk_class = ""  # of all its disks
        self.recovery_delay_s = simulation.recovery_delay_s
        self.clock = SimulatedClock()
        self.sheep: Sheep | None = None
        self._scope: trio.CancelScope | None = None
        self._executor: SimulatedExecutor | None = None
        self._ended = trio.Event()

    @property
    def address(self) -> str:
        return f"{self.host}:{PORT}"

    @property
    def running(self) -> bool:
        return self.sheep is not None

    def open_store(self) -> MemoryStore:
        """A store on this machine's disk, for the sheep or for a checker."""
        return SimulatedStore(StoreOptions(tuple(self.paths)), self.medium)

    def open_local_store(self) -> LocalStore:
        """The store for the sheep. By default it has neither checksums nor a log."""
        return adapted(self.open_store())

    async def start(self) -> None:
        """Starts a sheep on this machine, and waits until it listens."""
        assert self.sheep is None, f"node {self.number} runs already"
        simulation = self.simulation
        rng = simulation.fork_random()
        executor = SimulatedExecutor(simulation.network.timers, simulation.fork_random())
        transport: Transport = simulation.network.transport(self.host)
        listen: tuple[str, ...] = (self.address,)
        if simulation.second_network:
            transport = TwoNetworks(transport, simulation.network.transport(self.io_host), self.io_host)
            listen = (self.address, f"{self.io_host}:{PORT}")
        services = Services(self.clock, rng, executor, transport)
        store = None if self.gateway else self.open_local_store()
        node = self.node
        if store is not None and simulation.mode is VnodeMode.DISK:
            node = with_disks(node, store.weights())
        parts = SheepParts(
            services=services,
            driver=simulation.cluster.driver(),
            storedir=self.storedir,
            store=store,
            store_name="plain",
            store_names=("plain",),
            make_store=lambda name: self.open_local_store(),
            redundancies=simulation.redundancies,
            modules=installed_modules() if self.modules is None else self.modules,
            listen=listen,
            notes=self.notes,
            identity=self.identity,
        )
        config = SheepConfig(
            base="/simulated", disks=tuple(self.paths), nosync=simulation.nosync, vnode_mode=simulation.mode,
            gateway=self.gateway, resume_after_s=self.resume_after_s, recovery_delay_s=self.recovery_delay_s,
            disk_classes=(("/", self.disk_class),), witness=self.witness,
        )  # fmt: skip
        self.sheep = Sheep(node, config, parts)
        self._executor = executor
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        await simulation.nursery.start(self._run, self.sheep, self._scope, self._ended)

    async def _run(
        self,
        sheep: Sheep,
        scope: trio.CancelScope,
        ended: trio.Event,
        *,
        task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED,  # Any: addresses
    ) -> None:
        try:
            with scope:
                await sheep.run(task_status=task_status)
            if not scope.cancelled_caught:
                raise AssertionError(f"node {self.number} ended by itself: {sheep._reason or sheep.exit_code}")
        finally:
            ended.set()

    async def plug(self, path: str, weight_bytes: int) -> None:
        """Adds a disk with the weight of one of that size."""
        assert self.sheep is not None
        self.simulation.trace(f"plug {self.number} {path}")
        self.paths.append(path)
        self.medium.weigh(path, weight_bytes)
        await self.sheep.backend.plug(path)

    async def unplug(self, path: str) -> None:
        """Removes one of several disks."""
        assert self.sheep is not None
        self.simulation.trace(f"unplug {self.number} {path}")
        self.paths.remove(path)
        await self.sheep.backend.unplug(path)

    async def kill(self, *, power: bool = False) -> None:
        """Kills the sheep at any point of its work. With ``power``, its disk also loses what was not flushed."""
        assert self.sheep is not None and self._scope is not None and self._executor is not None
        simulation = self.simulation
        simulation.trace(f"kill {self.number}{' (power)' if power else ''}")
        self._executor.dead = True
        simulation.network.kill(self.host)
        simulation.network.kill(self.io_host)
        if any(node.id == self.node.id for node in simulation.cluster.view):
            simulation.cluster.kill(self.node.id)
        self._scope.cancel()
        self.sheep = None
        await self._ended.wait()
        self.notes.ended(power=power)
        if power:
            self.medium.lose_power(simulation.random)


class Simulation:
    """The world: ``nodes``, a network, a cluster service, virtual time and one source of randomness.

    :param latency_s: of each write on the network.
    :param tear: probability that a delivery is torn.
    :param nosync: sheep run with ``-n``; by default they do in the classic setup only.
    :param disks: of each sheep at first.
    :param mode: what vnodes belong to.
    :param second_network: sheep have a second interface for their traffic among each other (``-i``).
    :param redundancies: what the sheep know besides copies.
    :param setup: ``classic``, or ``init`` for what ``sheep init`` makes: durable writes, a driver as slow as Raft, and
        a first sheep that is formatted before the others join. SHEEPDOG_TEST_SETUP, else ``classic``, by default.
    :param thin: ``format`` makes a thin cluster; by default it does with the setup ``init``.
    :param recovery_delay_s: the grace period of a sheep that leaves; by default a short one with the setup ``init``.
    """

    def __init__(
        self,
        seed: int,
        *,
        second_network: bool = False,
        latency_s: tuple[float, float] = (0.0001, 0.003),
        tear: float = 0.05,
        cluster_delay_s: float = 0.01,
        nosync: bool | None = None,
        disks: Sequence[str] = (DISK,),
        mode: VnodeMode = VnodeMode.NODE,
        redundancies: Sequence[RedundancyFactory] = (),
        setup: str | None = None,
        thin: bool | None = None,
        recovery_delay_s: float | None = None,
    ) -> None:
        self.setup = setup or os.environ.get("SHEEPDOG_TEST_SETUP", "classic")
        self.thin = self.setup == "init" if thin is None else thin
        self.recovery_delay_s = RECOVERY_DELAY_S if self.setup == "init" else 0.0
        if recovery_delay_s is not None:
            self.recovery_delay_s = recovery_delay_s
        self._formatted = False
        self.seed = seed
        self.redundancies = {"copies": sheepdog_redundancy()}
        self.redundancies |= {f"plugin{number}": factory for number, factory in enumerate(redundancies)}
        self.disks = tuple(disks)
        self.mode = mode
        self.random = random.Random(seed)
        self.network = MemoryNetwork(self.fork_random(), latency_s=latency_s, tear=tear)
        times = DRIVER_TIMES[self.setup]
        self.cluster = MemoryCluster(seed=self.random.getrandbits(32), delay_s_max=cluster_delay_s, **times)
        self.nosync = self.setup == "classic" if nosync is None else nosync
        self.second_network = second_network
        self.nodes: list[SimulatedSheep] = []
        self.clients: list[SimulatedClient] = []
        self.history: list[tuple[float, str]] = []
        self.nursery: trio.Nursery
        self._manager: Any = None  # Any: trio's type for it is private

    async def __aenter__(self) -> Simulation:
        if isinstance(clock := trio.lowlevel.current_clock(), VirtualClock):
            self.network.timers = VirtualTimers(clock)
        self._manager = trio.open_nursery()
        self.nursery = await self._manager.__aenter__()
        await self.network.timers.start()
        return self

    async def __aexit__(self, *exc_info: Any) -> Any:  # Any: what a context manager gets and gives
        self.nursery.cancel_scope.cancel()
        try:
            return await self._manager.__aexit__(*exc_info)
        finally:
            with trio.CancelScope(shield=True):
                await self.network.aclose()

    def fork_random(self) -> random.Random:
        """A separate random generator for one part, so that the parts do not disturb each other."""
        return random.Random(self.random.getrandbits(64))

    def trace(self, event: str) -> None:
        """Remembers what happened when; two runs from one seed have the same history."""
        self.history.append((round(trio.current_time(), 9), event))
        logger.debug("%.6f %s", trio.current_time(), event)

    def check(self) -> None:
        """Raises the first failure that has occurred in the background."""
        if self.network.failures:
            raise self.network.failures[0]

    # ---- nodes

    async def start(self, count: int, *, gateways: bool = False) -> None:
        """Starts ``count`` more sheep and waits until they are members. As ``gateways`` they store nothing.

        With the setup ``init`` only the first sheep runs until ``format``.
        """
        new = [SimulatedSheep(self, len(self.nodes) + number, gateway=gateways) for number in range(count)]
        self.nodes += new
        if self.setup == "init" and not self._formatted:
            new = [node for node in new if node.number == 0]
        await self._join(new)

    async def _join(self, nodes: Sequence[SimulatedSheep]) -> None:
        for node in nodes:
            await node.start()
            if self.setup == "init":
                await self.until(self._all_joined, f"sheep {node.number} to join")
        await self.until(self._all_joined, "all sheep to join")

    def _all_joined(self) -> bool:
        running = self.running()
        return all(node.sheep is not None and len(node.sheep.state.members) == len(running) for node in running)

    def running(self) -> list[SimulatedSheep]:
        return [node for node in self.nodes if node.running]

    async def kill(self, number: int, *, power: bool = False) -> None:
        await self.nodes[number].kill(power=power)

    async def restart(self, number: int) -> None:
        self.trace(f"start {number}")
        await self.nodes[number].start()

    def isolate(self, number: int) -> None:
        """Cuts the node off from all hosts and from the cluster service, until ``heal``."""
        self.trace(f"isolate {number}")
        hosts = [node.host for node in self.nodes if node.number != number]
        self.network.isolate(self.nodes[number].host, hosts + [client.host for client in self.clients])
        self.cluster.partition(self.nodes[number].node.id)

    def heal(self) -> None:
        """Ends all partitions."""
        self.trace("heal")
        self.network.heal()
        self.cluster.heal()

    # ---- waiting

    async def until(self, condition: Callable[[], object], what: str, limit_s: float = SETTLE_S) -> None:
        """Waits until ``condition()`` is true.

        :raises AssertionError: not within ``limit_s`` virtual seconds.
        """
        deadline = trio.current_time() + limit_s
        while not condition():
            self.check()
            if trio.current_time() > deadline:
                raise AssertionError(f"after {limit_s:.0f} virtual seconds still waiting for {what}; {self.describe()}")
            await trio.sleep(0.05)

    def is_settled(self) -> bool:
        """Whether all running sheep are in one epoch, have recovered, and have no object that needs a resync."""
        running = self.running()
        sheep = [node.sheep for node in running if node.sheep is not None]
        if not sheep or len({one.state.epoch for one in sheep}) != 1:
            return False
        members = [node.node.id for node in running]
        return all(
            one.state.status is ClusterStatus.OK
            and sorted(node.id for node in one.state.ring.nodes) == members
            and not one.recovery.status().in_recovery
            and not one.divergent.oids
            for one in sheep
        )

    async def settled(self) -> None:
        """Waits until ``is_settled`` holds, and holds again a second later."""
        await self.until(self.is_settled, "the cluster to recover")
        await trio.sleep(1)
        await self.until(self.is_settled, "the cluster to recover")

    def leftovers(self) -> list[str]:
        """The request state that each sheep still holds. It should be empty when no request is in flight."""
        found = []
        for node in self.nodes:
            if node.sheep is None:
                continue
            sheep = node.sheep
            for what, value in (
                ("object queues", len(sheep.primary.queues)),
                ("changes", sheep.gateway.changes_in_flight),
                ("requests that wait", len(sheep.gateway.parked)),
                ("requests of clients", sheep.stats.gateway.active),
                ("requests of sheep", sheep.stats.peer.active),
                ("incomplete changes", sheep.divergent.in_flight),
                ("objects to resync", len(sheep.divergent.oids)),
                ("applied changes", sum(len(connection.applied) for connection in sheep.server.connections)),
            ):
                if value:
                    found.append(f"node {node.number}: {value} {what}")
        return found

    async def idle(self) -> None:
        """Waits until no request is in flight, and no sheep holds state of earlier ones.

        :raises AssertionError: a sheep still does after ``IDLE_S``.
        """
        deadline = trio.current_time() + IDLE_S
        while found := self.leftovers():
            assert trio.current_time() < deadline, f"after {IDLE_S:.0f} virtual seconds without requests: {found}"
            await trio.sleep(0.05)

    def describe(self) -> str:
        """The state of each node, for failure messages."""
        lines = []
        for node in self.nodes:
            if node.sheep is None:
                lines.append(f"{node.number}: down")
                continue
            state = node.sheep.state
            recovery = node.sheep.recovery.status()
            lines.append(
                f"{node.number}: {state.status.name} epoch {state.epoch} of {len(state.ring.nodes)}"
                f"{f' recovering {recovery.finished}/{recovery.total}' if recovery.in_recovery else ''}"
                f"{f' divergent {len(node.sheep.divergent.oids)}' if node.sheep.divergent.oids else ''}"
            )
        return "; ".join(lines)

    # ---- clients

    def client(self, name: str) -> SimulatedClient:
        """A client on a machine of its own."""
        client = SimulatedClient(self, name)
        self.clients.append(client)
        return client

    async def format(
        self, copies: int = 3, flags: int = ClusterFlag.AUTO_VNODES, shift: int = 22, policy: int = 0
    ) -> None:
        """Formats the cluster, and waits until it serves.

        :param policy: of an erasure code, in which case ``copies`` is the number of shards; 0 for replicas.
        """
        ctime = int(START_TIME) << 32
        flags |= ClusterFlag.THIN if self.thin else 0
        variant = ClusterRequest(0, ctime, copies, policy, flags, block_size_shift=shift).pack()
        request = Request(Op.MAKE_FS, variant=variant, flags=FLAG_WRITE, body=b"plain\0")
        await self.client("admin").succeed(request)
        if self.setup == "init" and not self._formatted:
            await self._join(self.nodes[1:])
        self._formatted = True
        await self.until(self.is_settled, "the format")

    # ---- what is on the disks

    def copies_of(self, oid: int, copies: int) -> dict[int, bytes | None]:
        """The live replica of ``oid`` on the disk of each replica node, by node number; ``None`` if it is missing."""
        running = self.running()
        assert running and running[0].sheep is not None
        found: dict[int, bytes | None] = {}
        state = running[0].sheep.state
        for holder in state.vdis.placing.nodes_of(state.ring, oid, copies):
            node = next(node for node in self.nodes if node.node.id == holder.id)
            store, key = node.open_store(), ShardKey(oid, REPLICA)
            found[node.number] = get(store, key) if store.exists(key) else None
        return found

    def check_copies(self, oid: int, copies: int) -> bytes:
        """Checks that all replica nodes of ``oid`` have the same content, and returns it.

        :raises AssertionError: one lacks it, or they differ.
        """
        found = self.copies_of(oid, copies)
        missing = [number for number, content in found.items() if content is None]
        assert not missing, f"oid={oid:016x} is missing on nodes {missing}, holders are {list(found)}"
        contents = {number: content for number, content in found.items() if content is not None}
        first = next(iter(contents.values()))
        for number, content in contents.items():
            if content != first:
                at = next(i for i, (a, b) in enumerate(zip(content, first, strict=True)) if a != b)
                raise AssertionError(f"oid={oid:016x} differs on node {number} from byte {at} on")
        return first
