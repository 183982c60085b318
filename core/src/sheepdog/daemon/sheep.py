"""One sheep, put together: its parts are made here and handed to the parts that need them.

Parts that need each other form cycles. In most of them, the later part registers with the earlier one: as a listener,
as ``Membership.guard`` or ``Membership.metadata``, or as a hook of ``Shards``. In the others,
the earlier part gets a lambda that reaches the later one, and must not call it in its constructor.

Everything nondeterministic is an argument, which is how a simulation runs many sheep in one process. The real one is
started by ``process.py``.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import astuple, dataclass, field, replace
from functools import partial

import anyio
from anyio.abc import TaskStatus

from sheepdog.contracts.cluster import ClusterDriver
from sheepdog.contracts.frontend import FrontEnd, FrontEndContext
from sheepdog.contracts.redundancy import RedundancyFactory
from sheepdog.contracts.services import Services
from sheepdog.contracts.store import ObjectStore
from sheepdog.contracts.traces import Told
from sheepdog.contracts.transport import Listener
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.control.admin.access import Access
from sheepdog.daemon.control.admin.directories import Directories
from sheepdog.daemon.control.admin.health import pack_loads
from sheepdog.daemon.control.admin.measuring import Measuring
from sheepdog.daemon.control.catalog.host_paths import NodePaths
from sheepdog.daemon.control.catalog.volume_keys import VolumeKeys
from sheepdog.daemon.control.cluster.connectivity import Connectivity
from sheepdog.daemon.control.cluster.crash_watch import CrashWatch
from sheepdog.daemon.control.cluster.sick_nodes import SickNodes
from sheepdog.daemon.control.cluster.standby_paths import StandbyPaths
from sheepdog.daemon.control.modules.loading import Hooks, RunDog
from sheepdog.daemon.control_plane import Control, ControlOptions, DataPlane
from sheepdog.daemon.data.objects.data_path import DataPath
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.requests.client_access import Inodes
from sheepdog.daemon.data.requests.connection import AppliedLog
from sheepdog.daemon.data.requests.dispatch import CLIENT_IO, Dispatcher
from sheepdog.daemon.data.requests.fencing import hello_request
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.probes import Probes
from sheepdog.daemon.data.requests.server import Server
from sheepdog.daemon.data.requests.spans import Spans
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.requests.trials import Trials
from sheepdog.daemon.data.runtime.awaiting import SharedQuery
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.pulse import Pulse
from sheepdog.daemon.data.runtime.spawner import Spawner
from sheepdog.daemon.data.storage.backend import LocalBackend
from sheepdog.daemon.data.storage.disk_watch import DiskWatch
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.upkeep import Upkeep
from sheepdog.daemon.data.volume_io.comparisons import GatewayChangedBlocks
from sheepdog.daemon.data.volume_io.contents import GatewayContents
from sheepdog.daemon.data.volume_io.encryption import DecryptedVolumes
from sheepdog.daemon.data.volume_io.guests import GuestVolumes, Waits
from sheepdog.daemon.data.volume_io.hypervolumes import GatewayHypervolumes
from sheepdog.daemon.data.volume_io.open_volumes import GatewayVolumes
from sheepdog.daemon.data.volume_io.remote_opens import RemoteOpens
from sheepdog.daemon.data.volume_io.throttles import Throttles
from sheepdog.daemon.data.volume_io.tracing import TracedVolumes
from sheepdog.daemon.edges.classic_clients.inode_coherence import Coherence
from sheepdog.daemon.edges.classic_clients.map_writes import ClassicMaps
from sheepdog.daemon.edges.classic_clients.object_requests import ClientRequests
from sheepdog.daemon.exposure import permitted, sentences
from sheepdog.daemon.identity import Identity
from sheepdog.daemon.interfaces import StoreDirectory
from sheepdog.daemon.repair.census.inventory import Inventory
from sheepdog.daemon.repair.disks.bay import DiskBay
from sheepdog.daemon.repair.disks.manager import DiskManager
from sheepdog.daemon.repair.recovery.absent_objects import AbsentObjects
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.daemon.repair.recovery.recovery import Recovery
from sheepdog.daemon.repair.recovery.run.progress import ProgressReport
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.scrub.damage import DamageWatch
from sheepdog.daemon.repair.scrub.inspector import Inspector
from sheepdog.daemon.repair.scrub.notes import ScrubNotes
from sheepdog.daemon.repair.scrub.repair import Repairs
from sheepdog.daemon.repair.scrub.scrub import Scrubber
from sheepdog.daemon.repair.scrub.unverified import UnverifiedShards
from sheepdog.daemon.schemes import Schemes
from sheepdog.daemon.state import SheepState
from sheepdog.encryption.passphrases import Passphrases
from sheepdog.errors import SheepdogError, TransportError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.health import LOOPBACK_NOTICE
from sheepdog.model.health_details import Detail
from sheepdog.model.node import Node, NodeId
from sheepdog.model.settings import REMOVED
from sheepdog.model.shortages import Shortage
from sheepdog.plugins import Announcer
from sheepdog.toolkit.access_file import LOOPBACK, AccessRecord
from sheepdog.toolkit.net.handovers import HostSiblings
from sheepdog.toolkit.net.tcp import TcpTransport
from sheepdog.wire.extensions import ACCESS, SCRUB, START_REFUSED
from sheepdog.wire.remote_volumes import OPEN_VOLUME
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

DRAIN_S = 10.0  # requests in flight get this long to end when the sheep stops
COMMANDS_S = 0.1  # and commands, if it serves no objects meanwhile
FRONT_END_S = 0.001  # any pause lets a cancelled front end run
REST_S = 30.0  # without requests
AWAITED_MAX = 3  # so many missing sheep are named to the supervisor


class Supervisor:
    """Receives the sheep's status for the program that started it. These methods do nothing; subclasses act."""

    def started(self) -> None:
        """Called when the sheep listens and has asked to join. An exception here stops the sheep."""

    def ready(self, awaited: Sequence[NodeId]) -> None:
        """Called once, when the sheep listens and is a member.

        :param awaited: the nodes for which the cluster waits.
        """

    def report_status(self, text: str) -> None:
        """Called with the sheep's status in a few words, whenever that changes."""

    def outdated_unit(self) -> tuple[str, str] | None:
        """The paths of the service's unit and configuration, if an earlier release has written that unit. May block."""
        return None

    def stopping(self) -> None:
        """Called once, when the sheep begins to stop."""


