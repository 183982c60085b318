"""Lists long work, and follows its progress."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

from sheepdog.management.base import PAGE_BYTES, Operations
from sheepdog.management.errors import NotFound
from sheepdog.management.records import Job, Rollback

FREEING = "freeing what was deleted"
_FREEING_ID = re.compile(r"free((?:-[0-9a-f]{1,6}){0,1000})")


def freeing_job(*vids: int) -> Job:
    """The job that frees deleted volumes and snapshots. A vid of 0 stands for nothing."""
    return Job("free" + "".join(f"-{vid:x}" for vid in vids[:1000] if vid), FREEING, finished=not any(vids))


class JobOperations(Operations):
    """The operations on jobs."""

    async def list_jobs(self) -> list[Job]:
        """Returns the work in progress, as ``dog cluster jobs`` lists it: backups, imports, recovery and so on."""
        self._check_unrestricted()
        return await self._jobs(0.0)

    async def _jobs(self, wait_s: float) -> list[Job]:
        await self._check_tenants()
        answer = await self._scoped_order("jobs", room=PAGE_BYTES, wait=round(1000 * wait_s))
        return [Job(finished=False, **fields) for fields in answer["jobs"]]

    async def get_job(self, job: Job | Rollback | str) -> Job:
        """Returns the present state of a job, which is given as a record, as the result of a rollback, or by its id.

        :raises NotFound: no job with that id is in progress. A record, or the id of a deletion, never raises this.
        """
        return await self._follow(job, 0.0)

    async def wait(self, job: Job | Rollback | str, progress: Callable[[Job], object] | None = None) -> Job:
        """Returns a job when it has finished. The job goes on if the caller stops waiting.

        :param progress: is called with the job's state about once a second.
        """
        while not (job := await self._follow(job, 1.0)).finished:
            if progress is not None:
                progress(job)
        return job

    async def _follow(self, job: Job | Rollback | str, wait_s: float) -> Job:
        job = job.job if isinstance(job, Rollback) else job
        if isinstance(job, Job) and job.finished:
            return job
        number = job if isinstance(job, str) else job.id
        if freeing := _FREEING_ID.fullmatch(number):
            now = None
            for vid in freeing[1].split("-")[1:]:
                answer = await self._scoped_order("wait", vid=int(vid, 16), wait=round(1000 * wait_s))
                if answer["left"]:
                    now = Job(number, FREEING, False, *answer.get("progress", ()))
                    break
            job = Job(number, FREEING, False) if isinstance(job, str) else job
        else:
            now = next((one for one in await self._jobs(wait_s) if one.id == number), None)
        if now is not None:
            return now
        if isinstance(job, str):
            raise NotFound(f"no job {job!r:.60} is in progress")
        return replace(job, finished=True, done=job.total)
