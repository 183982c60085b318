"""Assembles the control plane of one sheep."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field

from sheepdog.contracts.cluster import ClusterDriver
from sheepdog.contracts.orders import Orders
from sheepdog.contracts.services import Services
from sheepdog.daemon.control.admin.admin import Admin
from sheepdog.daemon.control.admin.disk_losses import DiskLosses
from sheepdog.daemon.control.admin.disks import DiskOperations
from sheepdog.daemon.control.admin.headers import VolumeHeaders
from sheepdog.daemon.control.admin.health import Health, Source
from sheepdog.daemon.control.admin.hosts.capacity import ClusterCapacity
from sheepdog.daemon.control.admin.hosts.class_maps import ClassMaps
from sheepdog.daemon.control.admin.hosts.classes import DiskClasses
from sheepdog.daemon.control.admin.hosts.former_addresses import FormerAddresses
from sheepdog.daemon.control.admin.hosts.quorum import Quorum
from sheepdog.daemon.control.admin.hosts.records import HostRows
from sheepdog.daemon.control.admin.hosts.removed import RemovedHosts
from sheepdog.daemon.control.admin.hosts.survey import Surveyor
from sheepdog.daemon.control.admin.info import Info
from sheepdog.daemon.control.admin.overview import ClusterOverview
from sheepdog.daemon.control.admin.room import Room
from sheepdog.daemon.control.admin.space import Space
from sheepdog.daemon.control.admin.volume_control import VolumeControl
from sheepdog.daemon.control.catalog.attachments import VolumeAttachments
from sheepdog.daemon.control.catalog.attributes import Attributes
from sheepdog.daemon.control.catalog.cache_modes import CacheModes
from sheepdog.daemon.control.catalog.commands import Commands
from sheepdog.daemon.control.catalog.interface import VolumeContents
from sheepdog.daemon.control.catalog.locks import Locks
from sheepdog.daemon.control.catalog.object_search import ObjectSearch
from sheepdog.daemon.control.catalog.renames import Renames
from sheepdog.daemon.control.catalog.retained import RetainedVolumes
from sheepdog.daemon.control.catalog.spending import Spending
from sheepdog.daemon.control.catalog.unavailable_volumes import Absence
from sheepdog.daemon.control.catalog.unmapped_objects import UnmappedObjects
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.catalog.vid_rows import VidRows
from sheepdog.daemon.control.catalog.volume_keys import VolumeKeys
from sheepdog.daemon.control.cluster.absentees import Absentees, NodesOf
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.disk_list import DiskList
from sheepdog.daemon.control.cluster.features import Features
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import Sequencer
from sheepdog.daemon.control.cluster.transfer import BARRIER, FETCH_STATE
from sheepdog.daemon.control.cluster.vacancies import KeptRingWatch
from sheepdog.daemon.control.cluster.wrong_clock import WrongClock
from sheepdog.daemon.control.jobs.programs import ProgramJobs
from sheepdog.daemon.control.jobs.runner import Runner
from sheepdog.daemon.control.management.channel import LocalChannel
from sheepdog.daemon.control.management.creation import Creation
from sheepdog.daemon.control.management.details import Details
from sheepdog.daemon.control.management.holdings import Holdings
from sheepdog.daemon.control.management.id_use import IdUse
from sheepdog.daemon.control.management.inheritance import Inheritance
from sheepdog.daemon.control.management.job_commands import JobCommands
from sheepdog.daemon.control.management.listing import Listing
from sheepdog.daemon.control.management.module_rules import ModuleRules
from sheepdog.daemon.control.management.orders import ManagedOrders
from sheepdog.daemon.control.management.scheme_switch import SchemeSwitch
from sheepdog.daemon.control.management.shares import Shares
from sheepdog.daemon.control.management.status import Status
from sheepdog.daemon.control.management.tenant_facts import TenantFacts
from sheepdog.daemon.control.management.tenants import Tenants
from sheepdog.daemon.control.management.terms import Terms
from sheepdog.daemon.control.metadata.codings import Codings
from sheepdog.daemon.control.metadata.ordered import OrderedSettings
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.control.modules.loading import Context, Hooks, Modules, RunDog
from sheepdog.daemon.control.modules.operations import NodeCatalog, NodeMember, NodePlacement
from sheepdog.daemon.control.modules.tenants import NodeTenants
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.tracing import Tracers
from sheepdog.daemon.edges.classic_clients.control_requests import register_classic
from sheepdog.daemon.edges.classic_clients.header_writes import HeaderWrites
from sheepdog.daemon.edges.classic_clients.pending_tags import SentTags
from sheepdog.daemon.edges.thin_conversion import Conversion
from sheepdog.daemon.interfaces import Absences, Backend, Gateway, Lifecycle, Objects, PeerCaller, Spawn
from sheepdog.daemon.repair.census.inventory import Inventory
from sheepdog.daemon.repair.census.service import Censuses
from sheepdog.daemon.repair.recovery.transfer.staging import Staging
from sheepdog.daemon.repair.scrub.repair import Repairs
from sheepdog.daemon.schemes import Schemes
from sheepdog.daemon.state import SheepState
from sheepdog.management.api import Management
from sheepdog.model.health_details import Detail
from sheepdog.model.ids import is_attribute, is_data
from sheepdog.model.schedule import Schedule
from sheepdog.wire import commands
from sheepdog.wire.extensions import (
    ATTACHMENTS,
    CENSUS,
    DRIVER_REPLACE,
    DRIVER_STATUS,
    HEALTH,
    THIN,
    VOLUME_HEADERS,
    VOLUME_HEADERS_HERE,
    VOLUME_ORDER,
    VOLUME_SPACE,
    VOLUME_USERS,
    VOLUMES_AWAY,
)
from sheepdog.wire.opcodes import Op


@dataclass(frozen=True, slots=True, kw_only=True)
class DataPlane:
    """What the control plane uses of the parts that store and serve objects.

    :param gap: as ``AbsentData.gap``.
    :param facts: their sources for the health report.
    :param before_shutdown: runs before the cluster is shut down.
    :param contents: returns the access to volumes' data, which is constructed after the control plane.
    :param absences: makes that part.
    """

    backend: Backend
    peers: PeerCaller
    objects: Objects
    gateway: Gateway
    nodes_of: NodesOf
    schemes: Schemes
    keys: VolumeKeys
    gap: Callable[[int], Awaitable[str | None]]
    repairs: Repairs | None = None
    staging: Staging | None = None
    inventory: Inventory | None = None
    facts: Sequence[Source] = ()
    before_shutdown: Callable[[], Awaitable[None]] | None = None
    contents: Callable[[], VolumeContents] = VolumeContents
    absences: Callable[[Absentees], Absences] = lambda _: Absences()


@dataclass(frozen=True, slots=True, kw_only=True)
class ControlOptions:
    """What the command line and the installation decide for the control plane.

    :param auto_vnodes: the sheep was started without ``-V``.
    """

    auto_vnodes: bool
    version: str = ""
    hostname: str = ""
    witness: bool = False
    modules: Hooks = field(default_factory=dict)
    run_dog: RunDog | None = None
    grace_s: float = 0.0
    base: str = ""


class Control:
    """Everything of a sheep that is not the data path."""

    def __init__(
        self,
        state: SheepState,
        driver: ClusterDriver,
        dispatcher: Dispatcher,
        lifecycle: Lifecycle,
        services: Services,
        spawn: Spawn,
        data: DataPlane,
        options: ControlOptions,
    ) -> None:
        """Constructs the packages from the bottom up. Listeners are called in the order of their construction."""
        self.state = state
        self._driver = driver
        self._lifecycle = lifecycle
        self._services = services
        self._spawn = spawn
        self._data = data
        self._options = options
        self._make_replicated_state()
        self._make_catalog()
        self._make_admin()
        self._make_hosts()
        self._make_management()
        self._make_modules()
        losses = DiskLosses(state, data.backend, self.censuses, self._gap)
        self.disks = DiskOperations(data.backend, losses, self.membership.sequencer)
        self.tracers = Tracers(dispatcher, services.clock)
        register_classic(dispatcher, self.vdis, self.locks, self.attributes, self.admin, self.info, self.disks)
        self._register(dispatcher)
        self.health.sources.append(self._facts)

    def _make_replicated_state(self) -> None:
        state, spawn, data, options = self.state, self._spawn, self._data, self._options
        clock, backend, peers = self._services.clock, self._data.backend, self._data.peers
        self.sequencer = Sequencer(state.me.id)
        self.membership: Membership = Membership(
            state, self._driver, backend, peers, self.sequencer, self._lifecycle, self._services,
            auto_vnodes=options.auto_vnodes, witness=options.witness, coders=data.schemes.installed,
        )  # fmt: skip
        self.barrier = Barrier(self.membership, peers, data.gateway, clock)
        self.health = Health(
            state, self.membership, backend, clock, options.version, self._services.transport, peers, [*data.facts]
        )
        self.absentees = Absentees(state, self.membership, self.health.ask_all, clock, data.nodes_of)
        self.absences = data.absences(self.absentees)
        WrongClock(self.membership, self.health.ask_all, clock)
        self.features = Features(state, self.membership, self.barrier, backend, self.health.ask_all, spawn)
        ordered = OrderedSettings(state, self.membership, state.settings, backend, spawn)
        self.settings = Settings(state, self.membership, self.barrier, ordered, spawn, options.modules)
        self.codings = Codings(state, data.schemes, self.membership, self.settings, spawn)
        VidRows(state, self.membership, self.settings)
        KeptRingWatch(state, self.membership, backend, spawn)
        self.jobs = Runner(state, self.membership, self.settings, clock, spawn)

    def _make_catalog(self) -> None:
        state, spawn, data, clock = self.state, self._spawn, self._data, self._services.clock
        backend, peers = self._data.backend, self._data.peers
        CacheModes(state, self.settings, self.barrier, spawn)
        tags = SentTags(clock)
        self.vdis: Vdis = Vdis(
            state, self.membership, self.sequencer, self.barrier, data.objects, backend, peers, clock, spawn,
            self.codings.bind, self.codings.with_unit, lambda name, zones: self.classes.use(name, zones), self.settings,
            self.jobs, tags, self.absentees,
        )  # fmt: skip
        attributes = ObjectSearch(commands.Attributes, is_attribute, self.membership, backend, peers, self.absences)
        self.renames = Renames(self.vdis, attributes, spawn)
        unmapped = UnmappedObjects(
            self.vdis, ObjectSearch(commands.Objects, is_data, self.membership, backend, peers, self.absences), spawn
        )
        self.spending = Spending(self.vdis, backend, clock, spawn)
        self._programs = ProgramJobs(self.jobs, self.settings, clock)
        self.attachments = VolumeAttachments(self.vdis, peers, data.gateway)
        self.commands = Commands(
            self.vdis, self.codings, self.renames, unmapped, data.keys, self.attachments, self._programs.order,
            lambda command, handler: self._tenants.serve(command, handler), self.absences,
        )  # fmt: skip
        self.header_writes = HeaderWrites(self.vdis, tags, data.objects, spawn)
        self.locks = Locks(self.vdis, self.membership, spawn)
        self.attributes = Attributes(self.vdis)
        self.absence = Absence(state, self.membership, self.absentees)
        self._retained = RetainedVolumes()

    def _make_admin(self) -> None:
        state, spawn, data, clock = self.state, self._spawn, self._data, self._services.clock
        backend, peers = self._data.backend, self._data.peers
        self.disk_list = DiskList(state, self.membership, backend, spawn)
        self.admin = Admin(
            state, self.membership, self.barrier, self.vdis, backend, self.features, self._lifecycle, clock, spawn,
            self.disk_list, data.before_shutdown,
        )  # fmt: skip
        self.conversion = Conversion(
            state, self.membership, self.barrier, backend, self.features, self.settings, self.jobs, peers
        )
        self.info = Info(state, self.membership, backend, clock, data.repairs)
        self.headers = VolumeHeaders(state, backend, peers)
        self.volumes = VolumeControl(self.vdis, self.locks, self.headers, self.commands, clock)
        self.space = Space(state, backend, data.objects, peers, clock, spawn)
        self.censuses = Censuses(
            state, self.membership, self._retained, backend, data.inventory, peers, self._services, spawn
        )
        self.commands.add(commands.Census, self.censuses.command)

    def _make_hosts(self) -> None:
        state, spawn, backend, add = self.state, self._spawn, self._data.backend, self.commands.add
        self._surveyor = Surveyor(state, self.membership, self.health.ask_all, self.censuses, backend.executor)
        self._rows = HostRows(
            state, self.membership, self.settings, self._options.hostname, self._services.random, spawn
        )
        FormerAddresses(self.vdis, self._options.base, backend.executor, spawn)
        self._removed = RemovedHosts(state, self.membership, self.settings, self._lifecycle, spawn)
        capacity = ClusterCapacity(
            state, self.membership, self._surveyor, self.volumes.list_vdis, backend.executor, spawn
        )
        self._leaving_disks: list[Callable[[], Collection[str]]] = []
        maps = ClassMaps(state, self.membership, self._leaving_disks, backend, spawn)
        self._room = Room(
            state, self._surveyor, self.space.figures, self.headers, self.vdis.header, backend.executor,
            self._services.clock,
        )  # fmt: skip
        self.classes: DiskClasses = DiskClasses(self.vdis, maps, self._surveyor, backend, self._room)
        add(commands.Capacity, capacity.serve)
        add(commands.Balance, capacity.serve)
        add(commands.Move, self.classes.move)
        add(commands.PlanMove, self.classes.plan)
        add(commands.Classes, self.classes.list_classes)
        add(commands.Versions, self.features.show)
        add(commands.FinishUpgrade, self.features.finish)
        add(commands.PlanCopy, self._room.plan_copy)
        add(commands.Headroom, self._room.tell_headroom)
        quorum = Quorum(state, self.membership, self._driver, backend)
        add(commands.Quorum, quorum.describe)
        add(commands.RestoreQuorum, quorum.restore)

    def _make_management(self) -> None:
        data, clock, peers, add = self._data, self._services.clock, self._data.peers, self.commands.add
        self.overview = ClusterOverview(
            self.state, self.membership, clock, self.health, self._rows, self.headers, self.vdis, self.absence,
            self.space, self.censuses,
        )  # fmt: skip
        retained, rules = self._retained, ModuleRules()
        self._listing = listing = Listing(self.vdis, self.headers, data.keys, retained, data.contents)
        holdings, self.terms = Holdings(self.vdis, listing, retained), Terms(self.vdis, listing, retained, clock)
        shares = Shares(self.vdis, listing, self.terms, retained, rules, clock)
        inheritance = Inheritance(self.vdis, listing)
        self._tenants_of_modules = NodeTenants(self.vdis, listing, self.terms, shares, rules)
        self._tenants: Tenants = Tenants(
            self.vdis, self.commands, self.attachments, listing, holdings, self.terms, shares, inheritance, rules,
            self.jobs, clock,
        )  # fmt: skip
        creation = Creation(
            self.vdis, self.commands, self._listing, holdings, self.terms, shares, inheritance, data.contents,
            self._services.random,
        )  # fmt: skip
        self.id_use = IdUse(self.vdis, self.terms, shares, clock)
        facts = TenantFacts(self.vdis, listing, self.terms, shares, self.id_use, rules, clock, self._spawn)
        self.health.sources.append(facts.facts)
        status = Status(self.vdis, self.overview, peers)
        add(commands.Describe, self._listing.describe)
        add(commands.List, self._listing.page)
        add(commands.Changes, self._listing.changes)
        add(commands.Defaults, creation.defaults)
        add(commands.Create, creation.create)
        add(commands.Clone, creation.clone)
        add(commands.Take, creation.take)
        add(commands.Resize, creation.resize)
        add(commands.Wait, status.wait)
        add(commands.Health, status.health)
        add(commands.Nodes, status.nodes)
        job_commands = JobCommands(self.vdis, self.jobs, self.overview)
        add(commands.Jobs, job_commands.list)
        add(commands.CancelJob, job_commands.cancel)
        add(commands.ResumeJob, job_commands.resume)
        self._switch = SchemeSwitch(self.vdis, data.staging, self._data.backend, peers)
        if data.staging is not None:
            add(commands.Stage, data.staging.stage)
            add(commands.Staged, data.staging.lacking)
            add(commands.StageShard, data.staging.receive)
        add(commands.Details, Details(self.vdis, self.censuses, self.space.figures, self.jobs, self.health).details)
        self.channel = LocalChannel(self.commands, self._services)
        self.front_end_orders = ManagedOrders(Management(self.channel))

    def _make_modules(self) -> None:
        options, clock = self._options, self._services.clock
        catalog = NodeCatalog(
            self.vdis, self._listing, self._retained, self.commands, self.volumes.list_vdis, self._orders
        )
        member = NodeMember(
            self.membership, self._data.backend, self._rows, self.health.ask_all, clock, self._leaving_disks,
            options.grace_s,
        )  # fmt: skip
        context = Context(
            services=self._services, state=self.state, tables=self.settings, jobs=self.jobs, hosts=self._surveyor,
            catalog=catalog, member=member, tenants=self._tenants_of_modules, overview=self.overview,
            placement=NodePlacement(self._room, self._switch, self.classes, self.codings, self._data.contents),
            _commands=self.commands, _sequencer=self.sequencer, _barrier=self.barrier, _features=self.features,
            _essential=self.settings.essential, _spawn=self._spawn, _dog=options.run_dog,
        )  # fmt: skip
        self.modules = Modules(options.modules, context, self.settings, self.commands)

    async def _gap(self) -> str | None:
        return await self._data.gap((await self.membership.log.last_with_disks())[0])

    async def _facts(self, details: Detail) -> Fields:
        """See ``Health.facts``."""
        own = {
            **self.classes.facts(),
            "jobs": self._programs.listed() + self.jobs.listed(),
            "job_troubles": self.jobs.troubles(),
            "removed": self._removed.names(),
            "freed": self.vdis.deletions.freed(),
        }
        if Detail.HOSTNAMES in details:
            own["hostnames"] = self._rows.hostnames()
        return await self.modules.facts() | own

    def _orders(self, schedule: Schedule | None = None) -> Orders:
        """See ``Catalog.orders`` and ``Terms.scope_of``."""
        if schedule is None or not schedule.tenant:
            return self.front_end_orders
        return ManagedOrders(Management(self.channel, self.terms.scope_of(schedule)))

    def _register(self, dispatcher: Dispatcher) -> None:
        """The requests that the original protocol lacks, or that a waiting node answers too."""
        vdis, admin, info = self.vdis, self.admin, self.info
        dispatcher.task(VOLUME_ORDER, self.commands.serve, force=True)
        dispatcher.task(VOLUMES_AWAY, self.absence.volumes_away)
        dispatcher.task(VOLUME_HEADERS, self.headers.serve)
        dispatcher.task(VOLUME_HEADERS_HERE, self.headers.serve_here, unlimited=True)
        dispatcher.task(VOLUME_SPACE, self.space.serve, unlimited=True)
        dispatcher.task(CENSUS, self.censuses.serve, force=True, unlimited=True)
        # A sheep that waits for members, or has just been accepted, needs these from others in the same state.
        dispatcher.task(Op.GET_EPOCH, info.get_epoch, force=True)
        dispatcher.task(DRIVER_STATUS, info.driver_status, force=True)
        dispatcher.task(HEALTH, self.health.serve, force=True)
        dispatcher.task(DRIVER_REPLACE, admin.replace_driver_server, force=True)
        dispatcher.task(THIN, self.conversion.serve, force=True, unlimited=True)
        dispatcher.task(VOLUME_USERS, vdis.users.answer, unlimited=True)
        dispatcher.task(ATTACHMENTS, self.attachments.answer, force=True, unlimited=True)
        dispatcher.task(FETCH_STATE, self.membership.frozen.answer, force=True, unlimited=True)
        dispatcher.task(BARRIER, self.barrier.answer, force=True, unlimited=True)
