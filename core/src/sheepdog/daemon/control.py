"""Assembles the control plane of one sheep."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from sheepdog.contracts.cluster import ClusterDriver
from sheepdog.contracts.orders import Orders
from sheepdog.contracts.services import Services
from sheepdog.daemon.admin.admin import Admin
from sheepdog.daemon.admin.disks import DiskOperations
from sheepdog.daemon.admin.headers import VolumeHeaders
from sheepdog.daemon.admin.health import Health, Source
from sheepdog.daemon.admin.hosts.capacity import ClusterCapacity
from sheepdog.daemon.admin.hosts.class_maps import ClassMaps
from sheepdog.daemon.admin.hosts.classes import DiskClasses
from sheepdog.daemon.admin.hosts.quorum import Quorum
from sheepdog.daemon.admin.hosts.records import HostRows
from sheepdog.daemon.admin.hosts.removed import RemovedHosts
from sheepdog.daemon.admin.hosts.survey import Surveyor
from sheepdog.daemon.admin.info import Info
from sheepdog.daemon.admin.overview import ClusterOverview
from sheepdog.daemon.admin.room import Room
from sheepdog.daemon.admin.space import Space
from sheepdog.daemon.admin.volume_control import VolumeControl
from sheepdog.daemon.catalog.attachments import VolumeAttachments
from sheepdog.daemon.catalog.attributes import Attributes
from sheepdog.daemon.catalog.cache_modes import CacheModes
from sheepdog.daemon.catalog.commands import Commands
from sheepdog.daemon.catalog.interface import VolumeContents
from sheepdog.daemon.catalog.locks import Locks
from sheepdog.daemon.catalog.object_search import ObjectSearch
from sheepdog.daemon.catalog.renames import Renames
from sheepdog.daemon.catalog.unavailable_volumes import Absence
from sheepdog.daemon.catalog.unmapped_objects import UnmappedObjects
from sheepdog.daemon.catalog.vdi import Vdis
from sheepdog.daemon.catalog.vid_rows import VidRows
from sheepdog.daemon.catalog.volume_keys import VolumeKeys
from sheepdog.daemon.census.inventory import Inventory
from sheepdog.daemon.census.service import Censuses
from sheepdog.daemon.cluster.barrier import Barrier
from sheepdog.daemon.cluster.disk_list import DiskList
from sheepdog.daemon.cluster.features import Features
from sheepdog.daemon.cluster.membership import Membership
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.cluster.sequencer import Sequencer
from sheepdog.daemon.cluster.transfer import BARRIER, FETCH_STATE
from sheepdog.daemon.compat.classic_clients.control_requests import register_classic
from sheepdog.daemon.compat.classic_clients.header_writes import HeaderWrites
from sheepdog.daemon.compat.classic_clients.pending_tags import SentTags
from sheepdog.daemon.compat.release_1_2.conversion import Conversion
from sheepdog.daemon.compat.release_1_2.known_volumes import KnownVolumes
from sheepdog.daemon.compat.release_1_2.merged_settings import MergedSettings
from sheepdog.daemon.interfaces import Backend, Gateway, Lifecycle, Objects, PeerCaller, Spawn
from sheepdog.daemon.jobs.programs import ProgramJobs
from sheepdog.daemon.jobs.runner import Runner
from sheepdog.daemon.management.channel import LocalChannel
from sheepdog.daemon.management.creation import Creation
from sheepdog.daemon.management.details import Details
from sheepdog.daemon.management.holdings import Holdings
from sheepdog.daemon.management.inheritance import Inheritance
from sheepdog.daemon.management.job_commands import JobCommands
from sheepdog.daemon.management.listing import Listing
from sheepdog.daemon.management.orders import ManagedOrders
from sheepdog.daemon.management.scheme_switch import SchemeSwitch
from sheepdog.daemon.management.shares import Shares
from sheepdog.daemon.management.status import Status
from sheepdog.daemon.management.tenant_facts import TenantFacts
from sheepdog.daemon.management.tenants import Tenants
from sheepdog.daemon.management.terms import Terms
from sheepdog.daemon.metadata.codings import Codings
from sheepdog.daemon.metadata.ordered import OrderedSettings
from sheepdog.daemon.metadata.settings import Settings
from sheepdog.daemon.modules.loading import Context, Hooks, Modules, RunDog
from sheepdog.daemon.modules.operations import NodeCatalog, NodeMember, NodePlacement
from sheepdog.daemon.recovery.staging import Staging
from sheepdog.daemon.requests.dispatch import Dispatcher
from sheepdog.daemon.requests.tracing import Tracers
from sheepdog.daemon.schemes import Schemes
from sheepdog.daemon.scrub.repair import Repairs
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


class Control:
    """Everything of a sheep that is not the data path."""

    def __init__(
        self,
        *,
        state: SheepState,
        driver: ClusterDriver,
        backend: Backend,
        peers: PeerCaller,
        objects: Objects,
        gateway: Gateway,
        dispatcher: Dispatcher,
        lifecycle: Lifecycle,
        services: Services,
        spawn: Spawn,
        auto_vnodes: bool,
        schemes: Schemes,
        keys: VolumeKeys,
        version: str = "",
        hostname: str = "",
        witness: bool = False,
        repairs: Repairs | None = None,
        facts: Sequence[Source] = (),
        before_shutdown: Callable[[], Awaitable[None]] | None = None,
        contents: Callable[[], VolumeContents] = VolumeContents,
        staging: Staging | None = None,
        inventory: Inventory | None = None,
        modules: Hooks | None = None,
        run_dog: RunDog | None = None,
    ) -> None:
        """:param auto_vnodes: the sheep was started without ``-V``."""
        clock = services.clock
        self.state = state
        self.sequencer = Sequencer(state.me.id)
        self.known_volumes = KnownVolumes(state, backend, lambda: self.membership.admitted)
        self.membership: Membership = Membership(
            state, driver, backend, peers, self.sequencer, lifecycle, services, self.known_volumes,
            auto_vnodes=auto_vnodes, witness=witness, coders=schemes.installed,
        )  # fmt: skip
        self.barrier = Barrier(self.membership, peers, gateway, clock)
        self.health = Health(state, self.membership, backend, clock, version, services.transport, peers, [*facts])
        ask_all = self.health.ask_all
        self.features = Features(state, self.membership, self.barrier, backend, ask_all, spawn)
        ordered = OrderedSettings(state, self.membership, state.settings, backend, spawn)
        merged = MergedSettings(state, self.membership, state.settings, backend, spawn)
        self.settings = Settings(state, self.membership, self.barrier, ordered, merged, spawn, modules or {})
        self.codings = Codings(state, schemes, self.membership, self.settings, backend, spawn)
        VidRows(state, self.membership, self.settings)
        self.jobs = Runner(state, self.membership, self.settings, clock, spawn)
        CacheModes(state, self.settings, self.barrier, spawn)
        tags = SentTags(clock)
        self.vdis: Vdis = Vdis(
            state, self.membership, self.sequencer, self.barrier, objects, backend, peers, clock, spawn,
            self.codings.bind, self.codings.with_unit, lambda name, zones: self.classes.use(name, zones),
            self.settings, self.jobs, tags,
        )  # fmt: skip
        attributes = ObjectSearch(commands.Attributes, is_attribute, self.membership, backend, peers)
        self.renames = Renames(self.vdis, attributes, spawn)
        unmapped = UnmappedObjects(
            self.vdis, ObjectSearch(commands.Objects, is_data, self.membership, backend, peers), spawn
        )
        programs = ProgramJobs(self.jobs, self.settings, clock)
        self.attachments = VolumeAttachments(self.vdis, peers, gateway, self.features)
        self.commands = Commands(
            self.vdis, self.codings, self.renames, unmapped, keys, self.attachments, programs.order,
            lambda command, handler: tenants.serve(command, handler),
        )  # fmt: skip
        self.header_writes = HeaderWrites(self.vdis, tags, objects, spawn)
        self.locks = Locks(self.vdis, self.membership, spawn)
        self.attributes = Attributes(self.vdis)
        self.absence = Absence(state, self.membership)
        self.disk_list = DiskList(state, self.membership, backend, spawn)
        self.admin = Admin(
            state, self.membership, self.barrier, self.vdis, backend, self.features, lifecycle, clock, spawn,
            self.disk_list, before_shutdown,
        )  # fmt: skip
        self.conversion = Conversion(
            state, self.membership, self.barrier, backend, self.features, self.settings, self.jobs, peers
        )
        self.info = Info(state, self.membership, backend, clock, repairs)
        self.headers = VolumeHeaders(state, backend, peers)
        self.volumes = VolumeControl(self.vdis, self.locks, self.headers, self.commands, clock)
        self.space = Space(state, backend, objects, peers, clock, spawn)
        self.censuses = Censuses(state, self.membership, self.settings, backend, inventory, peers, services, spawn)
        self.commands.add(commands.Census, self.censuses.command)
        surveyor = Surveyor(state, self.membership, ask_all, self.censuses, backend.executor)
        rows = HostRows(state, self.membership, self.settings, hostname, services.random, spawn)
        removed = RemovedHosts(state, self.membership, self.settings, lifecycle, spawn)
        capacity = ClusterCapacity(state, self.membership, surveyor, self.volumes.list_vdis, backend.executor, spawn)
        maps = ClassMaps(state, self.membership, self.settings, backend, spawn)
        room = Room(state, surveyor, self.space.figures, self.headers, self.vdis.header, backend.executor, clock)
        self.classes: DiskClasses = DiskClasses(self.vdis, maps, surveyor, backend, room, self.features)
        add = self.commands.add
        add(commands.Capacity, capacity.serve)
        add(commands.Balance, capacity.serve)
        add(commands.Move, self.classes.move)
        add(commands.PlanMove, self.classes.plan)
        add(commands.Classes, self.classes.list_classes)
        add(commands.Versions, self.features.show)
        add(commands.FinishUpgrade, self.features.finish)
        add(commands.PlanCopy, room.plan_copy)
        add(commands.Headroom, room.tell_headroom)
        quorum = Quorum(state, self.membership, driver, backend)
        add(commands.Quorum, quorum.describe)
        add(commands.RestoreQuorum, quorum.restore)
        self.overview = ClusterOverview(
            state, self.membership, clock, self.health, rows, self.headers, self.vdis, self.absence, self.space,
            self.censuses,
        )  # fmt: skip
        listing = Listing(self.vdis, self.headers, keys, contents)
        holdings, self.terms = Holdings(self.vdis, listing), Terms(self.vdis, listing, clock)
        shares, inheritance = Shares(self.vdis, listing, self.terms, clock), Inheritance(self.vdis, listing)
        tenants: Tenants = Tenants(
            self.vdis, self.commands, self.attachments, listing, holdings, self.terms, shares, inheritance,
            self.features, clock,
        )  # fmt: skip
        creation = Creation(
            self.vdis, self.commands, listing, holdings, self.terms, shares, inheritance, contents, services.random,
        )  # fmt: skip
        self.health.sources.append(TenantFacts(self.vdis, listing, self.terms, shares, clock, spawn).facts)
        status = Status(self.vdis, self.overview, peers)
        add(commands.Describe, listing.describe)
        add(commands.List, listing.page)
        add(commands.Changes, listing.changes)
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
        switch = SchemeSwitch(self.vdis, staging, backend, peers)
        if staging is not None:
            add(commands.Stage, staging.stage)
            add(commands.Staged, staging.lacking)
            add(commands.StageShard, staging.receive)
        add(commands.Details, Details(self.vdis, self.censuses, self.space.figures).details)
        self.channel = LocalChannel(self.commands, services)
        self.front_end_orders = ManagedOrders(Management(self.channel))
        context = Context(
            services=services, state=state, tables=self.settings, jobs=self.jobs, hosts=surveyor,
            catalog=NodeCatalog(self.vdis, listing, self.commands, self.volumes.list_vdis, self._orders),
            placement=NodePlacement(room, switch, self.classes, self.codings, contents),
            member=NodeMember(self.membership, backend, rows, ask_all, clock),
            _commands=self.commands, _sequencer=self.sequencer, _barrier=self.barrier, _features=self.features,
            _spawn=spawn, _dog=run_dog,
        )  # fmt: skip
        self.modules = Modules(modules or {}, context, self.settings, self.commands)
        self.disks = DiskOperations(backend)
        self.tracers = Tracers(dispatcher, clock)
        register_classic(dispatcher, self.vdis, self.locks, self.attributes, self.admin, self.info, self.disks)
        self._register(dispatcher)

        async def own_facts(details: Detail) -> Fields:
            own = {
                **self.classes.facts(),
                "jobs": programs.told() + self.jobs.told(),
                "job_troubles": self.jobs.troubles(),
                "removed": removed.names(),
                "freed": self.vdis.deletions.freed(),
            }
            if Detail.HOSTNAMES in details:
                own["hostnames"] = rows.hostnames()
            return await self.modules.facts() | own

        self.health.sources.append(own_facts)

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
