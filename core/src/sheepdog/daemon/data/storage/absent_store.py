"""Stands in for the store of a node that runs without its disks."""

from __future__ import annotations

from typing import NoReturn

from sheepdog.contracts.store import DiskInfo
from sheepdog.daemon.data.storage.declining import DecliningStore
from sheepdog.errors import StoreDeviceError


class StoreAbsent(StoreDeviceError):
    """The node has already stopped using its disks, so this error is no new failure."""

    def __init__(self) -> None:
        super().__init__("this node runs without its disks")


class AbsentStore(DecliningStore):
    """Refuses every call. An empty answer or a flush that succeeds would pass for a fact about the real store."""

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise StoreAbsent

    create = write = read_into = remove = exists = size = keys = stale_keys = digest = _refuse
    retire = revive = read_stale_into = stale_size = purge_stale = drop_stale = sync_stale = _refuse
    wipe = sync = usage = receive = relocate = release = read_unverified = create_batch = _refuse

    def disks(self) -> tuple[DiskInfo, ...]:
        return ()
