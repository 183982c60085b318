"""Follows a job on the terminal."""

from __future__ import annotations

from dataclasses import replace

from sheepdog.client.management import Client, Job
from sheepdog_cli.dog.node.hosts import Obstacles
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.session import complain


def follow(api: Client, job: Job, *, quiet: bool) -> Job:
    """Waits for the job and returns it. Meanwhile it shows the progress, and what may delay the job."""
    progress, told = Progress(0, count=True), {job.what}
    obstacles = Obstacles(api, progress, f"the {job.what}")

    def show(now: Job) -> None:
        if now.done < now.total and not quiet:
            progress.total = now.total
            progress.set(now.done)
        if now.what not in told:
            told.add(now.what)
            progress.end()
            complain(f"In progress: the {now.what}")
        obstacles.tell()

    finished = api.wait(job, show)
    progress.set(progress.total)
    return replace(finished, what=job.what)