@dataclass(frozen=True, slots=True)
class SheepParts:
    """What a sheep is made of, already resolved.

    :param store: open, or ``None`` for a gateway.
    :param make_store: opens another store plugin on the same disks (format).
    :param listen: addresses for the wire protocol, in the transport's notation.
    """

    services: Services
    driver: ClusterDriver
    storedir: StoreDirectory
    store: LocalStore | None
    store_name: str
    store_names: Sequence[str]
    make_store: Callable[[str], LocalStore]
    redundancies: Mapping[str, RedundancyFactory]
    front_ends: Sequence[FrontEnd] = ()
    listen: Sequence[str] = ()
    fixed_store: str | None = None
    open_packs: Callable[[ObjectStore, bool], LocalStore] | None = None  # takes over in a thin cluster
    announcer: Announcer = field(default_factory=Announcer)
    notes: Notes = field(default_factory=Notes)
    supervisor: Supervisor = field(default_factory=Supervisor)
    scrub_notes: ScrubNotes = field(default_factory=ScrubNotes)
    resting: Callable[[], None] = lambda: None  # called on a worker thread, when no request came for a while
    disk_watch: DiskWatch | None = None
    disk_bay: DiskBay | None = None  # of a node that may outlive its disks
    work_waiting: Callable[[], int] = lambda: 0  # for the worker threads
    shortages: Callable[[], Sequence[Shortage]] | None = None  # called on a worker thread
    passphrases: Passphrases | None = None  # of encrypted volumes
    modules: Hooks = field(default_factory=dict)
    run_dog: RunDog | None = None
    identity: Identity = field(default_factory=Identity)  # has to outlive the sheep, as ``storedir`` does
    access: AccessRecord = field(default_factory=AccessRecord)  # as the base directory has it


