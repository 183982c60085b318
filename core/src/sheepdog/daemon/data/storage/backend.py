"""Manages the storage of one node: its store, base directory and disks, and the response to a disk failure."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Protocol, TypeVar

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.storage.absent_store import StoreAbsent
from sheepdog.daemon.data.storage.disk_classes import class_of_disk, record_class
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.identity import Identity
from sheepdog.daemon.interfaces import Lifecycle, Recovery, StoreDirectory
from sheepdog.daemon.state import SheepState
from sheepdog.errors import (
    ConfigError,
    PluginError,
    RequestError,
    ShardCorrupt,
    StoreDamaged,
    StoreDeviceError,
    StoreError,
)
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.limits import NODE_DISKS_MAX
from sheepdog.model.node import VnodeMode
from sheepdog.model.stores import CLASSIC_STORES, PACKS_MISSING, PACKS_STORE
from sheepdog.plugins import package_for
from sheepdog.toolkit.filestore.disk import DiskReplaced
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

T = TypeVar("T")
REPAIR_S = 0.1  # between attempts while a disk waits for its repair
MakeStore = Callable[[str], LocalStore]


class Manager(Protocol):
    """Keeps a node running without its disks (``daemon.repair.disks.manager``)."""

    def failed(self, paths: Collection[str], why: str) -> bool:
        """Sets all disks aside because these have failed. Returns False if the node cannot run without its disks."""

    async def plug(self, path: str, disk_class: str | None) -> None:
        """As ``Backend.plug``, on a node that lacks its disks."""

    async def unplug(self, path: str) -> bool:
        """As ``Backend.unplug``, for the last disk or on a node that lacks its disks. Returns as ``failed``."""


class LocalBackend:
    """Implements ``interfaces.Backend``. A gateway has one too, without a store and shards."""

    def __init__(
        self,
        state: SheepState,
        storedir: StoreDirectory,
        executor: Executor,
        stats: Stats,
        lifecycle: Lifecycle,
        *,
        make_store: MakeStore,
        store_names: Sequence[str],
        store: LocalStore | None,
        store_name: str,
        fixed_name: str | None,
        shards: Shards | None,
        recovery: Recovery,
        identity: Identity,
        disks_changed: Callable[[], None],
        named_classes: Sequence[tuple[str, str]] = (),
        open_packs: Callable[[ObjectStore, bool], LocalStore] | None = None,
        store_executor: Executor | None = None,
        outlives_disks: bool = False,
    ) -> None:
        """
        :param make_store: opens a store plugin by name on this sheep's disks.
        :param store: already open; ``None`` on a gateway.
        :param fixed_name: the store that this sheep always uses, whatever the cluster is formatted with.
        :param identity: remembers over a restart which disks are in use.
        :param disks_changed: called on the event loop when a disk came or went.
        :param named_classes: as ``SheepConfig.disk_classes``.
        :param open_packs: opens the store that takes over from a classic engine, which may be in use (``True``).
            Without it, the node never replaces its engine.
        """
        self.storedir = storedir
        self.executor = executor
        self.store_executor = store_executor or executor
        self.outlives_disks = outlives_disks
        self.manager: Manager | None = None
        """Is set later on a node that outlives its disks."""
        self.stats = stats
        self.store_names = tuple(store_names)
        self.store_name = store_name
        self.failed: dict[str, str] = {}  # disks that were taken out since the start, and why
        self.has_lost_all_disks = False
        self._draining: str | None = None  # the disk that gets no new shard
        self.shards = shards
        self.recovery = recovery
        self.identity = identity
        self.disks_changed = disks_changed
        self._state = state
        self._lifecycle = lifecycle
        self._make_store = make_store
        self._fixed_name = fixed_name
        self._named_classes = named_classes
        self._open_packs = open_packs
        self._switching = anyio.Lock()  # a format and a conversion both change the engine
        self.take(store, {} if store is None else self.find_classes(store))

    def find_classes(self, store: LocalStore) -> dict[str, str]:
        """The class of each disk of the store. Blocks."""
        return {path: class_of_disk(path, self._named_classes) for path in store.weights()}

    def take(self, store: LocalStore | None, classes: Mapping[str, str]) -> None:
        """Uses this open store from now on. With an absent one, the node has none, like a gateway."""
        self.store = None if store is None or store.is_absent else store
        self._paths: list[str] = [] if store is None else list(store.weights())
        if store is not None:
            store.follow(self._state, self._state.disks_for)
        if self.store is not None and self._draining in self._paths:
            self.store.drain_disk(self._draining)
        self._set_classes(classes)

    def _set_classes(self, classes: Mapping[str, str]) -> None:
        """Publishes the engine's abilities. Without ``DiskPlacement``, all disks must have one class."""
        self._classes = classes
        able = None if self.store is None else self.store.abilities
        self._state.store_shares = None if able is None else able.shares_blocks
        usable = (able is not None and able.choose_disks) or len({classes.get(path) for path in self._paths}) == 1
        self._state.disk_classes = {path: name for path, name in classes.items() if name and usable}

    def paths(self) -> Sequence[str]:
        """The disks in use. It does not ask the store, which may block."""
        return self._paths

    async def switch(self, store_name: str) -> None:
        """Replaces the store with an empty one of that name. Does nothing on a gateway.

        :raises RequestError: NO_STORE; nothing changed.
        """
        if store_name not in self.store_names:
            why = f"no store {store_name!r} is installed; try: pip install {package_for('store', store_name)}"
            raise RequestError(why, result=Result.NO_STORE)
        old = self.store
        if old is None:
            self.store_name = store_name
            return
        name = self._fixed_name or store_name
        open_packs = self._open_packs if self._state.thin and name in CLASSIC_STORES else None
        if self._state.thin and self.lacks_packs(store_name):
            raise RequestError(PACKS_MISSING, result=Result.NO_STORE)

        def work() -> LocalStore:
            if name == self.store_name and old.converted == (open_packs is not None):
                old.wipe()
                return old
            try:
                self._make_store(name).close()  # proves that the plugin works before anything is erased
            except PluginError as error:
                raise RequestError(str(error), result=Result.NO_STORE) from error
            old.wipe()  # erases the disks, including what the other store has just created there
            old.close()
            new = self._make_store(name)
            if open_packs is not None:
                new = open_packs(new.engine, False)
            new.follow(self._state, self._state.disks_for)
            new.wipe()
            return new

        async with self._switching:
            self.store = await self.executor.run(work)
            await self.executor.run(self.identity.disks_wiped)
            self.store_name = name
        self._paths = list(self.store.weights())
        self._set_classes(self._classes)
        if self.shards is not None:
            self.shards.replace(self.store)
        self.disks_changed()  # the new store does not know of disks that were added or removed since the start

    def lacks_packs(self, store_name: str) -> bool:
        """See ``interfaces.Backend``."""
        needed = self._open_packs is not None and (self._fixed_name or store_name) in CLASSIC_STORES
        return needed and PACKS_STORE not in self.store_names

    async def convert(self) -> None:
        """See ``interfaces.Backend``."""
        if self._open_packs is None or self.store is None:
            return
        async with self._switching:
            store, shards = self._own_store(), self.shards
            if store.converted or not self._state.thin or self.store_name not in CLASSIC_STORES:
                return
            try:
                new = await self.executor.run(partial(self._open_packs, store.engine, True))
            except (PluginError, ConfigError) as error:
                logger.error("the cluster is thin, and this sheep cannot open its packs: %s", error)
                self._lifecycle.stop(1, "no store for a thin cluster, going down")
                return
            assert shards is not None, "a sheep with a store has shards"
            store.convert(new)
            shards.replace(store)
            self._set_classes(self._classes)
            self.disks_changed()  # the disks may have several classes now

    async def changes_ended(self, key: ShardKey) -> None:
        """See ``interfaces.Backend``."""
        if self.shards is not None:
            await self.shards.changes_ended(key)

    async def use(self, work: Callable[[LocalStore], T]) -> T:
        """Runs ``work(store)`` on a worker thread. If a disk fails, retries without it while another one is left.

        It waits for the repair of a damaged disk, and reports a corrupt shard.

        :raises StoreError: the error of ``work``.
        """
        while True:
            store = self._own_store()
            try:
                return await self.store_executor.run(partial(work, store))
            except StoreDeviceError as error:
                if not self.device_failed(error):
                    await checkpoint()  # a join that is being prepared starts again
                    raise
            except StoreDamaged:
                assert self.shards is not None, "whoever has a store has shards"
                self.shards.damaged()
                await anyio.sleep(REPAIR_S)
            except ShardCorrupt as error:
                assert self.shards is not None, "whoever has a store has shards"
                self.shards.corrupt(error)
                raise

    def device_failed(self, error: StoreDeviceError) -> bool:
        """Removes a disk that has failed, and returns whether another one is left.

        Without any disk, the node stops. With a ``manager``, it stops using all its disks instead, and runs on. Called
        on the event loop.
        """
        store = self.store
        if store is None or isinstance(error, StoreAbsent):
            return store is not None
        path = error.path
        if path is not None and path not in self._paths:
            return bool(self._paths)  # taken out by an earlier error
        logger.error("disk %s failed: %s", path or "(unknown)", str(error).removeprefix(f"disk {path} failed: "))
        if self.manager is not None and self.manager.failed([path] if path else self._paths, str(error)):
            return False
        if path is not None and len(self._paths) > 1:
            try:
                store.remove_disk(path)
            except StoreError as failure:
                logger.error("disk %s cannot be removed: %s", path, failure)
            else:
                self._paths.remove(path)
                self.failed[path] = str(error)
                self.executor.submit(partial(self.identity.disk_removed, path, str(error)), _nothing)
                self.recovery.lost_disk()
                self.disks_changed()
                return True
        # The exit code 1 makes a service manager start the sheep again, which then checks what is mounted.
        again = isinstance(error, DiskReplaced) or self.identity.may_return(path or "")
        self.has_lost_all_disks = True
        self._lifecycle.stop(1 if again else 0, "no disks available, going down")
        return False

    def expect(self, disks: Iterable[str]) -> None:
        """Records each configured disk that is not in use as failed. Blocks."""
        used = {os.path.realpath(path) for path in self._paths}
        for path in disks:
            if os.path.realpath(path) not in used:
                why = "it could not be used when the sheep started"
                self.failed = self.failed | {_without_slashes(path): why}  # the event loop may be reading the old one
                self.identity.disk_removed(path, why)

    async def plug(self, path: str, disk_class: str | None = None) -> None:
        """See ``interfaces.Backend``."""
        if self.manager is not None and self._state.lacks_disks:
            await self.manager.plug(_without_slashes(path), disk_class)
            return
        store = self._serving_store()
        if self._state.mode is VnodeMode.DISK and len(self._paths) >= NODE_DISKS_MAX:
            raise StoreError(f"a sheep announces at most {NODE_DISKS_MAX} disks, and has that many")

        unrecorded: list[StoreError] = []

        def add() -> str:
            self.identity.check_erasable(path)
            store.add_disk(path)
            self.identity.disk_added(_without_slashes(path))
            try:
                record_class(path, disk_class)
            except StoreError as error:
                unrecorded.append(error)  # the disk stays, because other threads may have put shards on it
            return class_of_disk(_without_slashes(path), self._named_classes)

        found = await self.store_executor.run(add)
        self._paths.append(_without_slashes(path))
        self._set_classes({**self._classes, _without_slashes(path): found})
        self.failed.pop(_without_slashes(path), None)
        self.recovery.disks_changed()
        self.disks_changed()
        if unrecorded:
            raise StoreError(f"{unrecorded[0]}; the disk is in use without that class") from unrecorded[0]

    async def unplug(self, path: str) -> None:
        """Stops using the disk. If it is the last one, the node stops, unless it has a ``manager``.

        A disk that has failed is no longer reported afterwards.

        :raises StoreError: nothing changed.
        """
        path = _without_slashes(path)
        is_for_manager = self._state.lacks_disks or self._paths == [path]
        if is_for_manager and self.manager is not None and await self.manager.unplug(path):
            return
        store = self._serving_store()
        if self._paths == [path]:
            self._lifecycle.stop(0, "no disks available, going down")
            return
        if self.failed.pop(path, None) is None:
            is_drained = path == self._draining and not await self.store_executor.run(partial(store.uses_disk, path))
            await self.store_executor.run(lambda: store.remove_disk(path))
            if path in self._paths:
                self._paths.remove(path)
            if is_drained:
                self.recovery.drained_disk(path)
            else:
                self.recovery.lost_disk()
            self.disks_changed()
        await self.executor.run(partial(self.identity.disk_removed, path, None))

    async def drain_disk(self, path: str | None) -> None:
        """See ``interfaces.Backend``."""
        store, shards = self._own_store(), self.shards
        assert shards is not None, "whoever has a store has shards"
        self._draining = None
        await self.store_executor.run(partial(store.drain_disk, path))
        # A change in flight may still put a shard on that disk, and has to end before recovery lists the shards.
        ended = anyio.Event()
        shards.run_each(shards.changing(), _nothing, lambda *_: ended.set())
        await ended.wait()
        self._draining = path
        self.recovery.disks_changed()

    def _serving_store(self) -> LocalStore:
        """Recovery must follow a change of the disks in use. Only a node with a manager is asked while it waits."""
        if self.outlives_disks and self._state.status is not ClusterStatus.OK:
            raise StoreError("the node does not serve at the moment; see 'dog cluster health', and try again")
        return self._own_store()

    def _own_store(self) -> LocalStore:
        if self.store is None:
            raise StoreAbsent if self._state.lacks_disks else StoreError("a gateway has no disks")
        return self.store


def _nothing(*_: object) -> None:
    """A callback that ignores its arguments."""


def _without_slashes(path: str) -> str:
    """The path as a store names it."""
    return path.rstrip("/") or "/"
