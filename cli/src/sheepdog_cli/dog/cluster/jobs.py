"""``dog cluster jobs``: the long-running jobs of the whole cluster, and their progress."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Annotated

from typer import Option, Typer

from sheepdog.client import management
from sheepdog.model.health import JobProgress, all_jobs
from sheepdog.model.sizes import format_size
from sheepdog_cli.dog.cluster.ask_members import ask_members
from sheepdog_cli.dog.cluster.options import Watch
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.following import follow
from sheepdog_cli.dog.management import cluster, failing
from sheepdog_cli.dog.names import shown_names
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import minute_text, print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, as_text, column_width, complain, fail, misuse, pad

WATCH_S = 2.0

app = Typer()


@app.command("jobs", context_settings=classic("aprhTw"))
def list_jobs(
    session: Session,
    watch: Watch = False,
    raw: Raw = False,
    everything: Annotated[bool, Option("--all", help="with ids and states, and the jobs of the last day")] = False,
    wait: Annotated[
        str | None, Option("--wait", metavar="ID", help="follow that job; exit with 0 if it is done")
    ] = None,
    cancel: Annotated[str | None, Option("--cancel", metavar="ID", help="cancel that job")] = None,
    resume: Annotated[
        str | None, Option("--resume", metavar="ID", help="continue a cancelled deletion, conversion or expiry")
    ] = None,
    as_json: Json = False,
) -> None:
    """Show, follow or cancel long-running jobs."""
    if sum((watch, everything, wait is not None, cancel is not None, resume is not None)) > 1:
        misuse("Choose one of -w, --all, --wait, --cancel and --resume")
    if everything:
        with failing("list the jobs"):
            _print_states(cluster(session).list_jobs(finished=True), raw=raw, as_json=as_json)
    elif wait is not None:
        with failing(f"follow the job {wait}"):
            api = cluster(session)
            _print_states([follow(api, api.get_job(wait.strip()), quiet=as_json or raw)], raw=raw, as_json=as_json)
    elif cancel is not None:
        with failing(f"cancel the job {cancel}"):
            _print_states([cluster(session).cancel_job(cancel.strip())], raw=raw, as_json=as_json)
    elif resume is not None:
        with failing(f"resume the job {resume}"):
            _print_states([cluster(session).resume_job(resume.strip())], raw=raw, as_json=as_json)
    else:
        _list(session, watch=watch, raw=raw, as_json=as_json)


def _print_states(jobs: Sequence[management.Job], *, raw: bool, as_json: bool) -> None:
    if as_json:
        print_json([asdict(job) for job in jobs])
        return
    width = max((len(job.id) for job in jobs), default=0)
    lines = (
        [] if raw else [f"{'Id':<{width}}  State      Done  Since             What" if jobs else "There are no jobs."]
    )
    for job in jobs:
        share = f"{100 * job.done // job.total} %" if job.total and not job.finished else ""
        what = job.what if not job.reason or job.reason in job.what else f"{job.what}: {job.reason}"
        columns = f"{job.id:<{width}}  {job.state:<9} {share:>5}  {_since(job.began):16}  {what}"
        lines.append(f"{job.id} {job.state} {job.done} {job.total} {round(job.began)} {what}" if raw else columns)
    sys.stdout.write("".join(f"{as_text(line)}\n" for line in lines))


def _since(began: float) -> str:
    return minute_text(began) if began else ""


def _list(session: Session, *, watch: bool, raw: bool, as_json: bool) -> None:
    """Asks each member, which also works while the cluster waits, and with older releases."""
    session.load_nodes()
    while True:
        members = ask_members(session)
        if not any(member.health for member in members):
            fail("No sheep reported its jobs", EXIT_SYSTEM)
        jobs = all_jobs(members)
        if jobs and not (raw or as_json):
            named = shown_names(session).within
            jobs = {number: job._replace(what=named(job.what), who=named(job.who)) for number, job in jobs.items()}
        _print(jobs, raw=raw, as_json=as_json)
        for member in members:
            if member.health is None:
                complain(f"{member.name} does not answer")
        if not watch:
            return
        sys.stdout.flush()
        time.sleep(WATCH_S)
        session.load_nodes()


def _print(by_id: Mapping[str, JobProgress], *, raw: bool, as_json: bool) -> None:
    jobs = by_id.values()
    if as_json:
        print_json([{**row._asdict(), "id": number} for number, row in by_id.items()])
        return
    out = sys.stdout.write
    if raw:
        for row in jobs:
            out(as_text(f"{row.done} {row.total} {row.unit} {round(row.began)} {row.who} {row.what}") + "\n")
        return
    if not jobs:
        out("No jobs are running.\n")
        return
    width = column_width((row.who for row in jobs), 24)
    out(f"   Done  Of           Since             {'Who':{width}}  What\n")
    for row in jobs:
        share = f"{100 * row.done // row.total:3d} %" if row.total else "?"
        size = str(row.total) if row.unit == "objects" else format_size(row.total)
        since = _since(row.began)
        out(f"{share:>7}  {size if row.total else '?':<12} {since:16}  {pad(row.who, width)}  {as_text(row.what)}\n")
