"""The command ``details``: what only a node can tell about one volume, for ``dog vdi info``."""

from __future__ import annotations

from sheepdog.daemon.control.admin.health import Health
from sheepdog.daemon.control.admin.room import Measure
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.jobs.programs import is_program_of
from sheepdog.daemon.control.jobs.runner import Runner
from sheepdog.daemon.repair.census.service import Censuses
from sheepdog.errors import VdiNotFound
from sheepdog.model.class_health import move_id
from sheepdog.model.protection import KINDS
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands

MEASURE_S = 5.0


class Details:
    """Serves ``details``."""

    def __init__(self, vdis: Vdis, censuses: Censuses, measure: Measure, runner: Runner, health: Health) -> None:
        self._state = vdis.state
        self._settings = vdis.settings
        self._censuses = censuses
        self._measure = measure
        self._runner = runner
        self._health = health

    async def details(self, command: commands.Details) -> Fields:
        name, vid, state = command.name, command.vid, self._state
        space = (await self._measure(MEASURE_S)).get(vid)
        census = await self._censuses.take(vids=[vid])
        programs = await self._programs(decode_name(name))
        known = state.vdis.get(vid)
        if known is None or known.name != name or known.snapshot:
            raise VdiNotFound("another command has changed the volume meanwhile")
        jobs = [work.id for work in self._runner.of_volumes() if work.volume == name]
        move = state.ring.classes.moved.get(state.vdis.anchors.get(vid, vid))
        parent = self._parent(known)
        return {
            "real": space and space.real_bytes,
            "exclusive": space and space.exclusive_bytes,
            "census": census.pack(),
            "parent": parent and [parent.name, parent.snap_id],
            "jobs": jobs + programs + ([move_id(move.epoch)] if move else []),
            **{kind: self._settings.text(subject, name) for kind, subject in KINDS.items()},
        }

    async def _programs(self, volume: str) -> list[str]:
        members = await self._health.ask_all(self._state.ring.nodes)
        jobs = (job for member in members for job in (member.health or {}).get("jobs", ()))
        return [job["id"] for job in jobs if is_program_of(job, volume)]

    def _parent(self, volume: VdiState) -> VdiState | None:
        """The nearest snapshot of another volume that this one descends from, and that still exists."""
        table, seen = self._state.vdis, {volume.vid}
        known = table.get(volume.parent_vid)
        while known is not None and known.vid not in seen:
            if not known.deleted and known.name != volume.name:
                return known
            seen.add(known.vid)
            known = table.get(known.parent_vid)
        return None
