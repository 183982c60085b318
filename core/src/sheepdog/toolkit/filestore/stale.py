"""The stale area of a file store: marks shards stale, revives them, and finds their stale versions.

A stale version stays on the disk where the shard was live, so marking it stale moves no data.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TypeVar

from sheepdog.contracts.store import ShardKey
from sheepdog.errors import ObjectNotFound
from sheepdog.toolkit.directories import is_directory, path_exists
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.disk import STALE, Disk, Paths, file_name

T = TypeVar("T")


def retire(paths: Paths, key: ShardKey, epoch: int, renamed: Callable[[Iterable[str]], None]) -> bool:
    """Makes the live shard the only stale version of ``epoch``. Returns False if there is no live shard.

    The caller must hold the store's lock for names.

    :param renamed: is called with the directories in which names have changed.
    """
    home: Disk | None = None
    for disk in paths.disks_for(key):
        live, stale = paths.on(disk, key), _path(disk, key, epoch)
        try:
            if home is None:
                try:
                    os.rename(live, stale)
                except FileNotFoundError:
                    if not path_exists(live):
                        continue
                    disk.make_directories()  # the stale area was missing
                    os.rename(live, stale)
                home = disk
                renamed((os.path.dirname(live), os.path.dirname(stale)))
                # Renaming between two links of one file (revived, then retired again) does nothing at all.
                io.unlink_if_there(live)
            else:
                io.unlink_if_there(live)
                io.unlink_if_there(stale)
        except OSError as error:
            raise disk.trouble(error, f"retiring {file_name(key)}") from error
    if home is None:
        return False
    # Remove an older version of the same name from the disks that were searched before the live one was found.
    for disk in paths.disks:
        if disk is not home:
            io.unlink_if_there(_path(disk, key, epoch))
    return True


def revive(paths: Paths, key: ShardKey, epoch: int) -> None:
    """Makes the stale version live too, unless a live shard exists. The caller must hold the store's lock for names.

    :raises ObjectNotFound: there is no such version.
    """
    source, disk = _place(paths, key, epoch)
    if any(place.has(paths.on(place, key)) for place in paths.disks):
        return
    live = paths.on(disk, key)
    try:
        if not is_directory(os.path.dirname(live)):
            disk.make_directories()
        with suppress(FileExistsError):
            os.link(source, live)
        io.sync_directory(os.path.dirname(live))
    except OSError as error:
        raise disk.trouble(error, f"reviving {file_name(key)}") from error


def use(paths: Paths, key: ShardKey, epoch: int, action: Callable[[str], T]) -> T:
    """Returns ``action(path)`` for the file of the stale version.

    :raises ObjectNotFound: there is no such version.
    """
    path, disk = _place(paths, key, epoch)
    try:
        return action(path)
    except FileNotFoundError:
        raise ObjectNotFound(f"{file_name(key)} of epoch {epoch} was purged") from None
    except OSError as error:
        raise disk.trouble(error, f"{file_name(key)} of epoch {epoch}") from error


def _place(paths: Paths, key: ShardKey, epoch: int) -> tuple[str, Disk]:
    for disk in paths.disks_for(key):
        path = _path(disk, key, epoch)
        if disk.has(path):
            return path, disk
    for disk in paths.disks:
        disk.check()
    raise ObjectNotFound(f"{file_name(key)} has no stale version of epoch {epoch}")


def _path(disk: Disk, key: ShardKey, epoch: int) -> str:
    return f"{disk.path}/{STALE}/{file_name(key)}.{epoch}"
