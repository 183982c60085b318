"""Schedules snapshots and commands, which the cluster then runs by itself."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import astuple
from typing import Literal

from sheepdog.errors import InvalidParameters
from sheepdog.management.base import Operations, volume_name
from sheepdog.management.errors import NotFound
from sheepdog.management.records import Schedule
from sheepdog.management.volumes import checked_labels
from sheepdog.model import schedule as stored
from sheepdog.model.arguments import listed
from sheepdog.model.retention import COUNT_MAX, Retention
from sheepdog.model.settings import RUN, SCHEDULE, TASK, Change, batches
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands

_SUBJECTS: dict[Literal["snapshots", "command"], str] = {"snapshots": SCHEDULE, "command": TASK}


class ScheduleOperations(Operations):
    """The operations on schedules."""

    async def schedule_snapshots(
        self,
        volumes: Sequence[str] = (),
        *,
        labels: Mapping[str, str] | None = None,
        keep: Retention | None = None,
        every: str | None = None,
        at: str | None = None,
        together: bool = False,
        skip_missed: bool = False,
    ) -> list[Schedule]:
        """Schedules snapshots, and returns one schedule for each name. It replaces an earlier one of that name.

        A restricted scope has its own schedules. They take snapshots within its quota, and leave the operator's alone.

        :param volumes: names, or patterns such as ``db-*``, which also match later volumes.
        :param labels: in place of ``volumes``, selects the volumes that have these labels at each run.
        :param keep: which snapshots are kept; by default all.
        :param every: ``hour``, ``day``, ``week``, ``month``, ``year``, or a duration such as ``15m``; by default the
            shortest period in ``keep``.
        :param at: ``:30`` in an hour, ``02:30`` in a day, ``sun 02:30`` in a week, ``15 02:30`` in a month.
        :param together: the snapshots of one run are crash-consistent with each other.
        :param skip_missed: does not catch up on runs that were missed while the cluster was down.
        """
        wanted, keep, volumes = checked_labels(labels or {}), keep or Retention(), listed(volumes)
        if bool(wanted) == bool(volumes):
            raise InvalidParameters("give either a list of volumes or labels")
        wanted = {**self._scope.labels, **wanted} if wanted else {}
        if not all(0 <= count <= COUNT_MAX for count in astuple(keep)):
            raise InvalidParameters(f"a retention keeps 0 to {COUNT_MAX} snapshots of each period")
        period = stored.parse_every(every) if every is not None else keep.shortest_period
        if period is None:
            raise InvalidParameters("give a retention with a period, or say how often snapshots are taken")
        schedule = stored.Schedule(
            period, stored.time_in(at, period), keep, self._channel.time(), labels=wanted, together=together,
            skip=skip_missed,
        )  # fmt: skip
        for name in volumes:
            if not stored.is_pattern(name):
                await self._find_volume(name)
        return await self._schedule(
            "snapshots", volumes or [stored.labelled_name(wanted, self._scope.prefix)], schedule
        )

    async def schedule_command(
        self, name: str, command: str, *, every: str, at: str | None = None, skip_missed: bool = False
    ) -> Schedule:
        """Schedules a command of ``dog``, such as ``backup run /srv/backups``, and returns the schedule.

        It replaces an earlier schedule of that name. The other parameters are those of ``schedule_snapshots``.

        :raises InvalidParameters: the cluster does not run such commands.
        """
        self._check_unrestricted()
        reason = stored.refusal(command) if command.isprintable() else "it contains unprintable characters"
        if reason is not None:
            raise InvalidParameters(f"'{command}' cannot be scheduled: {reason}")
        period = stored.parse_every(every)
        now = self._channel.time()
        schedule = stored.Schedule(period, stored.time_in(at, period), since=now, command=command, skip=skip_missed)
        return (await self._schedule("command", [name], schedule))[0]

    async def _schedule(
        self, kind: Literal["snapshots", "command"], names: Sequence[str], schedule: stored.Schedule
    ) -> list[Schedule]:
        await self._set([Change(_SUBJECTS[kind], volume_name(name), schedule.pack()) for name in names])
        return [self._record(name, kind, schedule, stored.Run()) for name in names]

    async def _set(self, changes: Sequence[Change]) -> None:
        for batch in batches(changes):
            await self._scoped_order(commands.Set(changes=[list(change) for change in batch]))

    async def list_schedules(self) -> list[Schedule]:
        """Returns the schedules of snapshots and then those of commands, each ordered by name."""
        found = []
        for kind, subject in _SUBJECTS.items():
            if subject == TASK and self._scope.restricted:
                continue
            runs = await self._settings(subject + RUN)
            for name, (_, text) in sorted((await self._settings(subject)).items()):
                run = stored.unpack_run(runs.get(name, (0, None))[1])
                found.append(self._record(decode_name(name), kind, stored.unpack_schedule(text), run))
        return found

    async def remove_schedules(
        self, kind: Literal["snapshots", "command"], names: Sequence[str], *, missing_ok: bool = True
    ) -> None:
        """Removes schedules. The snapshots that they have taken stay.

        :raises NotFound: one does not exist and ``missing_ok`` is not set; none was removed.
        """
        subject, encoded = _SUBJECTS[kind], [volume_name(name) for name in listed(names)]
        known = await self._settings(subject)
        if not missing_ok and (missing := [name for name in encoded if name not in known]):
            raise NotFound(f"There is no schedule {decode_name(missing[0])}")
        await self._set(
            [Change(one, name, None) for name in encoded if name in known for one in (subject, subject + RUN)]
        )

    def _record(
        self, name: str, kind: Literal["snapshots", "command"], schedule: stored.Schedule, run: stored.Run
    ) -> Schedule:
        return Schedule(
            name, kind, schedule.every, schedule.command, schedule.labels, schedule.retention, schedule.together,
            schedule.skip, run.due, schedule.next(self._channel.time()), run.error, run.ended,
            bool(schedule.tenant) or self._scope.restricted,
        )  # fmt: skip
