"""Changes how a volume is stored while it is in use."""

from __future__ import annotations

from sheepdog.errors import Halted, InvalidParameters
from sheepdog.management.base import ROW_BYTES, Operations, Target
from sheepdog.management.errors import Unsafe
from sheepdog.management.records import Job, VolumeRef
from sheepdog.model.class_health import move_id, move_text
from sheepdog.model.disk_classes import class_name


class MoveOperations(Operations):
    """The operations that move a volume with its snapshots."""

    async def move_volume(self, volume: VolumeRef, *, disk_class: str | None = None) -> Job:
        """Starts to move a volume and its snapshots, and returns the job. A repetition returns the same job.

        The volume stays in use, and keeps its full redundancy.

        :param disk_class: the class of the disks that are to store it; empty or ``any`` for all disks.
        :raises InvalidParameters: the class has too few zones, or the cluster is classic.
        :raises Unsafe: the disks of the class have too little room.
        """
        if disk_class is None:
            raise InvalidParameters("say where the volume is to be moved: name a disk class")
        name = class_name(disk_class)

        async def move(target: Target) -> Job:
            answer = await self._order("move", room=ROW_BYTES, name=target.name, vid=target.vid, **{"class": name})
            return Job(move_id(answer["epoch"]), move_text(target.name, name), answer["finished"])

        try:
            return await self._with_volume(volume, move)
        except Halted as error:
            raise Unsafe(str(error)) from None
