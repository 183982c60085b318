"""Opens and closes volumes for the front ends in this sheep, and admits their requests.

All opens of one volume share one ``BlockDevice``: a working volume is keyed by its name, a snapshot by its vid. In a
cluster formatted with locks, the first writable open locks the volume and the last writable close unlocks it. If
another sheep holds the lock, the open still succeeds, because the target of a live migration opens the volume while the
source writes to it. Its writes then wait for the lock, and fail if that takes too long.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager

import anyio
import anyio.lowlevel

from sheepdog.contracts.services import Buffer, Done, VolumeInfo
from sheepdog.daemon.catalog.interface import ListedVdi, VdiControl, VolumeListener
from sheepdog.daemon.requests import loads
from sheepdog.daemon.requests.client import Client
from sheepdog.daemon.requests.stats import Stats
from sheepdog.daemon.state import always
from sheepdog.daemon.volume_io.block_device import BlockDevice, Spawn
from sheepdog.daemon.volume_io.cipher_block_locks import CipherBlockLocks
from sheepdog.daemon.volume_io.object_io import ObjectIO
from sheepdog.daemon.volume_io.throttles import Throttle
from sheepdog.errors import InvalidParameters, ReadOnlyObject, SheepdogError, VdiLocked, VdiNotFound
from sheepdog.toolkit.volume_info import decode_name, encode_name, info_of

logger = logging.getLogger(__name__)

WORKING_S = 0.02  # between looks whether a head that nobody has open is still at work
CLEANUP_S = 5.0
AT_ONCE = 256  # volumes that are listed without a break: 2 ms
UNNAMED = "a front end"  # the user of an open that names nobody
LOCK_RETRY_S = 0.1
LOCK_PATIENCE_S = 30.0  # of a write to a volume that somebody else has locked: a live migration ends long before


class Opened:
    """One head and whoever has it open."""

    __slots__ = ("claimed", "edges", "head", "key", "name", "throttle", "users")

    def __init__(self, head: BlockDevice, name: bytes, key: bytes | int, throttle: Throttle | None) -> None:
        """:param key: the name of a working volume, the number of a snapshot."""
        self.key = key
        self.head = head
        self.throttle = throttle
        self.name = name
        self.users: list[OpenVolume] = []
        self.edges = CipherBlockLocks()  # for volumes that are encrypted
        self.claimed = False  # somebody else has the lock, and we are waiting for it


class GatewayVolumes(VolumeListener):
    """The volumes, through the gateway of this sheep."""

    def __init__(
        self,
        io: ObjectIO,
        control: VdiControl,
        spawn: Spawn,
        stats: Stats | None = None,
        throttle_of: Callable[[bytes], Throttle | None] = lambda name: None,
    ) -> None:
        """
        :param spawn: starts tasks that outlive requests; such a task raises nothing.
        :param stats: counts what is asked of open volumes, if metrics are on.
        :param throttle_of: returns the throttle of the named volume, if it has a limit.
        """
        self.stats = stats or Stats()
        self._io = io
        self._control = control
        self.spawn = spawn
        self._opened: dict[bytes | int, Opened] = {}
        self._doors: dict[bytes | int, tuple[anyio.Lock, int]] = {}
        self._throttle_of = throttle_of

    def limits_changed(self) -> None:
        """Looks up the throttle of each open working volume again."""
        for opened in self._opened.values():
            if not opened.head.snapshot:
                opened.throttle = self._throttle_of(opened.name)

    async def list(self) -> Sequence[VolumeInfo]:
        return await self.describe(await self.listed(), lambda vdi: info_of(vdi.header, vdi.own))

    async def listed(self) -> Sequence[ListedVdi]:
        """Everything that can be opened."""
        return [vdi for vdi in await self._control.list_vdis() if not vdi.header.is_deleted]

    async def describe(
        self, vdis: Sequence[ListedVdi], info: Callable[[ListedVdi], VolumeInfo]
    ) -> Sequence[VolumeInfo]:
        """``info(vdi)`` of all, in the order of ``list``."""
        found = []
        for vdi in vdis:
            found.append(info(vdi))
            if len(found) % AT_ONCE == 0:
                await anyio.lowlevel.checkpoint()  # others get their turn
        return sorted(found, key=lambda info: (info.name, info.snap_id))

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> OpenVolume:
        encoded = encode_name(name)
        if not encoded:
            raise VdiNotFound("a VDI has a name")
        encoded = self._control.present_name(encoded)
        vid = 0
        key: bytes | int = encoded
        if snapshot is not None:
            tag, number = (b"", snapshot) if isinstance(snapshot, int) else (encode_name(snapshot), 0)
            if not tag and not 0 < number < 1 << 32:
                raise InvalidParameters(f"no snapshot {snapshot!r}")
            vid, _, _ = await self._control.lookup(encoded, tag, number)
            key = vid
            read_only = True
        async with self._alone(key):
            opened = self._opened.get(key)
            if opened is None or opened.head.ended is not None:
                if not vid:
                    vid, _, _ = await self._control.lookup(encoded, b"", 0)
                head = BlockDevice(self._io, self._control, self.spawn, vid, snapshot=snapshot is not None)
                throttle = self._throttle_of(encoded) if snapshot is None else None
                # It must hear what happens while it is read.
                opened = self._opened[key] = Opened(head, encoded, key, throttle)
            volume = OpenVolume(self, opened, read_only, user or UNNAMED)
            try:
                if snapshot is None and not opened.users:
                    await self._take_map(opened.head.vid)
                if not read_only:
                    await self._lock(opened)
                await opened.head.refresh()
            except BaseException:
                with anyio.move_on_after(CLEANUP_S, shield=True):
                    await self._left(opened)
                raise
            # no await from here on
            opened.users.append(volume)
            volume.opened()
            if not (read_only or opened.head.locked or opened.claimed):
                opened.claimed = True
                logger.info("volume %s is opened while somebody else has its lock", name)
                self.spawn(self._claim, opened)
            return volume

    async def close(self, volume: OpenVolume) -> None:
        """The volume is not in use by this opener any more."""
        opened = volume.shared
        async with self._alone(opened.key):
            if volume in opened.users:
                opened.users.remove(volume)
                await self._left(opened)

    async def _left(self, opened: Opened) -> None:
        """What nobody here needs any more is given back."""
        head = opened.head
        if head.locked and all(user.read_only for user in opened.users):
            head.locked = False
            await self._release(head.vid)
        if not opened.users:
            if head.working:
                self.spawn(self._left_later, opened)
            else:
                self._forget(opened)

    async def _left_later(self, opened: Opened) -> None:
        """A head that works on is still the one of its volume: another beside it would go by the same right to change
        the map, and one of the two would hand that on under the other's hands."""
        while opened.head.working:
            await anyio.sleep(WORKING_S)
        async with self._alone(opened.key):
            if not opened.users:
                await self._left(opened)

    def _forget(self, opened: Opened) -> None:
        if self._opened.get(opened.key) is opened:
            del self._opened[opened.key]
        opened.head.end(VdiNotFound(f"volume {decode_name(opened.name)} was closed"))
        if not opened.head.snapshot:
            self.spawn(self._give_map, opened.head.vid)

    # ---- locks

    async def _lock(self, opened: Opened) -> None:
        if opened.head.locked:
            return
        try:
            await self._control.lock(opened.name)
        except VdiLocked as error:
            logger.debug("volume %s: %s", decode_name(opened.name), error)
        else:
            opened.head.locked = True

    async def _claim(self, opened: Opened) -> None:
        """The volume is locked for this sheep as soon as the other lock is gone, or nobody here wants to change it.

        It does not wait for the first change: before the guest that was migrated here writes something, the target of
        its next migration may open the volume, and would have the lock without needing it.
        """
        head = opened.head
        try:
            while head.ended is None and any(not user.read_only for user in opened.users):
                if self._control.unlocked(head.vid):
                    async with self._alone(opened.key):
                        if any(not user.read_only for user in opened.users):
                            await self._try_lock(opened)
                if head.locked:
                    return
                await anyio.sleep(LOCK_RETRY_S)
        finally:
            opened.claimed = False

    async def _try_lock(self, opened: Opened) -> None:
        try:
            await self._lock(opened)
        except SheepdogError as error:
            logger.debug("volume %s cannot be locked now: %s", decode_name(opened.name), error)

    async def lock_later(self, opened: Opened, then: Callable[[Exception | None], None]) -> None:
        """``then(None)`` once the volume is locked for this sheep, or with the error after ``LOCK_PATIENCE_S``."""
        error: Exception | None = SheepdogError("the sheep is stopping")
        try:
            with anyio.move_on_after(LOCK_PATIENCE_S) as patience:
                while not opened.head.locked and opened.head.ended is None:
                    await anyio.sleep(LOCK_RETRY_S)
            error = opened.head.ended
            if patience.cancelled_caught:
                error = VdiLocked(f"volume {decode_name(opened.name)} is locked by somebody else")
        finally:
            then(error)

    async def _release(self, vid: int) -> None:
        try:
            await self._control.release(vid)
        except SheepdogError as error:
            logger.warning("cannot release the lock of vid=%x: %s", vid, error)

    async def _take_map(self, vid: int) -> None:
        """The right to change the map, if it is free. Without it the volume opens as well."""
        try:
            await self._control.take_map(vid, wait=False)
        except SheepdogError as error:
            logger.debug("the right to change the map of vid=%x: %s", vid, error)

    async def _give_map(self, vid: int) -> None:
        heads = list(self._heads(vid))
        for opened in heads:
            opened.head.wanted()  # it was opened, or went on with that number, while this was about to run
        if not heads:
            try:
                await self._control.give_map(vid)
            except SheepdogError as error:
                logger.debug("the right to change the map of vid=%x: %s", vid, error)

    # ---- what the cluster tells

    def _heads(self, vid: int) -> Iterator[Opened]:
        return (opened for opened in list(self._opened.values()) if vid in (opened.head.vid, opened.head.coming))

    def retiring(self, vid: int) -> None:
        for opened in self._heads(vid):
            opened.head.freeze()

    def deleted(self, vid: int) -> None:
        for opened in self._heads(vid):
            opened.head.end(VdiNotFound(f"volume {decode_name(opened.name)} was deleted"))
            for user in opened.users:
                user.abandon()

    def formatted(self) -> None:
        for opened in list(self._opened.values()):
            opened.head.end(VdiNotFound(f"volume {decode_name(opened.name)} is gone: the cluster was formatted"))
            for user in opened.users:
                user.abandon()

    def renamed(self, name: bytes, target: bytes) -> None:
        opened = self._opened.pop(name, None)
        if opened is not None:
            opened.name = opened.key = target
            opened.throttle = self._throttle_of(target)
            self._opened[target] = opened

    def changed(self, vid: int) -> None:
        for opened in self._heads(vid):
            self.spawn(self._refresh, opened.head)

    def map_wanted(self, vid: int) -> None:
        heads = list(self._heads(vid))
        for opened in heads:
            opened.head.wanted()
        if not heads:
            self.spawn(self._give_map, vid)

    def epoch_changed(self) -> None:
        """A sheep may have died after it cleared an entry of a hypervolume's map, and before the object went. Reads of
        hypervolumes are not checked against the inode, so a gateway without the right to change the map reloads it."""
        for opened in list(self._opened.values()):
            head = opened.head
            if not head.exact and (head.frozen or not head.map.frees):
                head.freeze()

    def rejoined(self) -> None:
        for opened in list(self._opened.values()):
            opened.head.freeze()

    async def _refresh(self, head: BlockDevice) -> None:
        try:
            await head.refresh()
        except SheepdogError as error:
            logger.warning("cannot read volume %s again: %s", head.label, error)

    @property
    def longest_wait_s(self) -> float:
        """How long requests have been waiting for the map of an open volume."""
        return max((opened.head.longest_wait_s for opened in self._opened.values()), default=0.0)

    def users(self, vid: int) -> tuple[str, ...]:
        """Who has that volume or snapshot open through this sheep, in the order in which they came."""
        return tuple(user.user for opened in self._heads(vid) for user in opened.users)

    @asynccontextmanager
    async def _alone(self, key: bytes | int) -> AsyncIterator[None]:
        """Opening and closing of one volume happen one after the other."""
        lock, users = self._doors.get(key) or (anyio.Lock(), 0)
        self._doors[key] = (lock, users + 1)
        try:
            async with lock:
                yield
        finally:
            lock, users = self._doors[key]
            if users == 1:
                del self._doors[key]
            else:
                self._doors[key] = (lock, users - 1)


