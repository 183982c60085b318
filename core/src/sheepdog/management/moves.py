"""Changes how a volume is stored while it is in use."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from sheepdog.errors import Halted, InvalidParameters
from sheepdog.management.base import Operations
from sheepdog.management.errors import SheepTooOld, Unsafe
from sheepdog.management.records import Fields, Job, VolumeRef
from sheepdog.management.volumes import checked_redundancy
from sheepdog.model.capacity import SpacePlan
from sheepdog.model.class_health import move_id, move_text
from sheepdog.model.disk_classes import class_name
from sheepdog.model.hosts import from_fields
from sheepdog.wire import commands

NOWHERE = "say where the volume is to be moved: name a disk class or a redundancy"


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
        :raises Unsafe: the disks have too little room.
        """
        self._check_unrestricted()
        name = None if disk_class is None else class_name(disk_class)
        wanted = checked_redundancy(redundancy or "")
        if wanted.copies:
            if name is not None:
                with suppress(SheepTooOld):  # so that neither half begins if the other one is refused
                    await self.plan_move(volume, disk_class=name, redundancy=redundancy)
                await self._move_to_class(volume, name)  # the other job ends only when recovery has done this too
            return await self._reshape(volume, commands.Recode(redundancy=str(wanted)))
        if name is None:
            raise InvalidParameters(NOWHERE)
        return await self._move_to_class(volume, name)

    async def flatten_volume(self, volume: VolumeRef) -> Job:
        """Starts to copy all objects that a clone shares with its parent, and returns the job.

        The volume stays in use. Snapshots that the clone has by now keep sharing the objects of the parent.

        :raises Unsafe: the disks have too little room.
        """
        return await self._reshape(volume, commands.Flatten())

    async def plan_move(
        self, volume: VolumeRef, *, disk_class: str | None = None, redundancy: str | None = None
    ) -> SpacePlan:
        """Makes the checks of ``move_volume``, with the same errors, and returns the space that the move would need."""
        wanted, plans = checked_redundancy(redundancy or ""), list[SpacePlan]()
        where = None if disk_class is None else class_name(disk_class)
        if where is not None:
            plans.append(from_fields(SpacePlan, await self._about_volume(volume, commands.PlanMove(disk_class=where))))
        if wanted.copies:
            answer = await self._about_volume(volume, commands.PlanRecode(redundancy=str(wanted), disk_class=where))
            plans.append(from_fields(SpacePlan, answer))
        if not plans:
            raise InvalidParameters(NOWHERE)
        fullest = max(plans, key=lambda plan: plan.fill)
        return replace(fullest, needed_bytes=sum(plan.needed_bytes for plan in plans))

    async def plan_flatten(self, volume: VolumeRef) -> SpacePlan:
        """Makes the checks of ``flatten_volume``, with the same errors, and returns the space that it would need."""
        return from_fields(SpacePlan, await self._about_volume(volume, commands.PlanFlatten()))

    async def cancel_move(self, volume: VolumeRef) -> list[Job]:
        """Undoes the unfinished move of a volume, also on a full or recovering cluster.

        It returns the jobs that take the volume back to its former class and redundancy; none if it is not moving.
        """
        answer, jobs = await self._about_volume(volume, commands.CancelMove()), []
        if back := answer["class"]:
            jobs.append(Job(move_id(back["epoch"]), move_text(answer["name"], back["class"]), back["finished"]))
        if back := answer["redundancy"]:
            jobs.append(Job(back["id"], back["what"], finished=False))
        return jobs

    async def cancel_flatten(self, volume: VolumeRef) -> bool:
        """Stops the flattening of a volume, and returns whether there was one. What it has copied stays."""
        return bool((await self._about_volume(volume, commands.CancelFlatten()))["cancelled"])

    async def _move_to_class(self, volume: VolumeRef, name: str) -> Job:
        answer = await self._about_volume(volume, commands.Move(disk_class=name))
        return Job(move_id(answer["epoch"]), move_text(answer["name"], name), answer["finished"])

    async def _reshape(self, volume: VolumeRef, command: commands.OfVolume) -> Job:
        answer = await self._about_volume(volume, command)
        return Job(answer["id"], answer["what"], finished=False)

    async def _about_volume(self, volume: VolumeRef, command: commands.OfVolume) -> Fields:
        try:
            return await self._volume_order(volume, command)
        except Halted as error:
            raise Unsafe(str(error)) from None
