"""The process of a sheep: plugins become objects, the disks are opened, and the event loop runs until the end.

``main`` is what the command line calls. ``Sheep`` in ``sheep.py`` is the daemon itself, which gets what is made here.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import logging
import signal
import socket
import struct
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from importlib.util import find_spec
from random import SystemRandom

import anyio

from sheepdog import plugins
from sheepdog.contracts.cluster import ClusterDriver
from sheepdog.contracts.frontend import FrontEnd
from sheepdog.contracts.redundancy import RedundancyFactory
from sheepdog.contracts.services import Services
from sheepdog.contracts.transport import Transport
from sheepdog.daemon.config import POOLS, POOLS_RENAMED, SheepConfig
from sheepdog.daemon.control.cluster.disk_list import with_disks
from sheepdog.daemon.data.runtime.awaiting import SharedQuery
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.dog import Dog
from sheepdog.daemon.data.runtime.executor import ThreadExecutor
from sheepdog.daemon.data.runtime.loop_watch import LoopWatch
from sheepdog.daemon.data.runtime.memory import give_back, keep_freed, keep_started
from sheepdog.daemon.data.runtime.memory_watch import MemoryWatch
from sheepdog.daemon.data.runtime.shortages import shortages
from sheepdog.daemon.data.storage.disk_identity import FileIdentity
from sheepdog.daemon.data.storage.disk_survey import Survey, survey
from sheepdog.daemon.data.storage.disk_watch import DiskWatch
from sheepdog.daemon.data.storage.drives import BlockDevices, KnownDrives
from sheepdog.daemon.data.storage.identity_files import read_host_file
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.manifest import check_history
from sheepdog.daemon.data.storage.storedir import StoreDirectory, check_config, check_vnodes
from sheepdog.daemon.edges.migrations import settings_files
from sheepdog.daemon.repair.disks.bay import DiskBay, blamed
from sheepdog.daemon.repair.disks.lost_writes import losses_of
from sheepdog.daemon.repair.recovery.records.notes import FileNotes
from sheepdog.daemon.repair.scrub.notes import ScrubNotes
from sheepdog.daemon.sheep import Sheep, SheepParts, Supervisor
from sheepdog.encryption.passphrases import Passphrases
from sheepdog.errors import ConfigError, PluginError, SheepdogError, StoreError
from sheepdog.file_reads import is_unreadable
from sheepdog.model.clusterinfo import ClusterStatus, DiskConfig
from sheepdog.model.findings import Finding
from sheepdog.model.health_details import Detail
from sheepdog.model.node import Node, NodeId, VnodeMode, default_zone
from sheepdog.model.stores import PACKS_STORE
from sheepdog.toolkit.access_file import read_access
from sheepdog.toolkit.net.streams import join_address

logger = logging.getLogger(__name__)

# While a worker thread computes, the event loop waits this long for the interpreter after each of its system calls.
# With Python's 5 ms, a listing of the store delayed a guest's write by up to seconds.
SWITCH_S = 0.0005

WORKERS_MAX = 16
BEFORE_REJOIN = 0.7  # of the detection time, for a disk that hangs; the node's guests then wait for its join too


def main(config: SheepConfig, supervisor: Supervisor) -> int:
    """Runs one sheep until it ends; returns the exit code. Errors are in the log."""
    keep_freed()
    try:
        driver = plugins.make_cluster_driver(config.cluster, config.base)
        if (host_file := read_host_file(config)) is not None:
            driver.suggest_hosts(host_file.hosts)
        front_ends = [plugins.make_front_end(front.name, front.options) for front in config.front_ends]
        passphrases = Passphrases(config.volume_keys) if config.volume_keys is not None else None
        redundancies = plugins.installed_redundancies()
        if config.redundancy is not None:
            plugins.load("redundancy", config.redundancy)
    except SheepdogError as error:
        logger.error("%s", error)
        return 1
    run = partial(_run_sheep, config, supervisor, driver, front_ends, redundancies, passphrases)
    return anyio.run(_logging_failures, run, backend_options={"use_uvloop": find_spec("uvloop") is not None})


async def _logging_failures(run: Callable[[], Awaitable[int]]) -> int:
    try:
        return await run()
    except Exception as error:
        if not _has_known_cause(error):
            raise
        _log_failure(error)
    return 1


def _has_known_cause(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_has_known_cause, error.exceptions))
    if isinstance(error, OSError) and error.filename and (is_unreadable(error) or error.errno == errno.EUCLEAN):
        return True
    return isinstance(error, SheepdogError)


def _log_failure(error: BaseException) -> None:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            _log_failure(inner)
    elif isinstance(error, OSError) and not isinstance(error, SheepdogError):
        logger.error(
            "cannot use %s: %s. Read the kernel's log, and check the disk and its file system",
            error.filename, error.strerror,
        )  # fmt: skip
    else:
        for line in str(error).splitlines() or [type(error).__name__]:
            logger.error("%s", line)


async def _run_sheep(
    config: SheepConfig,
    supervisor: Supervisor,
    driver: ClusterDriver,
    front_ends: Sequence[FrontEnd],
    redundancies: Mapping[str, RedundancyFactory],
    passphrases: Passphrases | None,
) -> int:
    watch = LoopWatch()
    storedir = StoreDirectory(config.base, config.vnode_mode)
    found = survey(config, writes=True)
    for path, failure in found.failed.items():
        if found.disks[path].valid_until:
            logger.warning("the disk %s is absent: %s. The node uses it again when it is back", path, failure)
        else:
            logger.warning("the disk %s is not used: %s. 'dog node md plug' erases it and uses it again", path, failure)
    for path, failure in found.awaited.items():
        logger.error("the node waits for the disk %s: %s", path, failure)
    for warning in found.warnings:
        logger.warning("%s", warning)
    directories = FileIdentity(config, storedir, found)
    storedir.reserve.hold_inodes()
    storedir.prepare()
    identity = node_id(config, driver)
    disk_config = storedir.read_config(upgrade=config.upgrade)
    _check_start(config, storedir, disk_config, identity)  # first: in the wrong vnode mode, all epochs look lost
    if check_history(storedir, found.host, accepted=found.accepted):
        directories.found |= Finding.LOST | Finding.OUTDATED
    settings_files.convert(storedir, 0 if disk_config is None else disk_config.ctime)
    notes = FileNotes(config.base, storedir.reserve)
    fixed = config.store or storedir.read_node_config()
    store_names = sorted({row.name for row in plugins.list_plugins(["store"])}, reverse=True)
    store_name = fixed or (disk_config.default_store if disk_config is not None else "") or "plain"

    workers = min(WORKERS_MAX, config.threads_max or WORKERS_MAX)
    executor = ThreadExecutor(workers)
    # A disk that hangs must leave threads for the rest of a node that outlives it.
    may_outlive = config.file is not None and not config.gateway
    store_executor = ThreadExecutor(workers) if may_outlive else executor
    bay = DiskBay(config, directories, store_executor, storedir, notes, identity, store_name, fixed)
    store: LocalStore | None = None
    space = 0
    if not config.gateway:
        store = _open_store(bay, found, notes)
        if not fixed and (disk_config is None or not disk_config.ctime):
            # Guests wait while a new member opens the cluster's store, which also reports a missing plugin.
            with suppress(PluginError):
                plugins.load("store", PACKS_STORE)
        space = (disk_config.space if disk_config is not None else 0) or store.usage().weight_bytes
    vnodes = 0 if config.gateway else config.vnodes or 128
    zone = config.zone if config.zone is not None else default_zone(identity.address)
    me = Node(identity, vnodes, zone, space)
    if config.vnode_mode is VnodeMode.DISK and store is not None:
        me = with_disks(me, store.weights())
    _log_pools(config)
    silence_s = driver.silence_s or driver.detection_s
    async with executor, store_executor if may_outlive else nullcontext():
        services = Services(SystemClock(), SystemRandom(), executor, plugins.make_transport(config.transport))
        parts = SheepParts(
            services=services,
            driver=driver,
            storedir=storedir,
            store=store,
            store_name=store_name,
            store_names=store_names,
            make_store=lambda name: bay.opened.make(name, directories.paths()),
            redundancies=redundancies,
            front_ends=front_ends,
            listen=_listen_addresses(config),
            fixed_store=fixed,
            modules=plugins.installed_modules(),
            open_packs=None if store is None else lambda former, in_use: bay.opened.open_packs(former, in_use),
            announcer=plugins.load_observers(),
            notes=notes,
            identity=directories,
            access=read_access(config.base),
            supervisor=supervisor,
            scrub_notes=ScrubNotes(config.base),
            resting=give_back,
            shortages=lambda: shortages(config.base, directories.paths() if store is not None else ()),
            passphrases=passphrases,
            disk_watch=DiskWatch(
                lambda: (config.base, *directories.paths(), *bay.busy),
                lambda: max(executor.working_s(), store_executor.working_s()),
                silence_s * (BEFORE_REJOIN if may_outlive else 1),
                lambda: max(executor.stalled_s(), store_executor.stalled_s()),
            ),
            disk_bay=bay if may_outlive else None,
            work_waiting=lambda: sum(one.outstanding for one in {executor, store_executor}),
            run_dog=_dog(config, services.transport) if config.dog else None,
        )
        sheep = Sheep(me, config, parts)
        sheep.backend.failed |= found.failed | found.awaited
        sheep.backend.expect(() if config.gateway else directories.paths())
        _name_drives(sheep)
        keep_started()
        sys.setswitchinterval(SWITCH_S)
        with watch, MemoryWatch(), _stopping_on_signal(sheep):
            code = await sheep.run()
    if bay.stores is not None and sheep.backend.store is not None:
        bay.stores.finish(sheep.backend.store)
    notes.close()
    logger.info("shutdown")
    return code


def _name_drives(sheep: Sheep) -> None:
    """Adds the hardware of the disks to the health report."""
    backend, announce = sheep.backend, sheep.backend.disks_changed
    drives = KnownDrives(sheep.config.base, backend.paths, lambda: backend.failed, sheep.parts.services.clock)

    def disks_changed() -> None:
        announce()
        drives.check()

    measuring = SharedQuery[tuple[str, int]]()

    async def grown(_: Detail) -> dict[str, object]:
        paths = tuple(backend.paths())
        return {"grown": dict(await measuring.run(backend.executor, lambda: BlockDevices().unused(paths)))}

    backend.disks_changed = disks_changed
    sheep.state.observe(drives.check)
    sheep.control.health.sources += [drives.facts, grown]
    drives.check()


def _dog(config: SheepConfig, transport: Transport) -> Dog:
    def certificate() -> str:
        return transport.proof.certificate if transport.proof is not None else ""

    return Dog(config.dog, config.bind_address or "127.0.0.1", config.port, certificate)


def _open_store(bay: DiskBay, found: Survey, notes: FileNotes) -> LocalStore:
    """The store, or an absent one for a node that starts without its disks.

    :raises SheepdogError: the node must not start.
    """
    identity = bay.identity
    try:
        bay.stores = None if identity.away else bay.open(found, notes.mark_durably)
    except (ConfigError, StoreError) as error:
        if not identity.outlives_disks:
            raise
        logger.error("%s", error)
        found.awaited, identity.away = blamed(error, found.paths), True
    if bay.stores is None:
        logger.warning("the node runs without its disks, as a gateway and voter")
        return LocalStore.absent()
    identity.found |= losses_of(bay.stores, bay.storedir, accepted=identity.accepted)
    return bay.stores.first


def _log_pools(config: SheepConfig) -> None:
    """Logs the lines that scripts expect. One set of worker threads does the work of all these pools."""
    counts = dict(config.thread_counts)
    for pool in POOLS:
        if counts.get(pool):
            logger.info("# of threads in %s workqueue: %d", POOLS_RENAMED.get(pool, pool), counts[pool])
        else:
            logger.info("%s workqueue is created as dynamic", pool)


@contextmanager
def _stopping_on_signal(sheep: Sheep) -> Iterator[None]:
    """Makes SIGTERM stop the sheep cleanly. Later signals are ignored, also while the process closes its files.

    The handler is Python's own, because the event loop's leaves a moment in which the signal kills the process.
    """
    loop = asyncio.get_running_loop()

    def stop() -> None:
        sheep.state.install(status=ClusterStatus.KILLED)  # it serves nothing from here on
        sheep.stop(0, "stopping on SIGTERM")

    signal.signal(signal.SIGTERM, lambda *_: loop.call_soon_threadsafe(stop))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _listen_addresses(config: SheepConfig) -> list[str]:
    addresses = [join_address(config.bind_address or "", config.port), f"unix:{config.base}/sock"]
    if config.io_address is not None:
        addresses.append(join_address(config.io_address.host, config.io_address.port))
    return addresses


def node_id(config: SheepConfig, driver: ClusterDriver) -> NodeId:
    """The identity this sheep announces: ``-y``, else what the driver says, else the first real interface's address."""
    host = config.my_address or driver.default_host or first_interface_address()
    me = NodeId.of(host, config.port)
    if config.io_address is None:
        return me
    io = NodeId.of(config.io_address.host, config.io_address.port)
    return NodeId(me.address, me.port, io.address, io.port)


def first_interface_address() -> str:
    """The IPv4 address of the first interface that is up and not loopback; 127.0.0.1 without one."""
    query_address = 0x8915  # SIOCGIFADDR
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            request = struct.pack("16s240x", name.encode()[:15])
            try:
                answer = fcntl.ioctl(probe, query_address, request)
            except OSError:
                continue  # no IPv4 address
            address = socket.inet_ntoa(answer[20:24])
            if not address.startswith("127."):
                return address
    return "127.0.0.1"


def _check_start(config: SheepConfig, storedir: StoreDirectory, disk_config: DiskConfig | None, me: NodeId) -> None:
    if disk_config is None:
        return
    check_config(disk_config, fixed_vnodes=config.vnodes is not None, gateway=config.gateway, mode=config.vnode_mode)
    if config.vnodes is not None:
        latest = storedir.latest_epoch()
        record = storedir.read_epoch(latest) if latest else None
        check_vnodes([record] if record is not None else [], me, config.vnodes)
