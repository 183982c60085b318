"""``dog cluster jobs``: the long work that is under way anywhere in the cluster, and how far it is."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence

from typer import Typer

from sheepdog.model.health import Job, all_jobs
from sheepdog.model.sizes import format_size
from sheepdog_cli.dog.cluster.ask_members import ask_members
from sheepdog_cli.dog.cluster.options import Watch
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, as_text, complain, fail, pad

WATCH_S = 2.0

app = Typer()


@app.command("jobs", context_settings=classic("aprhTw"))
def list_jobs(session: Session, watch: Watch = False, raw: Raw = False, as_json: Json = False) -> None:
    """Show long-running jobs and their progress."""
    session.load_nodes()
    while True:
        members = ask_members(session)
        if not any(member.health for member in members):
            fail("No sheep reported its jobs", EXIT_SYSTEM)
        _print(list(all_jobs(members).values()), raw=raw, as_json=as_json)
        for member in members:
            if member.health is None:
                complain(f"{member.name} does not answer")
        if not watch:
            return
        sys.stdout.flush()
        time.sleep(WATCH_S)
        session.load_nodes()


def _print(jobs: Sequence[Job], *, raw: bool, as_json: bool) -> None:
    if as_json:
        print_json([row._asdict() for row in jobs])
        return
    out = sys.stdout.write
    if raw:
        for row in jobs:
            out(as_text(f"{row.done} {row.total} {row.unit} {round(row.began)} {row.who} {row.what}") + "\n")
        return
    if not jobs:
        out("No jobs are running.\n")
        return
    out("   Done  Of           Since             Who                       What\n")
    for row in jobs:
        share = f"{100 * row.done // row.total:3d} %" if row.total else "?"
        size = str(row.total) if row.unit == "objects" else format_size(row.total)
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(row.began)) if row.began else ""
        out(f"{share:>7}  {size if row.total else '?':<12} {since:16}  {pad(row.who, 24)}  {as_text(row.what)}\n")
