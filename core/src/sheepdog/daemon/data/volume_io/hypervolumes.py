"""Hypervolumes, for front ends that keep tables of blocks. The contract is ``sheepdog.contracts.hypervolumes``.

An open hypervolume is an ordinary ``BlockDevice``, through which it learns of its deletion and shares the map lease.
Blocks are read and written by their index alone: a hypervolume has no snapshots, so it owns all its blocks. While a
front end holds the volume, the device counts as busy and does not release the lease.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from typing import Any, Protocol, TypeVar

from sheepdog.contracts.hypervolumes import BLOCK_BYTES, BLOCKS_MAX
from sheepdog.contracts.services import Buffer, Done, completed
from sheepdog.daemon.data.objects.replacing import replace_coded
from sheepdog.daemon.data.volume_io.block_device import BlockDevice
from sheepdog.daemon.data.volume_io.object_io import ObjectIO, error_of
from sheepdog.daemon.data.volume_io.object_requests import Waiting
from sheepdog.daemon.data.volume_io.open_volumes import GatewayVolumes, OpenVolume, VolumeClient
from sheepdog.daemon.interfaces import Absences
from sheepdog.errors import ClusterUnavailable, InvalidParameters, ObjectNotFound, SheepdogError, StoreError
from sheepdog.model.names import is_object_store
from sheepdog.toolkit.volume_info import encode_name
from sheepdog.wire.results import Result

REMOVALS_MAX = 64  # at once

T = TypeVar("T")


class VolumeMaker(Protocol):
    """What the control plane does for hypervolumes."""

    async def create_hypervolume(self, name: bytes) -> None:
        """Creates an empty hypervolume. :raises VdiExists: a volume of that name exists."""

    async def delete_volume(self, name: bytes) -> None:
        """Deletes the volume, even if a client has it open. :raises VdiNotFound: no such name."""

    async def open_elsewhere(self, vid: int) -> bool:
        """Whether a client may have it open through another sheep."""


class _Waits:
    """The calls that wait for the cluster. Front ends shield some of them, so cancellation alone does not end them."""

    def __init__(self, absences: Absences) -> None:
        self._absences = absences
        self._waiting: dict[object, Done] = {}
        self._stopped = False

    async def completed(self, start: Callable[[Done], None]) -> Any:  # Any: whatever the operation hands to done
        """As ``contracts.services.completed``, until ``stop``."""
        return await self.explained(self._completed(start))

    async def read(self, oid: int, start: Callable[[Done], None]) -> Any:  # Any: the bytes
        """As ``completed``, but raises ``ObjectNotFound`` for an object that certainly does not exist."""
        return await self._absences.certain(oid, partial(self._completed, start))

    async def _completed(self, start: Callable[[Done], None]) -> Any:  # Any: as above
        call = object()

        def begin(done: Done) -> None:
            self._waiting[call] = done
            (_refuse if self._stopped else start)(done)

        try:
            return await completed(begin)
        finally:
            del self._waiting[call]

    async def explained(self, call: Awaitable[T]) -> T:
        """An error of the call names the hosts that are away."""
        try:
            return await call
        except StoreError as error:
            if self._stopped:
                raise
            raise await self._absences.explained(error) from error.__cause__

    def stop(self) -> None:
        self._stopped = True
        for done in self._waiting.values():
            _refuse(done)


def _refuse(done: Done) -> None:
    done(SheepdogError("this sheep is stopping"), None)  # not retryable: the caller must not try again here


class GatewayHypervolumes:
    """The hypervolumes, through the gateway of this sheep."""

    def __init__(
        self, volumes: GatewayVolumes, io: ObjectIO, maker: VolumeMaker, absences: Absences | None = None
    ) -> None:
        self._volumes = volumes
        self._io = io
        self._maker = maker
        self._waits = _Waits(absences or Absences())

    def stop(self) -> None:
        """The sheep has left the cluster for good. Calls that wait for the cluster fail, and so do later ones."""
        self._waits.stop()

    async def create(self, name: str) -> None:
        await self._maker.create_hypervolume(encode_name(name))

    async def delete(self, name: str) -> None:
        await self._maker.delete_volume(encode_name(name))

    async def elsewhere(self, vid: int) -> bool:
        return await self._maker.open_elsewhere(vid)

    async def open(self, name: str, *, user: str = "") -> OpenHypervolume:
        # Read-only, because only one sheep can hold a volume's lock, and many open a hypervolume.
        opened = await self._waits.explained(self._volumes.open(name, read_only=True, user=user))
        device = opened.shared.device
        if not is_object_store(device.header.is_hypervolume, device.header.vdi_size):
            await opened.aclose()
            raise InvalidParameters(f"volume {name} is not a hypervolume of a front end")
        return OpenHypervolume(opened, device, self._io, self._waits)


class OpenHypervolume:
    """One open of a hypervolume."""

    def __init__(self, opened: OpenVolume, device: BlockDevice, io: ObjectIO, waits: _Waits) -> None:
        self.name = opened.info.name
        self.vid = device.vid
        self._opened = opened
        self._device = device
        self._io = io
        self._waits = waits
        self._client = VolumeClient(device)

    @property
    def deleted(self) -> bool:
        return self._device.ended is not None

    async def read(self, block: int, offset: int, length: int, *, still: bool = False) -> Buffer | None:
        whole = bool(self._device.policy) and not still
        submit = self._io.submit_read_whole if whole else self._io.submit_read
        oid = self._oid(block)

        def start(done: Done) -> None:
            submit(oid, offset, length, lambda result, data: done(error_of(result, oid), data))

        try:
            data: Buffer = await self._waits.read(oid, start)
        except ObjectNotFound:
            self._check()  # deleting the volume removes its blocks one by one
            return None
        return data

    async def create(self, block: int, data: Buffer) -> None:
        create = partial(self._create, block, data)
        if self._device.policy:
            await replace_coded(data, partial(self.read, block, 0, BLOCK_BYTES), partial(self.write, block, 0), create)
        else:
            await create()

    async def _create(self, block: int, data: Buffer) -> None:
        device, oid = self._device, self._oid(block)
        await self._change(
            lambda done: self._io.submit_create(
                oid, 0, data, done, copies=device.copies, policy=device.policy, client=self._client
            )
        )

    async def write(self, block: int, offset: int, data: Buffer) -> None:
        device, oid = self._device, self._oid(block)
        await self._change(
            lambda done: self._io.submit_write(
                oid, offset, data, done, copies=device.copies, policy=device.policy, client=self._client
            )
        )

    async def remove(self, blocks: Collection[int]) -> None:
        self._check()
        await self._waits.completed(_Removal(self._io, self.vid, blocks, self._client).start)

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[HeldBlocks]:
        self._check()
        device = self._device
        turn = _Hold(device)
        try:
            await self._waits.completed(turn.wait)
            yield HeldBlocks(device, self._client, self._waits, turn.exact)
        finally:
            turn.end()

    async def aclose(self) -> None:
        await self._opened.aclose()

    async def _change(self, submit: Callable[[Callable[[int, Any], None]], None]) -> None:
        client = self._client
        ended = False
        try:
            await self._waits.completed(lambda done: submit(lambda result, _: done(error_of(result), None)))
            ended = True
        except SheepdogError:
            ended = True
            raise
        finally:
            if not ended and client is self._client:
                # Cancelled: a waiting change must not be applied later, when another client may own the block.
                client.open = False
                self._client = VolumeClient(self._device)

    def _check(self) -> None:
        if self._device.ended is not None:
            raise self._device.ended

    def _oid(self, block: int) -> int:
        self._check()
        if not 0 <= block < BLOCKS_MAX:
            raise InvalidParameters(f"block {block} of a hypervolume")
        return self.vid << 32 | block


class _Hold(Waiting):
    """Waits for the map lease, then keeps the device busy with a marker that is no object index."""

    _marks: Iterator[int] = count(-1, -1)

    def __init__(self, device: BlockDevice) -> None:
        super().__init__(device, _ignore)
        self.exact = 0  # the device's ``exact`` when the lease was acquired
        self._mark = next(self._marks)
        self._ended = False

    def wait(self, done: Done) -> None:
        self.done = done
        self.start()

    def start(self) -> None:
        device = self.device
        if self._ended:
            return  # the caller was cancelled
        if device.exact:
            self.exact = device.exact
            # No await before this line: the device may release the lease as soon as it is not busy.
            device.busy[self._mark] = []
            self.done(None, None)
        else:
            device.lease.wait(self)

    def end(self) -> None:
        """Lets the device release the lease. This is harmless if the lease was never acquired."""
        self._ended = True
        if self._mark in self.device.busy:
            self.device.writes.release(self._mark)


def _ignore(error: Exception | None, data: Any) -> None:  # Any: as Done has it
    """Stands in until the real callback is known."""


class HeldBlocks:
    """The block map of a hypervolume, while this gateway holds its map lease."""

    def __init__(self, device: BlockDevice, client: VolumeClient, waits: _Waits, turn: int) -> None:
        self._device = device
        self._waits = waits
        self._client = client
        self.turn = turn

    def blocks(self, first: int = 0, last: int = BLOCKS_MAX) -> Sequence[int]:
        self._check()
        return [index for index, _ in self._device.map.allocated(first, last)]

    def has(self, block: int) -> bool:
        self._check()
        return bool(self._device.owners[block])

    async def add(self, blocks: Collection[int]) -> None:
        self._check()
        vid = self._device.vid
        await self._store([block for block in blocks if self._device.owners[block] != vid], vid)

    async def drop(self, blocks: Collection[int]) -> None:
        self._check()
        await self._store([block for block in blocks if self._device.owners[block]], 0)

    async def _store(self, blocks: Sequence[int], owner: int) -> None:
        if not blocks:
            return
        device = self._device
        if any(block in device.busy for block in blocks):
            raise InvalidParameters(f"a block of volume {device.label} is being added or removed already")
        left = len(blocks)
        worst = 0

        def start(done: Done) -> None:
            def stored(block: int, result: int) -> None:
                nonlocal left, worst
                worst = worst or result
                device.writes.release(block)
                left -= 1
                if not left:
                    done(error_of(worst), None)

            for block in blocks:
                device.busy[block] = []
            device.writes.change_all(dict.fromkeys(blocks, owner), stored, self._client)

        await self._waits.completed(start)

    def _check(self) -> None:
        device = self._device
        if device.ended is not None:
            raise device.ended
        if not device.still_exact(self.turn):
            raise ClusterUnavailable(f"this sheep does not hold volume {device.label} any more")


class _Removal:
    """Removes blocks, at most ``REMOVALS_MAX`` at a time."""

    def __init__(self, io: ObjectIO, vid: int, blocks: Collection[int], client: VolumeClient) -> None:
        self._io = io
        self._vid = vid
        self._blocks = iter(blocks)
        self._client = client
        self._left = 1
        self._worst = 0
        self._done: Done = _ignore

    def start(self, done: Done) -> None:
        self._done = done
        for _ in range(REMOVALS_MAX):
            if not self._next():
                break
        self._one()

    def _next(self) -> bool:
        block = next(self._blocks, None)
        if block is None or self._worst:
            return False
        self._left += 1
        self._io.submit_remove(self._vid << 32 | block, self._removed, client=self._client)
        return True

    def _removed(self, result: int) -> None:
        if result != Result.NO_OBJ:
            self._worst = self._worst or result
        self._next()
        self._one()

    def _one(self) -> None:
        self._left -= 1
        if not self._left:
            self._done(error_of(self._worst), None)