class Opener(Client):
    """Whoever has the volume open. What they have under way is not applied while nobody knows whether the volume is
    still theirs: it comes back and is looked at again."""

    __slots__ = ("head", "watched")

    def __init__(self, head: BlockDevice) -> None:
        super().__init__()
        self.head = head
        self.watched: Callable[[], bool] = always

    def is_there(self) -> bool:
        return self.watched()

    def is_open(self) -> bool:
        return self.open and not self.head.frozen

    def may_wait(self) -> bool:
        return self.open and self.patient and not self.head.frozen


class OpenVolume:
    """One open of a volume or snapshot."""

    info: VolumeInfo

    def __init__(self, volumes: GatewayVolumes, shared: Opened, read_only: bool, user: str) -> None:
        self.read_only = read_only
        self.user = user
        self.shared = shared
        self._volumes = volumes
        self._stats = volumes.stats
        self._head = shared.head
        self._closed = False
        self._barred = True  # changes are refused, or wait for the lock
        self._client = Opener(shared.head)

    def opened(self) -> None:
        """The head has been read."""
        self.info = info_of(self._head.header)
        self._barred = self.read_only or not self._head.locked

    def read(self, offset: int, length: int, done: Done) -> None:
        if self._stats.loads is not None:
            done = self._stats.loads.timed(loads.READ, self._head.vid, length, done)
        if self._closed:
            done(_closed(), None)
        elif self.shared.throttle is None:
            self._head.read(offset, length, done)
        else:
            self.shared.throttle.admit(length, lambda: self._head.read(offset, length, done))

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        if self._stats.loads is not None:
            done = self._stats.loads.timed(loads.WRITE, self._head.vid, len(data), done)
        if self._barred or self.shared.throttle is not None:
            self._later(done, len(data), lambda: self._head.write(offset, data, done, self._client))
        else:
            self._head.write(offset, data, done, self._client)

    def discard(self, offset: int, length: int, done: Done) -> None:
        if self._stats.loads is not None:
            done = self._stats.loads.timed(loads.DISCARD, self._head.vid, length, done)
        if self._barred or self.shared.throttle is not None:
            self._later(done, 0, lambda: self._head.discard(offset, length, done, self._client))
        else:
            self._head.discard(offset, length, done, self._client)

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        if self._stats.loads is not None:
            kind = loads.DISCARD if may_free else loads.WRITE
            done = self._stats.loads.timed(kind, self._head.vid, length, done)
        if self._barred or self.shared.throttle is not None:
            self._later(done, 0, lambda: self._head.write_zeroes(offset, length, may_free, done, self._client))
        else:
            self._head.write_zeroes(offset, length, may_free, done, self._client)

    def flush(self, done: Done) -> None:
        if self._closed:
            done(_closed(), None)
        else:
            self._head.flush(done)

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        """:raises InvalidParameters: the range is not inside the volume."""
        if offset < 0 or length < 0 or offset + length > self._head.size:
            raise InvalidParameters(f"bytes {offset}+{length} of a volume of {self._head.size} bytes")
        return self._head.extents(offset, length)

    async def refresh(self) -> None:
        if self._closed:
            raise _closed()
        await self._head.refresh()
        self.info = info_of(self._head.header)

    def stop_waiting(self) -> None:
        self._client.patient = False

    def watch(self, is_there: Callable[[], bool]) -> None:
        self._client.watched = is_there

    def abandon(self) -> None:
        self._client.open = False

    async def aclose(self) -> None:
        """Requests under way still end; new ones are refused. Repeating it is harmless."""
        if self._closed:
            return
        self._closed = self._barred = True
        with anyio.CancelScope(shield=True):
            await self._volumes.close(self)

    def _later(self, done: Done, length: int, change: Callable[[], None]) -> None:
        """A change that cannot simply be made: it gets an error, or waits until somebody else's lock is free, or until
        it is its turn.

        :param length: bytes that count for the limit of the volume.
        """
        if self._closed:
            done(_closed(), None)
        elif self.read_only:
            self._head.refuse("a change", ReadOnlyObject(f"volume {self.info.name} is open read-only"), done)
        elif self._head.locked:
            self._barred = False
            if self.shared.throttle is None:
                change()
            else:
                self.shared.throttle.admit(length, change)
        else:

            def locked(error: Exception | None) -> None:
                if error is None and not self._client.patient:
                    error = VdiLocked(f"volume {self.info.name} was locked by somebody else, and nobody waits any more")
                if error is None:
                    self._later(done, length, change)
                else:
                    self._head.refuse("a change", error, done)

            self._volumes.spawn(self._volumes.lock_later, self.shared, locked)


def _closed() -> InvalidParameters:
    return InvalidParameters("the volume is closed")
