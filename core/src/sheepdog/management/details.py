"""Describes one volume as a whole."""

from __future__ import annotations

from sheepdog.management.base import Target
from sheepdog.management.jobs import JobOperations
from sheepdog.management.records import ById, SavedState, VolumeDetails, VolumeRef
from sheepdog.management.snapshots import SnapshotOperations
from sheepdog.model.census import Census
from sheepdog.model.protection import unpack_last_good
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands


class DetailOperations(SnapshotOperations, JobOperations):
    """The operation behind ``dog vdi info``."""

    async def volume_details(self, volume: VolumeRef) -> VolumeDetails:
        """Returns a volume with its real bytes, actual redundancy, parent, snapshots, jobs, and last backup and mirror.

        It takes a census, so it can wait for some seconds in a large cluster. A restricted caller may not use it.
        """

        async def describe(target: Target) -> VolumeDetails:
            answer = await self._order(commands.Details(name=target.name, vid=target.vid))
            found = await self.get_volume(ById(target.id))
            counted = next(iter(Census.unpack(answer["census"]).volumes), None)
            parent, number = answer["parent"] or (None, None)
            return VolumeDetails(
                volume=found,
                real_bytes=answer["real"],
                exclusive_bytes=answer["exclusive"],
                objects=None if counted is None else counted.objects,
                redundancies=dict(counted.redundancies) if counted else {},
                parent=None if parent is None else decode_name(parent),
                parent_snapshot=number,
                snapshots=await self.list_snapshots(found),
                jobs=[job for job in await self.list_jobs() if job.id in answer["jobs"]],
                backup=_saved(answer["backup"]),
                mirror=_saved(answer["mirror"]),
            )

        return await self._with_volume(volume, describe)


def _saved(text: str | None) -> SavedState | None:
    last = unpack_last_good(text)
    return None if last is None else SavedState(*last)
