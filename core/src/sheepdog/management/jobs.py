"""Lists long work, and follows its progress."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

from sheepdog.errors import ObjectNotFound
from sheepdog.management.base import Operations
from sheepdog.management.errors import JobFailed, NotFound
from sheepdog.management.records import Job, Rollback
from sheepdog.model.hosts import from_fields
from sheepdog.model.jobs import CANCELLED, DONE, FAILED, RUNNING, WAITING
from sheepdog.wire import commands

FREEING = "freeing what was deleted"
VANISHED = "the cluster has no record of its end"
_FREEING_ID = re.compile(r"free((?:-[0-9a-f]{1,6}){0,1000})")


def freeing_job(*vids: int) -> Job:
    """The job that frees deleted volumes and snapshots. A vid of 0 stands for nothing."""
    return Job("free" + "".join(f"-{vid:x}" for vid in vids[:1000] if vid), FREEING, finished=not any(vids))


class JobOperations(Operations):
    """The operations on jobs."""

    async def list_jobs(self, *, finished: bool = False) -> list[Job]:
        """Returns the work in progress, as ``dog cluster jobs`` lists it: moves, backups, recovery and so on.

        :param finished: also the jobs that have ended within the last day, the newest first.
        """
        self._check_unrestricted()
        return await self._jobs(0.0, finished=finished)

    async def _jobs(self, wait_s: float, *, job: str = "", finished: bool = False) -> list[Job]:
        answer = await self._scoped_order(
            commands.Jobs(wait=round(1000 * wait_s), outcomes=True, job=job, finished=finished)
        )
        return [from_fields(Job, {"finished": False, **fields}) for fields in answer["jobs"]]

    async def get_job(self, job: Job | Rollback | str) -> Job:
        """Returns the present state of a job, which is given as a record, as the result of a rollback, or by its id.

        A record of which the cluster knows nothing any more comes back as ``failed``.

        :raises NotFound: no job has that id. The cluster keeps an outcome for a day, and that of a deletion for good.
        """
        return await self._follow(job, 0.0)

    async def wait(self, job: Job | Rollback | str, progress: Callable[[Job], object] | None = None) -> Job:
        """Returns a job when it is done. The job continues if the caller stops waiting.

        :param progress: is called with the job's state about once a second.
        :raises JobFailed: it has failed, was cancelled, or has vanished.
        """
        now = await self._follow(job, 1.0)
        while now.state in (WAITING, RUNNING):
            if progress is not None:
                progress(now)
            now = await self._follow(now, 1.0)
        if now.state != DONE:
            how = "was cancelled" if now.state == CANCELLED else "has failed"
            raise JobFailed(f"the job '{now.what}' {how}: {now.reason}")
        return now

    async def cancel_job(self, job: Job | str) -> Job:
        """Cancels a job, or dismisses one that has failed, and returns it. A move goes back in a new job.

        A job that another node or a program runs may take a few seconds to end. A finished job stays as it is.
        A deletion, a conversion and the expiry of the trash remain necessary, so they continue after a day.

        :raises InvalidParameters: the job is a recovery, which cannot be cancelled.
        :raises NotFound: no job has that id.
        """
        return await self._steer(commands.CancelJob, job)

    async def resume_job(self, job: Job | str) -> Job:
        """Continues a cancelled deletion, conversion or expiry of the trash at once, and returns the job.

        :raises InvalidParameters: it is another kind of job that was cancelled.
        :raises NotFound: no job has that id.
        """
        return await self._steer(commands.ResumeJob, job)

    async def _steer(self, kind: type[commands.CancelJob | commands.ResumeJob], job: Job | str) -> Job:
        self._check_unrestricted()
        number = job if isinstance(job, str) else job.id
        try:
            await self._scoped_order(kind(job=number))
        except ObjectNotFound as error:
            raise NotFound(str(error)) from None
        return await self._follow(number, 0.0)

    async def _follow(self, job: Job | Rollback | str, wait_s: float) -> Job:
        job = job.job if isinstance(job, Rollback) else job
        if isinstance(job, Job) and job.finished:
            return job
        number = job if isinstance(job, str) else job.id
        before = Job(number, FREEING, False) if isinstance(job, str) else job
        if freeing := _FREEING_ID.fullmatch(number):
            for vid in freeing[1].split("-")[1:]:
                answer = await self._scoped_order(commands.Wait(vid=int(vid, 16), wait=round(1000 * wait_s)))
                if failure := answer.get("failure"):
                    return Job(number, FREEING, False, state=FAILED, reason=failure)
                if reason := answer.get("cancelled"):
                    return Job(number, FREEING, True, state=CANCELLED, reason=reason)
                if answer["left"]:
                    return Job(number, FREEING, False, *answer.get("progress", ()))
            return _ended(before, DONE)
        jobs = await self._jobs(wait_s, job=number)
        now = next((one for one in jobs if one.id == number), None)
        if now is not None:
            return (
                _ended(replace(now, total=before.total, unit=before.unit), now.state, now.reason)
                if now.finished
                else now
            )
        if isinstance(job, str):
            raise NotFound(f"there is no job {job!r:.60}")
        return _ended(job, FAILED, VANISHED)


def _ended(job: Job, state: str, reason: str = "") -> Job:
    return replace(job, finished=True, state=state, reason=reason, done=job.total if state == DONE else job.done)
