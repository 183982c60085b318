"""Acquires the map lease for an open volume when a request needs it, and releases it when another gateway asks."""

from __future__ import annotations

import logging

import anyio

from sheepdog.daemon.data.volume_io.device_state import DeviceState, Resumable, start_waiting
from sheepdog.daemon.data.volume_io.map_writes import MapWrites
from sheepdog.daemon.data.volume_io.reloads import Reloads
from sheepdog.errors import ReadOnlyObject, SheepdogError, VdiNotFound

logger = logging.getLogger(__name__)

LEASE_RETRY_S = 1.0  # between attempts to acquire the map lease while no request needs it
HOLD_S = 0.05  # the map lease is kept this long, so that two gateways that write alternately both make progress


class DeviceLease:
    """The map lease of one open volume."""

    def __init__(self, device: DeviceState, writes: MapWrites, reloads: Reloads) -> None:
        self._device = device
        self._writes = writes
        self._reloads = reloads
        self._acquiring = False
        self._trying = False
        self._release_wanted = False  # another gateway waits for the lease that we have
        self._releasing = False  # the lease is released as soon as the changes in progress have ended

    @property
    def working(self) -> bool:
        return self._acquiring or self._trying or self._release_wanted

    def loaded(self, lease: int) -> None:
        """The map that was just read is exact if this gateway has had the lease with that number throughout."""
        device = self._device
        if not self._releasing:
            device.exact = int(device.snapshot) or (lease if lease == device.control.map_lease(device.vid) else 0)
        if lease and device.control.map_contended(device.vid):
            self.wanted()

    def try_soon(self) -> None:
        if not self._trying:
            self._trying = True
            self._device.spawn(self._try_lease)

    async def _try_lease(self) -> None:
        """Takes the lease if it is free, so that the target of a live migration can stop consulting the inode."""
        device = self._device
        try:
            await anyio.sleep(LEASE_RETRY_S)
            if device.exact or device.frozen or device.ended is not None:
                return
            if await device.control.acquire_map_lease(device.vid, wait=False):
                await self._reloads.refresh()
        except SheepdogError as error:
            logger.debug("volume %s: the map lease: %s", device.label, error)
        finally:
            self._trying = False

    def wait(self, part: Resumable) -> None:
        """Queues the part, which restarts when this gateway's map is exact."""
        if self._reloads.deferred(part):
            return
        self._device.enqueue(part, self._device.for_lease)
        self._acquire_soon()

    def _acquire_soon(self) -> None:
        if self._device.for_lease and not self._acquiring and not self._releasing:
            self._acquiring = True
            self._device.spawn(self._acquire)

    async def _acquire(self) -> None:
        """Acquires the map lease, reloads the map, and starts the requests that waited for it."""
        error: Exception | None = SheepdogError("the sheep is stopping")  # reported if this task is cancelled
        try:
            error = await self._reloads.retry(self._acquire_lease)
        finally:
            self._acquiring = False
            start_waiting(self._device.for_lease, error)

    async def _acquire_lease(self) -> None:
        device = self._device
        while not device.exact:
            try:
                await device.control.acquire_map_lease(device.vid)
            except VdiNotFound as error:
                await self._reloads.refresh()  # follows a snapshot, or finds that the volume was deleted
                raise ReadOnlyObject(str(error)) from error
            await self._reloads.refresh()

    def wanted(self) -> None:
        """Another gateway asks for the map lease."""
        if not self._release_wanted:
            self._release_wanted = True
            self._device.spawn(self._release_lease)

    async def _release_lease(self) -> None:
        device = self._device
        try:
            await anyio.sleep(HOLD_S)
            while self._acquiring:
                await anyio.sleep(HOLD_S)
            self._releasing = True
            device.exact = 0  # new requests ask for the lease again, and queue behind the other gateways
            await self._writes.drain()
            await device.io.await_changes(device.vid)  # they rely on the map, which the next lessee may change
            await device.control.release_map_lease(device.vid)
        finally:
            self._release_wanted = self._releasing = False
        if device.control.map_contended(device.vid):
            self.wanted()  # after a snapshot we hold the lease of the new vid, and other gateways still wait
        self._acquire_soon()