class Sheep:
    """The running daemon."""

    def __init__(self, me: Node, config: SheepConfig, parts: SheepParts) -> None:
        self.config = config
        self.parts = parts
        self.exit_code = 0
        self._stopping = anyio.Event()
        self._reason = ""
        self._shortages = SharedQuery[Shortage]()
        self.spawn = Spawner()
        services = parts.services
        clock, bay = services.clock, parts.disk_bay
        store_executor = services.executor if bay is None else bay.executor
        self.batcher = Batcher()
        self.state = SheepState(me, config.vnode_mode, self.batcher)
        self.stats = Stats()
        self.state.flushes = config.flushes
        self.state.recovery_disabled = parts.notes.progress.disabled
        self.dispatcher = Dispatcher(self.state, self.batcher, self.spawn, clock.monotonic)
        self.peers = PeerPool(
            services.transport, self.batcher, clock, self.spawn, self.state.object_bytes_max, lambda: self.state.ring,
            partial(hello_request, self.state),
        )  # fmt: skip
        schemes = Schemes(parts.redundancies, self.state.codings, config.redundancy)
        self.placer = Placer(self.state, schemes, self.peers)
        shards: Shards | None = None
        if parts.store is not None:
            observers = ShardObservers(  # these parts need the shards, and so are constructed later
                disk_failed=lambda error: self.backend.device_failed(error),
                damaged=lambda: self.damage.wake(),
                corrupt=lambda error: self.scrubber.found(error),
                in_repair=lambda key: self.scrubber.is_in_repair(key),
                suspects=lambda keys: self.scrubber.suspects(keys),
                unverified=lambda key: self.unverified is not None and self.unverified.withholds(key),
                removed=lambda key: self.recovery.shard_removed(key),
                replaced=lambda: self.damage.wake(),
            )
            shards = Shards(
                parts.store, store_executor, self.batcher, clock, self.spawn, parts.notes, observers,
                durable=self.state.flushes, direct=config.directio,
            )  # fmt: skip
        self.divergent: DivergentObjects = DivergentObjects(
            parts.notes, lambda oid, done: self.data_path.resync_scheduler.spread(oid, done)
        )
        inspector = Inspector(self.state, shards, self.peers, store_executor)
        stored = shards or Shards(  # to recovery, a gateway is a node whose disks never come
            LocalStore.absent(), store_executor, self.batcher, clock, self.spawn, parts.notes, ShardObservers(),
            durable=False,
        )  # fmt: skip
        shared = SharedState(
            self.state, stored, self.placer, self.peers, store_executor, self.batcher, clock, self.spawn,
            lambda node, query: self.control.censuses.ask(node, query.pack()), parts.notes, self.divergent,
            wildcard=config.wildcard_recovery, is_gateway=shards is None, requests=self.stats.client_requests,
            disks=len(parts.store.weights()) if parts.store is not None else 1,
            awaited_disks=lambda: parts.identity.disk_ids(absent=True),
        )  # fmt: skip
        self.recovery: Recovery = Recovery(
            shared, lambda: self.gateway, ring_of=lambda epoch: self.control.membership.epoch_ring(epoch, strict=True),
            announce=lambda epoch: self.control.admin.announce_recovered(epoch), answered=self.stats.answered,
            delay_s=config.recovery_delay_s, confirm=lambda: self.control.barrier.confirm(),
            inspect_all=inspector.inspect_all, logs=self._applied_logs,
            has_data=lambda *asked: self.directories.generations.reports.has_data(*asked),
            former_addresses=lambda: self.directories.generations.reports.former_addresses,
            withdraw=lambda epoch: self.control.admin.withdraw_recovered(epoch),
        )  # fmt: skip
        throttle = config.recovery_throttle
        self.recovery.set_throttle(throttle.max_exec_count, throttle.interval_ms, throttle.active)
        self.backend: LocalBackend = LocalBackend(
            self.state, parts.storedir, services.executor, self.stats, self,
            make_store=parts.make_store, store_names=parts.store_names, store=parts.store,
            store_name=parts.store_name, fixed_name=parts.fixed_store, shards=shards, recovery=self.recovery,
            identity=parts.identity, disks_changed=lambda: self.control.disk_list.changed(),
            named_classes=config.disk_classes, open_packs=parts.open_packs, store_executor=store_executor,
            outlives_disks=bay is not None,
        )  # fmt: skip
        self.data_path = path = DataPath(
            self.dispatcher, self.placer, self.peers, shards, self.recovery, self.divergent, self.stats, clock,
            parts.notes, start=int(clock.time()) & 0xFFFFFFFF, logs=self._applied_logs,
        )  # fmt: skip
        self.gateway: Gateway = path.gateway
        self.primary, self.fences, self.objects = path.primary, path.fences, path.objects
        inodes = Inodes(self.gateway.submit_read, self._resolve_encryption)
        self.server: Server = Server(self.dispatcher, self.batcher, self.divergent.abandon, inodes)
        self.server.gone.append(self.fences.closed)
        repairs = Repairs(
            self.state, self.primary, shards, self.placer, self.peers, store_executor, self.batcher, self.dispatcher,
            self.recovery, path.striped, inspector,
        )  # fmt: skip
        keys = VolumeKeys(parts.passphrases)
        inventory = None
        if shards is not None:
            inventory = Inventory(self.state, self.backend, shards, self.recovery.stale, parts.notes, clock, self.spawn)
        data = DataPlane(
            backend=self.backend, peers=self.peers, objects=self.objects, gateway=self.gateway, schemes=schemes,
            nodes_of=lambda oid, ring: self.placer.placement(oid).positions_in(ring).values(),
            keys=keys, repairs=repairs, inventory=inventory, contents=lambda: self._contents,
            staging=self.recovery.make_staging(schemes, lambda: self.objects),
            gap=self.recovery.absent_data.gap,
            facts=[self._facts], before_shutdown=lambda: self.directories.generations.advance_all(),
            absences=partial(AbsentObjects, shared, self.state, self.placer, clock, self.recovery.finder),
        )  # fmt: skip
        options = ControlOptions(
            auto_vnodes=config.vnodes is None, version=config.version, hostname=config.hostname, witness=config.witness,
            modules=parts.modules, run_dog=parts.run_dog, grace_s=config.recovery_delay_s, base=config.base,
        )  # fmt: skip
        self.control: Control = Control(
            self.state, parts.driver, self.dispatcher, self, services, self.spawn, data, options
        )
        self.objects.absences = self.control.absences
        membership, settings = self.control.membership, self.control.settings
        settings.follow(REMOVED, lambda _: self.recovery.nodes_removed(map(os.fsdecode, settings.of(REMOVED))))
        watch = parts.disk_watch
        probes = Probes(self.state, self.peers, self.dispatcher, watch.flush_all if watch else None, self.stats.work)
        self.sick_nodes = SickNodes(
            self.state, membership, self.backend, self.peers, Trials(self.state, self.peers, probes),
            lambda: max(self.peers.longest_wait_s(), watch.working_s() if watch else 0.0),
            self.recovery.is_in_maintenance, lambda node: self.directories.generations.reports.members.get(node),
            clock, self.spawn,
        )  # fmt: skip
        self.connectivity = Connectivity(self.state, membership, self.peers, probes, self.spawn)
        self.standby_paths = StandbyPaths(self.state, probes, clock)
        if parts.driver.expels:
            CrashWatch(self.state, membership, services.transport, clock, self.spawn)
        self.damage: DamageWatch = DamageWatch(
            self.state, shards, self.placer, self.recovery, self.objects, store_executor, clock
        )
        self.scrubber: Scrubber = Scrubber(
            config.scrub, parts.scrub_notes, self.state, shards, self.placer, repairs, self.recovery,
            store_executor, clock, services.random, self.stats, parts.announcer.object_corrupt, self.damage,
        )  # fmt: skip
        self.unverified: UnverifiedShards | None = None
        if shards is not None:
            self.unverified = UnverifiedShards(self.state, shards, self.placer, repairs, store_executor)
        self.upkeep = None if shards is None else Upkeep(shards, store_executor)
        self.dispatcher.task(SCRUB, self.scrubber.serve, force=True)
        ClientRequests(
            self.dispatcher, self.gateway, self.stats, self.batcher,
            Coherence(self.state, self.control.locks.coherence, self.spawn, self.batcher, self.control.locks.outdated),
            self.control.header_writes,
            ClassicMaps(
                self.control.vdis.map_leases, self.gateway, lambda: self.state.vdis, self.spawn, self.batcher, clock
            ),
        )  # fmt: skip
        self.spans = Spans(self.state, self.peers, clock, services.random, self.fences.incoming)
        self.throttles = Throttles(
            self.state, self.control.settings, clock, self.spawn, self.batcher, self._limits_changed
        )
        self.volumes = GatewayVolumes(
            self.gateway, self.control.volumes, self.spawn, self.stats, self.throttles.of, self.state.may_write,
            lambda name: self.host_paths.volume_deleted(name),
        )  # fmt: skip
        self.decrypted_volumes = DecryptedVolumes(
            self.volumes,
            self.gateway,
            keys,
            services.executor,
            self.control.volumes.refuse_incomplete,
            self.control.volumes.present,
        )
        self._changed_blocks = GatewayChangedBlocks(self.volumes, self.decrypted_volumes, path.changed_ranges.find)
        self._contents: GatewayContents = GatewayContents(self.volumes, self.decrypted_volumes, self._changed_blocks)
        self.traced_volumes = TracedVolumes(self.decrypted_volumes, self.spans)
        self.waits = Waits(self.state, self.control.absentees, clock, self.spawn, repairs.compare)
        settings.follow(REMOVED, lambda _: self.waits.changed())
        self._guest_volumes = partial(GuestVolumes, self.traced_volumes, self.waits)
        self.host_paths: NodePaths = NodePaths(
            self.control.vdis, self.control.attachments, self._guest_volumes, self.spawn
        )
        self.control.attachments.on_revoked.append(self.host_paths.revoked)
        self.hypervolumes = GatewayHypervolumes(self.volumes, self.gateway, self.control.volumes, self.control.absences)
        self.control.volumes.follow(self.volumes)
        remote = RemoteOpens(
            self.decrypted_volumes, self.volumes, self.control.volumes, self.state, self.spawn, self.batcher
        )
        self.dispatcher.path(OPEN_VOLUME, remote.serve)
        self.server.gone.append(remote.closed)
        self.progress = ProgressReport(self.recovery.status, self.state, parts.announcer)
        self.measuring = Measuring(
            self.state, self.control.membership, self.backend, self.stats, clock, self.spawn, config.version,
            self._queues, self.scrubber.status, self.control.settings, self.peers.latencies,
        )  # fmt: skip
        self.directories = Directories(
            self.state, self.control.membership, self.backend, self.peers, self.control.censuses, clock,
            parts.identity, parts.notes, self.stats, config.resume_after_s,
        )  # fmt: skip
        self.disk_manager: DiskManager | None = None
        if bay is not None and shards is not None:
            self.disk_manager = DiskManager(
                self.state, bay, self.backend, shards, path, self.recovery, membership, clock,
                (parts.notes, parts.scrub_notes), self.damage.wake,
            )  # fmt: skip
        self.dispatcher.task(START_REFUSED, self.directories.refusals.serve, force=True)
        self.access = Access(self.state, self.control.settings, services, parts.driver, config, self, parts.access)
        self.dispatcher.task(ACCESS, self.access.serve, force=True)
        self._epoch_told = 0
        self._listens = self._ready_told = False
        self._status_told = ""
        self.state.observe(self._state_changed)

    # ---- calls from other parts

    def stop(self, exit_code: int, reason: str) -> None:
        """Starts a clean shutdown, and returns at once. Requests in flight end before the sheep leaves."""
        if not self._stopping.is_set():
            logger.info("%s", reason)
            self.exit_code = exit_code
            self._stopping.set()
            self.parts.supervisor.stopping()

    def _resolve_encryption(self, vid: int, done: Callable[[int, bool], None]) -> None:
        async def resolve() -> None:
            try:
                answer = 0, await self.decrypted_volumes.record_encryption(vid)
            except SheepdogError as error:
                answer = error.result, False
            with self.batcher:
                done(*answer)

        self.spawn(resolve)

    def _limits_changed(self) -> None:
        self.volumes.limits_changed()
        self.dispatcher.hold(CLIENT_IO, self.throttles.hold if self.throttles else None, self.throttles.concerns)

    def _trace(self, every: int, told: Told | None) -> None:
        self.spans.follow(every, told)
        self.control.tracers.beside(self.spans if self.spans.wanted else None)

    def _queues(self) -> dict[str, int]:
        return {
            "connections": len(self.server.connections),
            "retries": len(self.gateway.parked),
            "limited": sum(waits.waiting for waits in self.throttles.waits().values()),
            "changes": self.gateway.changes_in_flight,
            "tasks": self.dispatcher.tasks_active,
            "tasks_waiting": self.dispatcher.tasks_waiting,
            "work": self.parts.work_waiting(),
        }

    def _applied_logs(self) -> Iterable[AppliedLog]:
        return (connection.applied for connection in self.server.connections)

    async def _facts(self, details: Detail) -> dict[str, object]:
        """See ``Health.facts``."""
        scrub = self.scrubber.status()
        waits = (self.gateway.parked.longest_wait_s, self.peers.longest_wait_s(), self.volumes.longest_wait_s)
        facts: dict[str, object] = {
            "local_access": self.access.mode,
            "limited": {name: astuple(one) for name, one in self.throttles.waits().items() if one.delayed},
            "unreachable": [node.text for node in sorted(self.connectivity.unreachable)],
            "stuck_s": max(waits),
            "guests_wait": self.waits.by_volume(),
            "divergent": len(self.divergent.oids) + scrub["repairing"],
            "damaged": len(scrub["unrepairable"]),
            "slow": {node.text: tuple(slowness) for node, slowness in self.peers.latencies.slow.items()},
            "symptoms": {node.text: str(symptom) for node, symptom in self.sick_nodes.symptoms().items()},
            "sick": self.sick_nodes.reasons(),
            "serving_on": self.sick_nodes.serving_on(),
            "standby": self.state.ring.vacancies.is_idle(self.state.me.id) and bool(self.state.me.space),
            "open_volumes": len({vid for vid, _ in self.volumes.hosts()}),
            **(self.disk_manager.facts() if self.disk_manager is not None else {}),
            "undegraded": self.state.undegraded([one.node.id.text for one in self.recovery.awaited()]),
            **self.recovery.facts(),
            **self.damage.facts(),
            **self.standby_paths.facts(),
        }
        facts |= await self.directories.facts()
        if self.parts.shortages is not None:
            shortages = await self._shortages.run(self.parts.services.executor, self.parts.shortages)
            facts["shortages"] = [tuple(one) for one in shortages]
        if self.config.file is not None:
            facts["outdated_unit"] = await self.parts.services.executor.run(self.parts.supervisor.outdated_unit)
        if Detail.LOADS in details:
            facts["loads"] = pack_loads(self.measuring.loads())
        if Detail.VOLUME_LOADS in details:
            facts["volume_loads"] = {name: pack_loads(loads) for name, loads in self.measuring.volume_loads().items()}
        return facts

    def _state_changed(self) -> None:
        self.batcher.defer(self._follow_state)  # it ends the requests to former members, which are then retried

    def _follow_state(self) -> None:
        state = self.state
        if state.status is ClusterStatus.WAIT and not state.joining and not state.has_served:
            # The cluster starts only when another node joins, which may never happen.
            self.gateway.parked.fail(Result.WAIT_FOR_JOIN if state.formatted else Result.WAIT_FOR_FORMAT)
        self._tell_supervisor()
        self.peers.forget({node.id for node in state.members} | {node.id for node in state.ring.nodes})
        if state.epoch != self._epoch_told and state.status is ClusterStatus.OK:
            self._epoch_told = state.epoch
            self.volumes.epoch_changed()
            self.parts.announcer.epoch_changed(state.epoch, state.ring.nodes)

    def _tell_supervisor(self) -> None:
        if self._stopping.is_set() or not self._listens:
            return
        state = self.state
        awaited: list[NodeId] = []
        if state.status is not ClusterStatus.OK:
            here = {node.id for node in state.members}.difference(self.control.membership.awaited())
            awaited = [node.id for node in self.control.membership.epoch_nodes if node.id not in here]
        if not state.joining and not self._ready_told:
            self._ready_told = True
            self.parts.supervisor.ready(awaited)
            if self.access.mode == LOOPBACK:  # after ``ready``, so that a start in the background does not show it
                logger.warning("%s; %s", *LOOPBACK_NOTICE)
        status = self._status_text(awaited)
        if status != self._status_told:
            self._status_told = status
            if awaited:
                logger.info("%s", status)
            self.parts.supervisor.report_status(status)

    def _status_text(self, awaited: Sequence[NodeId]) -> str:
        state = self.state
        if state.joining:
            return "joining the cluster"
        if state.status is ClusterStatus.OK:
            return f"serving{' without disks' * state.lacks_disks}, epoch {state.epoch}, {len(state.members)} sheep"
        if not state.formatted:
            return "waiting for the first 'dog cluster format'"
        others = f" and {len(awaited) - AWAITED_MAX} more" if len(awaited) > AWAITED_MAX else ""
        return f"waiting for {', '.join(node.text for node in awaited[:AWAITED_MAX]) or 'the cluster'}{others}"

    # ---- start and stop

    async def run(self, *, task_status: TaskStatus[tuple[str, ...]] = anyio.TASK_STATUS_IGNORED) -> int:
        """Serves until ``stop`` or cancellation; returns the exit code.

        ``task_status.started(addresses)`` is called once it listens and its membership task runs.

        :raises TransportError: an address cannot be bound.
        :raises JoinRefused: the cluster does not want this sheep.
        """
        transport = self.parts.services.transport
        async with AsyncExitStack() as stack:
            stack.push_async_callback(transport.aclose)
            listeners: list[Listener] = []
            for address in self.parts.listen:
                try:
                    listener = await transport.listen(address, self.server.accept)
                except TransportError as error:
                    if isinstance(error.__cause__, OSError):  # the words that scripts look for in the log
                        logger.error("failed to bind server socket: %s", error.__cause__.strerror)
                    logger.error("failed to create a listening port")
                    raise
                listeners.append(listener)
                stack.push_async_callback(listener.aclose)
            self.access.guard_socket()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.spawn.run)
                tasks.start_soon(self.access.run)
                tasks.start_soon(self._tick)
                tasks.start_soon(self._rest)
                tasks.start_soon(self.recovery.run)
                tasks.start_soon(self.scrubber.run)
                if self.unverified is not None:
                    tasks.start_soon(self.unverified.run)
                if self.upkeep is not None:
                    tasks.start_soon(self.upkeep.run)
                tasks.start_soon(self.control.jobs.run)
                tasks.start_soon(self.control.censuses.run)
                tasks.start_soon(self.directories.run)
                tasks.start_soon(self._run_membership)
                if self.config.witness:
                    tasks.start_soon(self.standby_paths.run)
                if (manager := self.disk_manager) is not None:
                    tasks.start_soon(manager.run)
                if self.parts.disk_watch is not None:
                    hang = None if manager is None else manager.hang
                    tasks.start_soon(self.parts.disk_watch.run, self.control.membership.leave, hang)
                front = transport.for_front_ends
                if self.config.shares_ports and (sharing := front.sharing_ports()) is not front:
                    front = sharing
                    stack.push_async_callback(front.aclose)
                services = replace(self.parts.services, transport=front, shares_ports=self.config.shares_ports)
                if self.config.family is not None and isinstance(front, TcpTransport):
                    services = replace(services, siblings=HostSiblings(*self.config.family, front))
                context = FrontEndContext(
                    services, self.traced_volumes, self.measuring.measure,
                    self.control.overview, self.control.front_end_orders, self.hypervolumes, self._trace, self.batcher,
                    self._changed_blocks, self.control.channel, self.host_paths, self._guest_volumes,
                )  # fmt: skip
                addresses = [address for listener in listeners for address in listener.addresses]
                ports = [(tuple(addresses), permitted(transport.proof))]
                front_scopes = [anyio.CancelScope() for _ in self.parts.front_ends]
                for front_end, scope in zip(self.parts.front_ends, front_scopes, strict=True):
                    bound = await tasks.start(_serve_in, scope, front_end, context)
                    addresses.extend(bound)
                    ports.append((bound, front_end.permits))
                for sentence in sentences(ports):
                    logger.info("%s", sentence)
                self.parts.supervisor.started()
                self._listens = True
                self._tell_supervisor()
                logger.info("sheepdog daemon (version %s) started", self.config.version)
                self.parts.announcer.started(self.state.me, self.state.epoch)
                task_status.started(tuple(addresses))
                await self._stopping.wait()
                for listener in listeners:
                    await listener.aclose()
                if self.state.status is ClusterStatus.KILLED:  # by SIGTERM or 'dog node kill'
                    await self.control.modules.before_stop()
                await self._drain()
                with anyio.move_on_after(DRAIN_S):
                    await self.control.settings.ensure_stored()
                await self.directories.generations.finish()
                # Requests that still wait fail with the other tasks. The front ends must know by then that the node
                # stops, or they would pass those errors on to the guests.
                for scope in front_scopes:
                    scope.cancel()
                    await anyio.sleep(FRONT_END_S)
                if not self.config.nosync:
                    self.data_path.resync_scheduler.drop_finished_notes()
                tasks.cancel_scope.cancel()
            self.server.close()
            self.peers.close()
            with anyio.move_on_after(DRAIN_S):
                await self.data_path.close()
        self.parts.announcer.stopped(self.state.me)
        return self.exit_code

    async def _drain(self) -> None:
        """Gives the requests and commands in flight their time to end.

        A command may need this node's objects. If the node serves none, the command would never end, and the guests of
        all hosts wait until the node has left. The other members complete or roll back what it has begun.
        """
        began = anyio.current_time()
        with anyio.move_on_after(DRAIN_S):
            while True:
                serves = self.state.status is not ClusterStatus.KILLED and not self.backend.has_lost_all_disks
                commands = self.dispatcher.tasks_active and (serves or anyio.current_time() - began < COMMANDS_S)
                # A request that waits for a retry gets none: its client resends it to another sheep.
                if not commands and self.stats.gateway.active <= len(self.gateway.parked):
                    return
                await anyio.sleep(0.01)

    async def _run_membership(self) -> None:
        try:
            await self.control.membership.run()
        finally:
            self.hypervolumes.stop()
        self.stop(self.exit_code, "shutdown")

    async def _tick(self) -> None:
        clock = self.parts.services.clock
        pulse = Pulse(self.batcher)
        while True:
            await pulse.beat(busy=self.data_path.busy or self.peers.waiting or self.progress.busy)
            with self.batcher:
                now = clock.monotonic()
                self.peers.tick()
                self.connectivity.tick(now)
                self.sick_nodes.tick(now)
                self.data_path.tick(now)
                self.progress.tick()
                self.directories.generations.tick()
                self.recovery.tick()
                self.scrubber.tick()
                if self.upkeep is not None:
                    self.upkeep.tick()

    async def _rest(self) -> None:
        """Frees the cached large buffers when no requests arrive.

        It does so after each idle interval, because closed connections leave memory behind too. With nothing to free,
        that takes 0.1 ms.
        """
        served = 0
        while True:
            await anyio.sleep(REST_S)
            before, served = served, self.stats.requests()
            if served == before:
                await self.parts.services.executor.run(self.parts.resting)


async def _serve_in(
    scope: anyio.CancelScope, front_end: FrontEnd, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]
) -> None:
    with scope:
        await front_end.serve(context, task_status=task_status)
