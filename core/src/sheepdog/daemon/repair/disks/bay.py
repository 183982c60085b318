"""Opens and closes the store of a process, and prepares single disks for it. ``manager`` decides when.

The methods block, unless they say otherwise. A disk may hang at any time, so whatever touches one that is in doubt runs
on a thread of its own.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

from sheepdog import plugins
from sheepdog.contracts.store import ObjectStore, StoreOptions
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.executor import ThreadExecutor
from sheepdog.daemon.data.storage.absent_store import StoreAbsent
from sheepdog.daemon.data.storage.disk_checks import NO_ANSWER, Attempt, DiskChecks, drop_cache
from sheepdog.daemon.data.storage.disk_classes import record_class
from sheepdog.daemon.data.storage.disk_identity import FileIdentity
from sheepdog.daemon.data.storage.disk_labels import Label, read_label
from sheepdog.daemon.data.storage.disk_survey import Survey, compare, is_accepted
from sheepdog.daemon.data.storage.identity_files import DiskRecord
from sheepdog.daemon.data.storage.journal import Journal
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.storedir import StoreDirectory, is_base
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.daemon.edges.opening import LocalStores
from sheepdog.daemon.repair.disks.lost_writes import check_lost_writes, note_torn_log
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.errors import SheepdogError, StoreDeviceError, StoreError
from sheepdog.model.node import NodeId
from sheepdog.model.stores import CLASSIC_STORES, PACKS_STORE
from sheepdog.toolkit.filestore.disk import LABEL_FILE, Disk, Layout, inside

ANSWER_S = 1.0  # for a check; a slower disk is asked again


class DisksUnusable(StoreError):
    """The store cannot open some disks that have their labels."""

    def __init__(self, paths: Collection[str]) -> None:
        super().__init__(f"the store cannot open {', '.join(paths)}")
        self.paths = paths


def blamed(error: SheepdogError, paths: Collection[str]) -> dict[str, str]:
    """Those of the disks that may have caused this error of ``DiskBay.open``, each with its text."""
    if isinstance(error, StoreDeviceError) and error.path is not None and error.path in paths:
        return {error.path: str(error)}
    return dict.fromkeys(error.paths if isinstance(error, DisksUnusable) else paths, str(error))


class _Bare(Layout):
    """Has no directories. A store makes its own when it opens the disk."""

    def directory(self, oid: int) -> str:
        return ""

    def directories(self) -> tuple[str, ...]:
        return ("",)


@dataclass(eq=False, repr=False)
class DiskBay:
    """The disks of one process that is no gateway.

    :param config: with the disks as they are configured.
    :param executor: runs all work of the store.
    :param _first_name: of the store, until the cluster is formatted.
    :param _fixed_name: of the store that this node uses whatever the cluster has.
    """

    config: SheepConfig
    identity: FileIdentity
    executor: ThreadExecutor
    storedir: StoreDirectory
    _notes: Notes
    _me: NodeId
    _first_name: str
    _fixed_name: str | None

    def __post_init__(self) -> None:
        self.stores: LocalStores | None = None
        """Those that are open."""
        self.busy: tuple[str, ...] = ()
        """The disks that are being opened or erased."""
        self._opening = threading.Lock()
        self._checks = DiskChecks()
        self._closing: dict[str, Attempt] = {}
        self._logs: list[Journal] = []  # of the store that was closed last

    @property
    def opened(self) -> LocalStores:
        """``stores``, for a caller that has a store. Does not block."""
        if self.stores is None:
            raise StoreAbsent
        return self.stores

    def _store_name(self) -> str:
        formatted = self.storedir.read_config()
        return self._fixed_name or (formatted.default_store if formatted is not None else "") or self._first_name

    def open(self, found: Survey, mark: Callable[[Iterable[int]], None]) -> LocalStores:
        """Opens a store on the disks that were found, and replays the logs. ``mark`` is that of ``LocalStores``.

        :raises SheepdogError: it is not open.
        """
        if not all(log.failed for log in self._logs) or not self._opening.acquire(blocking=False):
            raise StoreError("the node still waits for a disk that hangs")
        engines: list[ObjectStore] = []
        surveyed = {path: found.disks[path] for path in found.paths}

        def open_plugin(name: str, options: StoreOptions) -> ObjectStore:
            with _same_disks(surveyed):
                engines.append(plugins.make_object_store(name, options))
            if self.identity.outlives_disks:  # a replay without a disk would drop the writes that it lacks
                used = {os.path.realpath(path) for path in engines[-1].weights()}
                known = (path for path, disk in surveyed.items() if disk.generation)
                if dropped := [path for path in known if os.path.realpath(path) not in used]:
                    raise DisksUnusable(dropped)
            return engines[-1]

        try:
            config, storedir, now_ns = (
                replace(self.config, disks=found.paths),
                self.storedir,
                int(SystemClock().time() * 1e9),
            )
            return LocalStores(
                config, storedir, storedir.read_config(), self._store_name(), self._me, now_ns, open_plugin, mark,
                partial(check_lost_writes, storedir, accepted=found.accepted), partial(note_torn_log, self._notes),
                bool(self._notes.recall()),
            )  # fmt: skip
        except Exception:
            for engine in engines[-1:]:
                for path in engine.weights():
                    _close_disk(engine, path, failed=True)
            raise
        finally:
            engines.clear()
            surveyed.clear()  # a later store, as after a format, gets the disks that are in use then
            self._opening.release()

    def close(self, stores: LocalStores, store: LocalStore, failed: Collection[str] = ()) -> None:
        """Closes the store as a crash would. Does not block, and all further calls of the store fail."""
        engine, self._logs = store.abandon(), stores.abandon_logs()
        for log in self._logs:
            Attempt(partial(log.close, remove=False))
        for path in engine.weights():
            self._closing[path] = Attempt(partial(_close_disk, engine, path, failed=path in failed))

    @property
    def is_closing(self) -> bool:
        """Whether a thread may still be in the store that was closed last. Does not block."""
        self._closing = {path: one for path, one in self._closing.items() if not one.ended.is_set()}
        return bool(self._closing) or self.executor.has_abandoned

    def forget(self, path: str) -> None:
        """Another disk is at this path, so what hangs in the former one does not matter. Does not block."""
        self._closing = {other: one for other, one in self._closing.items() if other != path}
        self._checks.forget(path)

    def _troubles(self, disks: Mapping[str, DiskRecord], held: Mapping[str, str], *, writes: bool) -> dict[str, str]:
        known = {path: NO_ANSWER for path, one in self._closing.items() if not one.ended.is_set()} | dict(held)
        written = {disk.id for disk in disks.values() if writes}
        return self._checks.troubles(disks.keys() - known.keys(), ANSWER_S, written) | known

    def survey(self, held: Mapping[str, str], *, writes: bool) -> Survey:
        """Which disks the node could use now.

        :param held: those that must not be tried, and why.
        :param writes: the others must take a write.
        :raises ConfigError: as ``survey``.
        """
        known = self.identity.disks()
        troubles = {path: disk.out for path, disk in known.items() if disk.out} | dict(held)
        return compare(self.config, known, self._troubles(known, troubles, writes=writes))

    def is_back(self, path: str, disk: DiskRecord) -> bool:
        """Whether the disk is at its path, works, and is as the node has left it."""
        with suppress(OSError):
            labels = Label(disk.id, disk.generation), Label(disk.id, disk.generation + 1)
            return not self._troubles({path: disk}, {}, writes=True) and read_label(path) in labels
        return False

    def open_alone(self, path: str, disk: DiskRecord) -> LocalStore:
        """Opens a store without a log on a disk that is not in use. The caller closes it.

        :raises SheepdogError: it is not open.
        """
        name = self._store_name()
        options = StoreOptions(
            (path,),
            before_loss=partial(check_lost_writes, self.storedir, accepted=is_accepted(self.config.base)),
            log_torn=partial(note_torn_log, self._notes),
        )
        with ExitStack() as stack:
            with _same_disks({path: disk}):
                engine = plugins.make_object_store(PACKS_STORE if name in CLASSIC_STORES else name, options)
                stack.callback(engine.close)
            stack.pop_all()
        return adapted(engine)

    def erase(self, path: str, disk_class: str | None, in_use: Iterable[str]) -> None:
        """Makes the directory an empty disk without a label, after the checks that a store makes for a new disk.

        :raises StoreError: it cannot be a disk.
        """
        self.identity.check_erasable(path)
        real = os.path.realpath(path)
        for other in map(os.path.realpath, in_use):
            if inside(real, other):
                raise StoreError(f"duplicate path {path}" if real == other else f"{path} contains, or lies in, a disk")
        if is_base(path):
            raise StoreError(f"{path} is meta-store, abort")
        Disk(path, _Bare(), empty=True, reserved_bytes=self.storedir.reserved_bytes)
        record_class(path, disk_class)
        try:
            with suppress(FileNotFoundError):
                os.unlink(os.path.join(path, LABEL_FILE))
        except OSError as error:
            raise StoreError(f"cannot use {path}: {error.strerror}") from error


@contextmanager
def _same_disks(disks: Mapping[str, DiskRecord]) -> Iterator[None]:
    """Surrounds the opening of a store, which takes any directory at a path for the disk, and then holds on to it.

    :raises StoreError: a disk was unmounted or exchanged since its label was read.
    """

    def check() -> None:
        for path, disk in disks.items():
            with suppress(OSError):  # the store reports a disk that cannot be read
                if disk.generation and ((label := read_label(path)) is None or label.id != disk.id):
                    raise StoreError(f"the disk {path} has gone while the node opened it")

    check()
    yield
    check()


def _close_disk(engine: ObjectStore, path: str, *, failed: bool) -> None:
    with suppress(StoreError, OSError):
        engine.remove_disk(path)
    with suppress(OSError):
        if failed:
            drop_cache(path)
