"""Opens and closes volumes for the front ends in this sheep, and admits their requests.

All opens of one volume share one ``BlockDevice``: a working volume is keyed by its name, a snapshot by its vid. In a
cluster formatted with locks, the first writable open locks the volume and the last writable close unlocks it. If
another sheep holds the lock, the open still succeeds, because the target of a live migration opens the volume while the
source writes to it. Its writes then wait for the lock, and fail if that takes too long.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

import anyio
import anyio.lowlevel

from sheepdog.contracts.services import Buffer, Done, VolumeInfo
from sheepdog.daemon.control.catalog.interface import ListedVdi, VdiControl, VolumeListener
from sheepdog.daemon.data.requests import loads
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.volume_io.block_device import BlockDevice
from sheepdog.daemon.data.volume_io.cipher_block_locks import CipherBlockLocks
from sheepdog.daemon.data.volume_io.large_writes import LARGE_BYTES, LargeWrites, SmallRequests
from sheepdog.daemon.data.volume_io.object_io import ObjectIO
from sheepdog.daemon.data.volume_io.object_requests import Delayed
from sheepdog.daemon.data.volume_io.throttles import Throttle, Waiter
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import always
from sheepdog.errors import InvalidParameters, NotAttached, ReadOnlyObject, SheepdogError, VdiLocked, VdiNotFound
from sheepdog.model import http_users
from sheepdog.model.attachments import client_host
from sheepdog.model.nvme import is_nqn
from sheepdog.toolkit.volume_info import decode_name, encode_name, info_of

logger = logging.getLogger(__name__)

WORKING_S = 0.02  # between checks whether a closed device is still working
CLEANUP_S = 5.0
AT_ONCE = 256  # volumes that are listed without a break: 2 ms
BACKGROUND = "(background work)"  # the user of an open that does not prevent the volume's deletion
UNNAMED = "a front end"  # the user of an open that names none
LOCK_RETRY_S = 0.1
NVME_PATIENCE_S = 12.0  # behind a limit; hosts wait 30 s, and a write to an encrypted volume may pass it twice
LOCK_PATIENCE_S = 30.0  # of a write to a volume that another sheep has locked: a live migration ends long before


class SharedVolume:
    """One device and all its opens."""

    __slots__ = ("block_locks", "claimed", "device", "key", "large_writes", "name", "throttle", "users")

    def __init__(
        self, device: BlockDevice, name: bytes, key: bytes | int, throttle: Throttle | None, small: SmallRequests
    ) -> None:
        """:param key: the name of a working volume, the number of a snapshot."""
        self.key = key
        self.device = device
        self.throttle = throttle
        self.large_writes = LargeWrites(device, small)
        self.name = name
        self.users: list[OpenVolume] = []
        self.block_locks = CipherBlockLocks()  # for volumes that are encrypted
        self.claimed = False  # another sheep has the lock, and we are waiting for it

    def clients(self) -> Iterator[OpenVolume]:
        """The opens that count as a use of the volume."""
        return (user for user in self.users if user.user is not BACKGROUND)


class GatewayVolumes(VolumeListener):
    """The volumes, through the gateway of this sheep."""

    def __init__(
        self,
        io: ObjectIO,
        control: VdiControl,
        spawn: Spawn,
        stats: Stats | None = None,
        throttle_of: Callable[[bytes], Throttle | None] = lambda name: None,
        may_write: Callable[[int, str], bool] = lambda vid, host: True,
        on_deleted: Callable[[bytes], None] = lambda name: None,
    ) -> None:
        """
        :param spawn: starts tasks that outlive requests; such a task raises nothing.
        :param stats: counts the requests to open volumes, if metrics are on.
        :param throttle_of: returns the throttle of the named volume, if it has a limit.
        :param may_write: as ``SheepState.may_write``.
        :param on_deleted: receives the name of an open working volume that was deleted, or discarded by a rollback.
        """
        self.stats = stats or Stats()
        self._io = io
        self._control = control
        self.spawn = spawn
        self._opened: dict[bytes | int, SharedVolume] = {}
        self._open_locks: dict[bytes | int, tuple[anyio.Lock, int]] = {}
        self._throttle_of = throttle_of
        self._small = SmallRequests()
        self.may_write = may_write
        self._on_deleted = on_deleted

    def limits_changed(self) -> None:
        """Looks up the throttle of each open working volume again."""
        for opened in self._opened.values():
            if not opened.device.snapshot:
                opened.throttle = self._throttle_of(opened.name)

    async def list(self) -> Sequence[VolumeInfo]:
        return await self.describe(await self.listed(), lambda vdi: info_of(vdi.header, vdi.own))

    async def listed(self) -> Sequence[ListedVdi]:
        """All volumes and snapshots that can be opened."""
        return [vdi for vdi in await self._control.list_vdis() if not vdi.header.is_deleted]

    async def describe(
        self, vdis: Sequence[ListedVdi], info: Callable[[ListedVdi], VolumeInfo]
    ) -> Sequence[VolumeInfo]:
        """``info(vdi)`` of all, in the order of ``list``."""
        found = []
        for vdi in vdis:
            found.append(info(vdi))
            if len(found) % AT_ONCE == 0:
                await anyio.lowlevel.checkpoint()  # lets other tasks run
        return sorted(found, key=lambda info: (info.name, info.snap_id))

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> OpenVolume:
        encoded = encode_name(name)
        if not encoded:
            raise VdiNotFound("a VDI needs a name")
        if (name, user) == (http_users.VOLUME_NAME, http_users.READER) and self._control.is_tenants_volume(encoded):
            raise VdiNotFound(f"the volume {name} is a tenant's, and not the list of users")
        encoded = self._control.present_name(encoded)
        vid = 0
        key: bytes | int = encoded
        if snapshot is not None:
            tag, number = (b"", snapshot) if isinstance(snapshot, int) else (encode_name(snapshot), 0)
            if not tag and not 0 < number < 1 << 32:
                raise InvalidParameters(f"no snapshot {snapshot!r}")
            key = vid = await self._control.lookup(encoded, tag, number)
            read_only = True
        async with self._serialized(key):
            opened = self._opened.get(key)
            if opened is None or opened.device.ended is not None:
                if not vid:
                    vid = await self._control.lookup(encoded, b"", 0)
                device = BlockDevice(self._io, self._control, self.spawn, vid, snapshot=snapshot is not None)
                throttle = self._throttle_of(encoded) if snapshot is None else None
                # Registered before the load, so that it receives the cluster's events meanwhile.
                opened = self._opened[key] = SharedVolume(device, encoded, key, throttle, self._small)
            volume = OpenVolume(self, opened, read_only, user or UNNAMED)
            try:
                if snapshot is None and not opened.users:
                    await self._acquire_lease(opened.device.vid)
                if not read_only:
                    await self._lock(opened)
                await opened.device.reloads.refresh()
            except BaseException:
                with anyio.move_on_after(CLEANUP_S, shield=True):
                    await self._left(opened)
                raise
            # no await from here on
            opened.users.append(volume)
            volume.opened()
            if not (read_only or opened.device.locked or opened.claimed):
                opened.claimed = True
                logger.info("opening volume %s while another client holds its lock", name)
                self.spawn(self._claim, opened)
            return volume

    async def close(self, volume: OpenVolume) -> None:
        """Ends one open of the volume."""
        opened = volume.shared
        async with self._serialized(opened.key):
            if volume in opened.users:
                opened.users.remove(volume)
                await self._left(opened)

    async def _left(self, opened: SharedVolume) -> None:
        """Releases the lock and the device if no remaining open needs them."""
        device = opened.device
        if device.locked and all(user.read_only for user in opened.users):
            device.locked = False
            await self._release(device.vid)
        if not opened.users:
            if device.working:
                self.spawn(self._left_later, opened)
            else:
                self._forget(opened)

    async def _left_later(self, opened: SharedVolume) -> None:
        """Keeps a closed device registered until its work has ended.

        A second device for the volume would rely on the same map lease, and one could release it while the other uses
        it.
        """
        while opened.device.working:
            await anyio.sleep(WORKING_S)
        async with self._serialized(opened.key):
            if not opened.users:
                await self._left(opened)

    def _forget(self, opened: SharedVolume) -> None:
        if self._opened.get(opened.key) is opened:
            del self._opened[opened.key]
        opened.device.reloads.end(VdiNotFound(f"volume {decode_name(opened.name)} was closed"))
        if not opened.device.snapshot:
            self.spawn(self._release_lease, opened.device.vid)

    # ---- locks

    async def _lock(self, opened: SharedVolume) -> None:
        if opened.device.locked:
            return
        try:
            await self._control.lock(opened.name)
        except VdiLocked as error:
            logger.debug("volume %s: %s", decode_name(opened.name), error)
        else:
            opened.device.locked = True

    async def _claim(self, opened: SharedVolume) -> None:
        """Locks the volume for this sheep as soon as the other lock is released, unless no writable open is left.

        It does not wait for the first change: before the guest that was migrated here writes something, the target of
        its next migration may open the volume, and would have the lock without needing it.
        """
        device = opened.device
        try:
            while device.ended is None and any(not user.read_only for user in opened.users):
                if self._control.unlocked(device.vid):
                    async with self._serialized(opened.key):
                        if any(not user.read_only for user in opened.users):
                            await self._try_lock(opened)
                if device.locked:
                    return
                await anyio.sleep(LOCK_RETRY_S)
        finally:
            opened.claimed = False

    async def _try_lock(self, opened: SharedVolume) -> None:
        try:
            await self._lock(opened)
        except SheepdogError as error:
            logger.debug("volume %s cannot be locked now: %s", decode_name(opened.name), error)

    async def wait_for_lock(self, opened: SharedVolume, then: Callable[[Exception | None], None]) -> None:
        """``then(None)`` once the volume is locked for this sheep, or with the error after ``LOCK_PATIENCE_S``."""
        error: Exception | None = SheepdogError("the sheep is stopping")
        try:
            with anyio.move_on_after(LOCK_PATIENCE_S) as patience:
                while not opened.device.locked and opened.device.ended is None:
                    await anyio.sleep(LOCK_RETRY_S)
            error = opened.device.ended
            if patience.cancelled_caught:
                error = VdiLocked(f"volume {decode_name(opened.name)} is locked by another client")
        finally:
            then(error)

    async def _release(self, vid: int) -> None:
        try:
            await self._control.release(vid)
        except SheepdogError as error:
            logger.warning("cannot release the lock of vid=%x: %s", vid, error)

    async def _acquire_lease(self, vid: int) -> None:
        """Acquires the map lease if it is free. The volume also opens without it."""
        try:
            await self._control.acquire_map_lease(vid, wait=False)
        except SheepdogError as error:
            logger.debug("the map lease of vid=%x: %s", vid, error)

    async def _release_lease(self, vid: int) -> None:
        devices = list(self._opens_of(vid))
        for opened in devices:
            opened.device.lease.wanted()  # a device was opened, or moved to that vid, before this task ran
        if not devices:
            try:
                await self._control.release_map_lease(vid)
            except SheepdogError as error:
                logger.debug("the map lease of vid=%x: %s", vid, error)

    # ---- events from the cluster

    def _opens_of(self, vid: int) -> Iterator[SharedVolume]:
        return (opened for opened in list(self._opened.values()) if vid in (opened.device.vid, opened.device.coming))

    def retiring(self, vid: int) -> None:
        for opened in self._opens_of(vid):
            opened.device.reloads.freeze()

    def continued(self, retired: int, vid: int) -> None:
        for opened in self._opens_of(retired):
            if not opened.device.snapshot:
                opened.device.reloads.follow(vid)

    def deleted(self, vid: int, *, was_snapshot: bool = False) -> None:
        for opened in self._opens_of(vid):
            if opened.device.coming != vid:
                continue  # that vid is now a snapshot of this volume
            if was_snapshot and not opened.device.snapshot:
                opened.device.reloads.freeze()  # this node has missed the snapshot, and still seeks the new vid
                continue
            opened.device.reloads.end(VdiNotFound(f"volume {decode_name(opened.name)} was deleted"))
            for user in opened.users:
                user.abandon()
            if not opened.device.snapshot:
                self._on_deleted(opened.name)

    def formatted(self) -> None:
        for opened in list(self._opened.values()):
            opened.device.reloads.end(
                VdiNotFound(f"volume {decode_name(opened.name)} is gone: the cluster was formatted")
            )
            for user in opened.users:
                user.abandon()

    def renamed(self, name: bytes, target: bytes) -> None:
        opened = self._opened.pop(name, None)
        if opened is not None:
            opened.name = opened.key = target
            opened.throttle = self._throttle_of(target)
            self._opened[target] = opened

    def changed(self, vid: int) -> None:
        for opened in self._opens_of(vid):
            self.spawn(self._refresh, opened.device)

    def map_wanted(self, vid: int) -> None:
        devices = list(self._opens_of(vid))
        for opened in devices:
            opened.device.lease.wanted()
        if not devices:
            self.spawn(self._release_lease, vid)

    def epoch_changed(self) -> None:
        """Reloads the hypervolumes and the frozen devices whose map is not exact.

        A sheep may have died after it cleared an entry of a hypervolume's map, and before it removed the object. Reads
        of hypervolumes are not checked against the inode, so a gateway without the map lease must reload the map.
        """
        for opened in list(self._opened.values()):
            device = opened.device
            if not device.exact and (device.frozen or not device.map.frees):
                device.reloads.freeze()

    def rejoined(self) -> None:
        for opened in list(self._opened.values()):
            opened.device.rejoined_at = opened.device.now()
            opened.device.reloads.freeze()

    async def _refresh(self, device: BlockDevice) -> None:
        try:
            await device.reloads.refresh()
        except SheepdogError as error:
            logger.warning("cannot reload volume %s: %s", device.label, error)

    @property
    def longest_wait_s(self) -> float:
        """How long requests have been waiting for the map of an open volume."""
        return max((opened.device.longest_wait_s for opened in self._opened.values()), default=0.0)

    def users(self, vid: int) -> tuple[str, ...]:
        """The users that have that volume or snapshot open through this sheep, in the order of their opens."""
        opens = (one for one in self._opens_of(vid) if one.device.coming == vid)  # not those that follow a snapshot
        return tuple(user.user for opened in opens for user in opened.clients())

    def hosts(self) -> Sequence[tuple[int, str]]:
        working = (opened for opened in self._opened.values() if not opened.device.snapshot)
        return [(opened.device.coming, user.host) for opened in working for user in opened.clients()]

    @asynccontextmanager
    async def _serialized(self, key: bytes | int) -> AsyncIterator[None]:
        """Opening and closing of one volume happen one after the other."""
        lock, users = self._open_locks.get(key) or (anyio.Lock(), 0)
        self._open_locks[key] = (lock, users + 1)
        try:
            async with lock:
                yield
        finally:
            lock, users = self._open_locks[key]
            if users == 1:
                del self._open_locks[key]
            else:
                self._open_locks[key] = (lock, users - 1)


class VolumeClient(Client):
    """The client of one open. While the device is frozen, the gateway hands its changes back unapplied."""

    __slots__ = ("device", "watched")

    def __init__(self, device: BlockDevice) -> None:
        super().__init__()
        self.device = device
        self.watched: Callable[[], bool] = always

    def is_there(self) -> bool:
        return self.watched()

    def is_open(self) -> bool:
        return self.open and not self.device.frozen

    def may_wait(self) -> bool:
        return self.open and self.patient and not self.device.frozen


class OpenVolume:
    """One open of a volume or snapshot."""

    info: VolumeInfo

    def __init__(self, volumes: GatewayVolumes, shared: SharedVolume, read_only: bool, user: str) -> None:
        self.read_only = read_only
        self.user = user
        self.shared = shared
        self._volumes = volumes
        self._stats = volumes.stats
        self._device = shared.device
        self._large = shared.large_writes
        self._closed = False
        self._client = VolumeClient(shared.device)
        self.now = shared.device.now

    def opened(self) -> None:
        """Sets ``info`` after the device has loaded its header."""
        self.info = info_of(self._device.header)

    def read(self, offset: int, length: int, done: Done) -> None:
        if length < LARGE_BYTES:
            self._large.note_small()
        done = self._timed(loads.READ, length, done)
        self._admit(offset, length, done, partial(self._device.read, offset, length, done), change=False)

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        length = len(data)
        if length < LARGE_BYTES:
            self._large.note_small()
        write = self._device.write if length < LARGE_BYTES else self._large.write
        done = self._timed(loads.WRITE, length, done)
        self._admit(offset, length, done, partial(write, offset, data, done, self._client))

    def discard(self, offset: int, length: int, done: Done) -> None:
        done = self._timed(loads.DISCARD, length, done)
        self._admit(offset, 0, done, partial(self._device.discard, offset, length, done, self._client))

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        done = self._timed(loads.DISCARD if may_free else loads.WRITE, length, done)
        self._admit(offset, 0, done, partial(self._device.write_zeroes, offset, length, may_free, done, self._client))

    def continue_change(self, arrived_s: float, start: Callable[[], None], done: Done) -> None:
        """Calls ``start`` for a change that has waited above this layer since that time of ``now``, or fails it."""
        delayed = Delayed(self._device, start, done, self._client)
        delayed.arrived = arrived_s
        delayed.resume()

    def flush(self, done: Done) -> None:
        if self._closed:
            done(_closed(), None)
        else:
            self._device.flush(done, self._client)

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        """:raises InvalidParameters: the range is not inside the volume."""
        if offset < 0 or length < 0 or offset + length > self._device.size:
            raise InvalidParameters(f"bytes {offset}+{length} of a volume of {self._device.size} bytes")
        return self._device.extents(offset, length)

    def current_size_bytes(self) -> int:
        return self._device.header.vdi_size

    async def refresh(self) -> None:
        if self._closed:
            raise _closed()
        await self._device.reloads.refresh()
        self.info = info_of(self._device.header)

    def stop_waiting(self) -> None:
        self._client.patient = False

    def watch(self, is_there: Callable[[], bool]) -> None:
        self._client.watched = is_there

    def identify_client(self, remote: str, local: str) -> None:
        self._client.host = client_host(remote, local)

    @property
    def host(self) -> str:
        """See ``Client.host``."""
        return self._client.host

    def abandon(self) -> None:
        self._client.open = False

    async def aclose(self) -> None:
        """Requests under way still end; new ones are refused. Repeating it is harmless."""
        if self._closed:
            return
        self._closed = True
        with anyio.CancelScope(shield=True):
            await self._volumes.close(self)

    def _timed(self, kind: int, length: int, done: Done) -> Done:
        measured = self._stats.loads
        return done if measured is None else measured.timed(kind, self._device.vid, length, done)

    def _admit(self, offset: int, length: int, done: Done, start: Callable[[], None], *, change: bool = True) -> None:
        """Every request passes here: it is refused, waits for the volume's lock or its limit, or starts.

        :param length: bytes that count against the limit.
        """
        if self._closed:
            done(_closed(), None)
        elif change and self.read_only:
            self._device.refuse("a change", ReadOnlyObject(f"volume {self.info.name} is open read-only"), done)
        elif change and not self._volumes.may_write(self._device.vid, self._client.host):
            # The gateway checks each attempt. Refused here, the client takes no map lease from the attached host.
            error = NotAttached(f"volume {self.info.name} is not attached to {self._client.host or 'this host'}")
            self._device.refuse("a change", error, done)
        elif change and not self._device.locked:
            start = Delayed(self._device, start, done, self._client).resume
            self._volumes.spawn(
                self._volumes.wait_for_lock, self.shared, partial(self._lock_awaited, offset, length, done, start)
            )
        elif self.shared.throttle is None:
            start()
        else:
            host = self._client.host
            patience_s = NVME_PATIENCE_S if is_nqn(host) else math.inf
            gone = self._is_abandoned if change else self._is_closed
            waiter = Waiter((host, change, offset, length), patience_s, gone, lambda error: done(error, None))
            start = Delayed(self._device, start, done, self._client).resume if change else start
            self.shared.throttle.admit(length, start, waiter)

    def _is_abandoned(self) -> bool:
        return not self._client.open

    def _is_closed(self) -> bool:
        return self._closed or not self._client.open

    def _lock_awaited(
        self, offset: int, length: int, done: Done, start: Callable[[], None], error: Exception | None
    ) -> None:
        if error is None and not self._client.patient:
            error = VdiLocked(f"volume {self.info.name} was locked by another client, and this one has stopped waiting")
        if error is None:
            self._admit(offset, length, done, start)
        else:
            self._device.refuse("a change", error, done)


def _closed() -> InvalidParameters:
    return InvalidParameters("the volume is closed")
