"""``dog vdi move`` and ``flatten`` (docs/move.md)."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import Annotated

from typer import Option, Typer

from sheepdog.client.management import Client, Job
from sheepdog_cli.dog.following import follow
from sheepdog_cli.dog.management import api_name, cluster, failing
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.room import SpaceDryRun, print_plan
from sheepdog_cli.dog.session import Session, as_text, fail, misuse
from sheepdog_cli.dog.vdi.options import Copies, DiskClass, VolumeName

NoWait = Annotated[bool, Option("--no-wait", help="return as soon as the work has started")]

app = Typer()


@app.command("move")
def move(
    session: Session,
    shown: VolumeName,
    disk_class: DiskClass = None,
    redundancy: Copies = None,
    no_wait: NoWait = False,
    dry_run: SpaceDryRun = False,
    cancel: Annotated[bool, Option("--cancel", help="undo the move that is under way")] = False,
    as_json: Json = False,
) -> None:
    """Move a volume and its snapshots to another disk class or redundancy while it is in use."""
    if cancel:
        if disk_class is not None or redundancy is not None or dry_run:
            misuse("--cancel takes the volume back to where it was; omit --class, --copies and --dry-run")
        _cancel_move(cluster(session), shown, wait=not no_wait, as_json=as_json)
        return
    if disk_class is None and redundancy is None:
        misuse("Specify where the volume is to be moved, such as --class ssd or --copies 4:2")
    api, wanted = cluster(session), None if redundancy is None else str(redundancy)
    with failing(f"move {shown}"):
        volume = api.get_volume(api_name(shown))
        if dry_run:
            print_plan(api.plan_move(volume, disk_class=disk_class, redundancy=wanted), as_json=as_json)
            return
        job = api.move_volume(volume, disk_class=disk_class, redundancy=wanted)
    if not no_wait:
        with failing(f"follow the {job.what}"):
            job = follow(api, job, quiet=as_json)
            now = api.get_volume(volume)
        if wanted not in (None, now.redundancy):
            fail(f"Another command has replaced the move: {shown} has the redundancy {now.redundancy} now.")
    _print(job, as_json=as_json)


def _cancel_move(api: Client, shown: str, *, wait: bool, as_json: bool) -> None:
    with failing(f"cancel the move of {shown}"):
        jobs = api.cancel_move(api_name(shown))
    if wait:
        with failing(f"follow {shown} on its way back"):
            jobs = [follow(api, job, quiet=as_json) for job in jobs]
    if as_json:
        print_json([asdict(job) for job in jobs])
        return
    sys.stdout.write("The move is cancelled.\n" if jobs else f"{as_text(shown)} is not being moved.\n")
    for job in jobs:
        _print(job, as_json=False)


@app.command("flatten")
def flatten(
    session: Session,
    shown: VolumeName,
    no_wait: NoWait = False,
    dry_run: SpaceDryRun = False,
    cancel: Annotated[bool, Option("--cancel", help="stop the flattening; what it has copied stays")] = False,
    as_json: Json = False,
) -> None:
    """Copy the objects that a clone shares with its parent, while it is in use."""
    api = cluster(session)
    if cancel:
        if dry_run:
            misuse("--dry-run does not apply to --cancel")
        with failing(f"cancel the flattening of {shown}"):
            cancelled = api.cancel_flatten(api_name(shown))
        if as_json:
            print_json({"cancelled": cancelled})
        else:
            sys.stdout.write(
                "The flattening is cancelled.\n" if cancelled else f"{as_text(shown)} is not being flattened.\n"
            )
        return
    with failing(f"flatten {shown}"):
        volume = api.get_volume(api_name(shown))
        if dry_run:
            print_plan(api.plan_flatten(volume), as_json=as_json)
            return
        job = api.flatten_volume(volume)
    if not no_wait:
        with failing(f"follow the {job.what}"):
            job = follow(api, job, quiet=as_json)
    _print(job, as_json=as_json)


def _print(job: Job, *, as_json: bool) -> None:
    if as_json:
        print_json(asdict(job))
    else:
        outcome = "has finished." if job.finished else "has started. 'dog cluster jobs' shows the progress."
        sys.stdout.write(f"The {as_text(job.what)} {outcome}\n")
