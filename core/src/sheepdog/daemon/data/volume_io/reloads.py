"""Reads the header and the block map of an open volume again, whenever they may have changed.

A device follows the volume by its vid, not by its name. While the volume becomes a snapshot, and after this sheep has
rejoined the cluster, the device is *frozen*: requests wait until it has found the present vid and reloaded the map.
The device of a deleted volume has *ended*: every request fails at once, and none reaches another volume of that name.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Awaitable, Callable, Mapping

import anyio

from sheepdog.daemon.data.requests.retries import Retries
from sheepdog.daemon.data.volume_io.block_map import FlatMap
from sheepdog.daemon.data.volume_io.device_state import UNKNOWN, DeviceState, Resumable, start_waiting
from sheepdog.daemon.data.volume_io.map_writes import MapWrites
from sheepdog.daemon.data.volume_io.object_io import ObjectIO, read_object, resync_object
from sheepdog.daemon.data.volume_io.tree_map import TreeMap, load_map
from sheepdog.errors import InvalidParameters, SheepdogError, VdiLocked, VdiNotFound
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import FIELDS_BYTES, InodeHeader

logger = logging.getLogger(__name__)

RETRY_S = 0.05


async def read_header(io: ObjectIO, vid: int) -> InodeHeader:
    """The header of an inode.

    :raises VdiNotFound: it was deleted.
    :raises SheepdogError: it cannot be read.
    """
    header = InodeHeader.unpack(await read_object(io, inode_oid(vid), 0, FIELDS_BYTES))
    if header.is_deleted:
        raise VdiNotFound(f"VDI {vid:x} was deleted")
    if not 12 <= header.block_size_shift <= 31:
        raise InvalidParameters(f"inode {vid:x} states an object size of 2^{header.block_size_shift}")
    if header.vdi_id != vid:
        raise InvalidParameters(f"inode {vid:x} says that it is {header.vdi_id:x}")
    return header


class Reloads:
    """Keeps one open volume up to date."""

    def __init__(self, device: DeviceState, writes: MapWrites, loaded: Callable[[int], None]) -> None:
        """:param loaded: is called after each reload, with the number of the map lease when the reload began."""
        self._device = device
        self._writes = writes
        self._loaded = loaded
        self._reloading = False
        self._lock = anyio.Lock()

    @property
    def working(self) -> bool:
        return self._reloading or self._lock.locked()

    def deferred(self, part: Resumable) -> bool:
        """Fails the part if the device has ended, or queues it if that is frozen. Returns whether it did either."""
        device = self._device
        if device.ended is not None:
            part.fail(device.ended)
        elif device.frozen:
            self.wait(part)
        else:
            return False
        return True

    def wait(self, part: Resumable, pause_s: float = 0.0) -> None:
        """Queues the part, which restarts after the next reload.

        :param pause_s: the delay before that reload, unless one has already begun.
        """
        device = self._device
        device.enqueue(part, device.for_reload)
        if not self._reloading:
            self._reloading = True
            device.spawn(self._reload, pause_s)

    async def _reload(self, pause_s: float = 0.0) -> None:
        error: Exception | None = SheepdogError("the sheep is stopping")  # reported if this task is cancelled
        try:
            if pause_s:
                await anyio.sleep(pause_s)
            error = await self.retry(self.refresh)
        finally:
            self._reloading = False
            start_waiting(self._device.for_reload, error)

    async def retry(self, step: Callable[[], Awaitable[None]]) -> Exception | None:
        """Repeats the step as ``Retries`` says. Returns its final error, if any."""
        device = self._device
        retries = Retries(device.now())
        while device.ended is None:
            generation = device.generation
            try:
                await step()
                return None
            except SheepdogError as error:
                outdated = generation != device.generation or not device.serving()
                if not retries.allow(error.result, device.now(), outdated=outdated, mapped=True):
                    logger.warning("cannot reload volume %s: %s", device.label, error)
                    return error
                logger.debug("volume %s: retrying: %s", device.label, error)
            await anyio.sleep(max(RETRY_S, retries.pause_s))
        return device.ended

    def freeze(self) -> None:
        """Invalidates the volume's cached state, because it becomes a snapshot or this sheep was out of the cluster."""
        device = self._device
        if device.ended is not None or device.snapshot:
            return
        device.generation += 1
        device.frozen = True
        device.exact = 0
        device.owners = UNKNOWN
        if not self._reloading:
            self._reloading = True
            device.spawn(self._reload)

    def follow(self, vid: int) -> None:
        """The volume continues as ``vid`` after a snapshot, which may be deleted before the reload ends."""
        self._device.coming = vid
        self.freeze()

    def end(self, error: Exception) -> None:
        """Ends the device. Waiting requests and all later ones get the error."""
        device = self._device
        if device.ended is not None:
            return
        device.ended = error
        device.generation += 1
        device.exact = 0
        device.owners = UNKNOWN
        start_waiting(device.for_reload, error)

    async def refresh(self) -> None:
        """Reloads the header and the map, and merges the changes that this device stored meanwhile.

        :raises SheepdogError: the volume cannot be read, and stays frozen if it was; ``VdiNotFound``: it has ended.
        """
        device = self._device
        async with self._lock:
            while True:
                if device.ended is not None:
                    raise device.ended
                generation = device.generation
                try:
                    await self._read(generation)
                except (VdiNotFound, VdiLocked) as error:
                    if generation == device.generation:
                        self.end(error)  # deleted; or another sheep got its lock while we were no member
                    continue
                if generation == device.generation:
                    return

    async def _read(self, generation: int) -> None:
        device = self._device
        vid = device.vid
        if not device.snapshot:
            # Waits until a snapshot that is being made is complete.
            vid = await device.control.present(device.coming)
            if generation != device.generation:
                return
            device.coming = vid
            if device.locked and device.frozen:
                await device.control.keep_lock(vid)
        lease = 0 if device.snapshot else device.control.map_lease(vid)
        self._writes.touched, doubts = {}, self._writes.doubts
        try:
            if lease and lease != device.exact:
                # The gateway that last held the lease may have left the cluster during a map write.
                await resync_object(device.io, inode_oid(vid))
            header = await read_header(device.io, vid)
            map_ = loaded = await load_map(device.io, header, thin=device.control.thin())
            # no await from here on
            if generation != device.generation:
                return  # the device was frozen or ended meanwhile, so this map is outdated
            if vid == device.vid and not device.frozen:
                map_ = self._merged(map_, self._writes.touched)
        finally:
            self._writes.touched = None
        if vid != device.vid:
            logger.info("volume %s continues as vid=%x after vid=%x became a snapshot", device.label, vid, device.vid)
        device.adopt(header, map_)
        if map_ is loaded:
            self._writes.doubts -= doubts
        self._loaded(0 if self._writes.doubts else lease)

    def _merged(self, loaded: FlatMap | TreeMap, touched: Mapping[int, int]) -> FlatMap | TreeMap:
        """The map just read, with what was stored while it was read."""
        if isinstance(loaded, TreeMap):
            # Changes are made to the tree in memory, so while any are made that one is the newer.
            return self._device.map if touched or self._writes.storing else loaded
        owners = loaded.owners
        assert isinstance(owners, array), "a flat map is an array"
        if (missing := len(self._device.map.owners) - len(owners)) > 0:
            owners.frombytes(bytes(4 * missing))  # requests in flight were checked against the older, larger size
        for index, owner in touched.items():
            owners[index] = owner
        return loaded
