"""Stores the changes of an open volume's block map in its inode, one write at a time."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import anyio

from sheepdog.daemon.data.requests.client import Client, Clients
from sheepdog.daemon.data.requests.retries import collect
from sheepdog.daemon.data.volume_io.creations import SMALL_BYTES, Creations
from sheepdog.daemon.data.volume_io.device_state import DeviceState
from sheepdog.daemon.data.volume_io.overlay_writes import OverlayWrites
from sheepdog.daemon.state import always
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import MAP_ENTRY_BYTES, map_offset
from sheepdog.wire.results import Result

ChangeStored: TypeAlias = Callable[[int], None]
"""Receives the result code of one map change. READONLY means that the change is void and must be repeated."""


class _Queued(NamedTuple):
    owner: int
    vid: int  # of the inode that is to get the entry
    stored: ChangeStored
    client: Client
    in_time: Callable[[], bool] = always

    @property
    def batch(self) -> Client | str:
        """Changes with the same value may share a write.

        A write serves one host, so that the attachments allow or forbid all of it. It is repeated while any of its
        clients waits, so a client's removals share it with no other client.
        """
        return self.client.host if self.owner else self.client


class MapWrites:
    """All work of one open volume that needs the map lease."""

    def __init__(self, device: DeviceState) -> None:
        self._device = device
        self.overlays = OverlayWrites(self._signal_idle)
        self.storing = False  # a map write is in flight, or waits for creations
        self.touched: dict[int, int] | None = None  # changes stored while the map is read again
        self.doubts = 0  # failed changes that may have been applied, which only a reload can show
        self._queued: dict[int, _Queued] = {}
        self._creations = Creations(self._store, device.spawn, device.now)
        self._idle: anyio.Event | None = None

    def creating(self, index: int, length: int) -> None:
        """The object of a busy index is being created with so many bytes. ``change`` or ``release`` follows."""
        if length <= SMALL_BYTES and self._device.control.thin():  # only there do distant entries share a write
            self._creations.began(index)

    def change(
        self,
        index: int,
        owner: int,
        vid: int,
        stored: ChangeStored,
        client: Client,
        in_time: Callable[[], bool] = always,
    ) -> None:
        """The entry of a busy index becomes ``owner``; ``stored(result)`` once that is in the inode of ``vid``.

        Changes that are queued while a map write is in flight share the next write.

        :param in_time: whether the change may still be made when it leaves the queue.
        """
        self._queued[index] = _Queued(owner, vid, stored, client, in_time)
        self._device.changing.add(index)
        self._creations.ended(index)
        if not self.storing:
            self._store_soon()

    def change_all(self, owners: Mapping[int, int], stored: Callable[[int, int], None], client: Client) -> None:
        """As ``change`` for each index, which are stored together; ``stored(index, result)``."""
        for index, owner in owners.items():
            self._queued[index] = _Queued(owner, self._device.vid, partial(stored, index), client)
        self._device.changing.update(owners)
        if not self.storing:
            self._store()

    def _store_soon(self) -> None:
        self.storing = True
        if self._queued:
            self._creations.store_soon()
        else:
            self._store()

    def _store(self) -> None:
        device = self._device
        self.storing = True
        while self._queued:
            batch = next(iter(self._queued.values())).batch
            queued = {index: entry for index, entry in self._queued.items() if entry.batch == batch}
            self._queued = {index: entry for index, entry in self._queued.items() if index not in queued}
            changes: dict[int, int] = {}
            clients: dict[Client, None] = {}
            for index, (owner, vid, stored, client, in_time) in queued.items():
                # No change may reach the old map once a snapshot has begun. An object that is freed there would be
                # removed, although the new copy of the map refers to it.
                if vid == device.vid and not device.frozen and in_time():
                    changes[index] = owner
                    clients[client] = None
                else:
                    device.changing.discard(index)
                    stored(Result.READONLY)
            if changes:
                client = next(iter(clients)) if len(clients) == 1 else Clients(list(clients))
                device.map.store(changes, partial(self._written, device.vid, queued), client)
                return
        self.storing = False
        self._signal_idle()

    def _written(self, vid: int, queued: Mapping[int, _Queued], results: Mapping[int, int]) -> None:
        failed = [index for index, result in results.items() if result]
        if failed and not self._device.map.frees:
            self._doubt()  # a tree is not looked up entry by entry
            failed = []
        one = collect(len(failed), lambda _: self._stored(vid, queued, results))
        for index in failed:
            self.read_back(vid, index, one)

    def read_back(self, vid: int, index: int, done: Callable[[int], None]) -> None:
        """Reads the inode's entry for a busy index into the flat map, because a failed change may have been applied.

        If the entry cannot be read, the map is no longer exact.
        """
        device, generation = self._device, self._device.generation

        def read(result: int, data: Any) -> None:  # Any: the bytes on success
            if (generation, vid) == (device.generation, device.vid):  # otherwise the map is being reloaded
                if result:
                    self._doubt()
                else:
                    self._set_owner(index, int.from_bytes(data, "little"))
            done(result)

        device.io.submit_read(inode_oid(vid), map_offset(index), MAP_ENTRY_BYTES, read)

    def _doubt(self) -> None:
        """The map is not exact until a reload that begins from now on has replaced it."""
        self.doubts += 1
        self._device.exact = 0

    def _stored(self, vid: int, queued: Mapping[int, _Queued], results: Mapping[int, int]) -> None:
        device = self._device
        # If the vid has become a snapshot, the change may have missed the map that was copied to the new vid.
        late = vid != device.vid or device.control.readonly(vid)
        if not late:
            for index, result in results.items():
                if not result:
                    self._set_owner(index, queued[index].owner)
        device.changing.difference_update(results)
        for index, result in results.items():
            queued[index].stored(Result.READONLY if late and not result else result)
        self._store_soon()

    def _set_owner(self, index: int, owner: int) -> None:
        self._device.map.owners[index] = owner
        if self.touched is not None:
            self.touched[index] = owner

    def freed(self, index: int) -> None:
        """The primary of the object has cleared its entry in the inode."""
        self._set_owner(index, 0)

    def release(self, index: int) -> None:
        """Marks the index as no longer busy, and resumes the requests that waited for it."""
        self._creations.ended(index)
        for part in self._device.busy.pop(index):
            part.resume()
        self._signal_idle()

    @property
    def need_lease(self) -> bool:
        return bool(self._device.busy or self.storing or self.overlays.in_flight)

    async def drain(self) -> None:
        """Returns when nothing needs the map lease."""
        try:
            while self.need_lease:
                self._idle = anyio.Event()
                await self._idle.wait()
        finally:
            self._idle = None

    def _signal_idle(self) -> None:
        if self._idle is not None and not self.need_lease:
            self._idle.set()
