"""Lists, restores and purges deleted volumes, and sets how long the cluster keeps them (docs/trash.md)."""

from __future__ import annotations

from math import ceil

from sheepdog.errors import InvalidParameters
from sheepdog.management.base import Operations, checked_id, volume_name
from sheepdog.management.jobs import freeing_job
from sheepdog.management.records import ById, Job, Volume, volume_of
from sheepdog.model.settings import TRASH_RETENTION, TRASHED
from sheepdog.model.trash import RETENTION_MAX_S, Trashed, retention_of
from sheepdog.wire import commands


class TrashOperations(Operations):
    """The operations on the trash. A restricted scope has the volumes that were in it, and cannot set the time."""

    async def trash_retention(self) -> int:
        """Returns how many seconds a deleted volume stays in the trash; 0 if the trash is off."""
        return retention_of((await self._settings(TRASH_RETENTION)).get(b"", (0, None))[1])

    async def set_trash_retention(self, seconds: float) -> None:
        """Sets how long volumes that are deleted from now on stay in the trash, at most 365 days. 0 turns it off."""
        if not 0 <= seconds <= RETENTION_MAX_S:
            raise InvalidParameters(f"the trash keeps volumes for at most {RETENTION_MAX_S // 86400} days")
        await self._order(commands.TrashRetention(seconds=ceil(seconds)))

    async def list_trash(self) -> list[Trashed]:
        """Returns the volumes in the trash, in the order of their deletion."""
        entries = (Trashed.unpack(text) for _, text in (await self._settings(TRASHED)).values())
        return sorted(filter(None, entries), key=lambda entry: (entry.deleted, entry.id))

    async def restore_volume(self, volume: ById | Volume | Trashed, name: str = "") -> Volume:
        """Takes a volume out of the trash, and returns it. If a volume has that id already, returns that one.

        It has its id, labels, limits, schedule and cache mode again. It is attached to no host.

        :param name: by default the one that it had.
        :raises VdiNotFound: the trash has no such volume.
        :raises VdiExists: another volume has the name.
        """
        command = commands.Restore(identity=checked_id(volume.id), name=volume_name(name) if name else b"")
        return volume_of(await self._scoped_order(command))

    async def purge_volume(self, volume: ById | Volume | Trashed) -> Job:
        """Permanently deletes a volume that is in the trash, and returns the job that frees its space.

        An id that is not in the trash counts as purged.

        :raises Changed: the record is outdated, because the volume was restored and deleted again.
        """
        vid = volume.vid if isinstance(volume, Trashed) else 0
        return freeing_job((await self._scoped_order(commands.Purge(identity=checked_id(volume.id), vid=vid)))["vid"])
