"""Changes how a volume is stored while it is in use."""

from __future__ import annotations

from sheepdog.errors import Halted, InvalidParameters
from sheepdog.management.base import ROW_BYTES, Operations, Target
from sheepdog.management.errors import Unsafe
from sheepdog.management.records import Job, VolumeRef
from sheepdog.management.volumes import checked_redundancy
from sheepdog.model.class_health import move_id, move_text
from sheepdog.model.disk_classes import class_name


class MoveOperations(Operations):
    """The operations that move a volume with its snapshots, or flatten it."""

    async def move_volume(
        self, volume: VolumeRef, *, disk_class: str | None = None, redundancy: str | None = None
    ) -> Job:
        """Starts to move a volume and its snapshots, and returns the job. A repetition returns the same job.

        The volume stays in use, and keeps its full redundancy. A later move replaces one that has not finished.

        :param disk_class: the class of the disks that are to store it; empty or ``any`` for all disks.
        :param redundancy: ``3`` for three replicas, ``4:2`` for an erasure code. A clone is also flattened.
        :raises InvalidParameters: there are too few zones, or the cluster is classic.
        :raises Unsafe: the disks of the class have too little room.
        """
        self._check_unrestricted()
        name = None if disk_class is None else class_name(disk_class)
        wanted = checked_redundancy(redundancy or "")
        if wanted.copies:
            if name is not None:
                await self._move_to_class(volume, name)  # the other job ends only when recovery has done this too
            return await self._reshape(volume, "recode", redundancy=str(wanted))
        if name is None:
            raise InvalidParameters("say where the volume is to be moved: name a disk class or a redundancy")
        return await self._move_to_class(volume, name)

    async def flatten_volume(self, volume: VolumeRef) -> Job:
        """Starts to copy all objects that a clone shares with its parent, and returns the job.

        The volume stays in use. Snapshots that the clone has by now keep sharing the objects of the parent.
        """
        await self._check_tenants()
        return await self._reshape(volume, "flatten")

    async def _move_to_class(self, volume: VolumeRef, name: str) -> Job:
        async def move(target: Target) -> Job:
            answer = await self._order("move", room=ROW_BYTES, name=target.name, vid=target.vid, **{"class": name})
            return Job(move_id(answer["epoch"]), move_text(target.name, name), answer["finished"])

        try:
            return await self._with_volume(volume, move)
        except Halted as error:
            raise Unsafe(str(error)) from None

    async def _reshape(self, volume: VolumeRef, command: str, **fields: str) -> Job:
        async def start(target: Target) -> Job:
            answer = await self._scoped_order(command, room=ROW_BYTES, name=target.name, vid=target.vid, **fields)
            return Job(answer["id"], answer["what"], finished=False)

        return await self._with_volume(volume, start)
