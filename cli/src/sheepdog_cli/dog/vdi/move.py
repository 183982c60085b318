"""``dog vdi move`` (docs/disk-classes.md#move-a-volume)."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import Annotated

from typer import Option, Typer

from sheepdog.client.management import Job
from sheepdog_cli.dog.management import api_name, cluster, failing
from sheepdog_cli.dog.node.hosts import Obstacles
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import Progress, print_json
from sheepdog_cli.dog.session import Session, misuse
from sheepdog_cli.dog.vdi.options import DiskClass, VolumeName

app = Typer()


@app.command("move")
def move(
    session: Session,
    shown: VolumeName,
    disk_class: DiskClass = None,
    no_wait: Annotated[bool, Option("--no-wait", help="return as soon as the move has started")] = False,
    as_json: Json = False,
) -> None:
    """Move a volume and its snapshots to another disk class while it is in use."""
    if disk_class is None:
        misuse("Specify where the volume is to be moved, such as --class ssd")
    api = cluster(session)
    with failing(f"move {shown}"):
        job = api.move_volume(api_name(shown), disk_class=disk_class)
    if not no_wait:
        progress = Progress(0, count=True)
        obstacles = Obstacles(api, progress, "the move")

        def show(now: Job) -> None:
            if now.done < now.total and not as_json:
                progress.total = now.total
                progress.set(now.done)
            obstacles.tell()

        with failing(f"follow the move of {shown}, which continues"):
            job = api.wait(job, show)
        progress.set(progress.total)
    if as_json:
        print_json(asdict(job))
    else:
        outcome = "has finished." if job.finished else "has started. 'dog cluster jobs' shows the progress."
        sys.stdout.write(f"The {job.what} {outcome}\n")
