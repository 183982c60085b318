"""``dog cluster thin``: shows whether the cluster is thin, or converts it while it runs."""

from __future__ import annotations

import sys
import time
from typing import Any

from typer import Typer

from sheepdog.client import admin
from sheepdog.client.management import SheepTooOld
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.node import Node
from sheepdog.model.plural import plural
from sheepdog.wire.extensions import THIN, ThinOrder
from sheepdog.wire.results import Result
from sheepdog_cli.dog import management
from sheepdog_cli.dog.cluster.ask_members import ask_members
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.options import Force, Json
from sheepdog_cli.dog.output import QUESTION, Progress, confirm, print_json
from sheepdog_cli.dog.room import SpaceDryRun, print_plan
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, complain, decode_map, describe, fail, reporting

ANSWER_BYTES_MAX = 1 << 20
POLL_S = 0.2
WORKING_BYTES = 16 << 20  # of one node
AGAIN = "run 'dog cluster thin convert' again to continue"

app = Typer(name="thin", help="Show whether the cluster is thin, or convert it.", context_settings=classic("afphT"))


@app.callback(invoke_without_command=True)
@app.command("status")
def show_status(session: Session, as_json: Json = False) -> None:
    """Show the kind of cluster, and the progress of a conversion (default)."""
    session.load_nodes()
    _report(session, as_json=as_json)


@app.command("convert")
def convert(session: Session, force: Force = False, dry_run: SpaceDryRun = False, as_json: Json = False) -> None:
    """Convert a classic cluster while it runs; can be interrupted and repeated."""
    session.load_nodes()
    _check_room(session, dry_run=dry_run, as_json=as_json)
    if dry_run:
        return
    _convert(session, force=force)
    if _report(session, as_json=as_json):
        fail(f"The conversion is not complete. See 'dog cluster health' and the logs of these nodes, then {AGAIN}")


def _report(session: Session, *, as_json: bool) -> int:
    """Prints the kind of cluster, and returns how many objects are left to move."""
    thin = _ask(session, ThinOrder.STATUS)["thin"]
    left = {node.id.text: _ask(session, ThinOrder.STATUS, node)["left"] if thin else 0 for node in session.nodes}
    if as_json:
        print_json({"thin": thin, "objects_left": left})
    elif not thin:
        sys.stdout.write("The cluster is classic. 'dog cluster thin convert' converts it.\n")
    else:
        sys.stdout.write("The cluster is thin.\n")
        for name, count in left.items():
            if count:
                sys.stdout.write(f"{name} has {plural(count, 'object')} left to move.\n")
    return sum(left.values())


def _check_room(session: Session, *, dry_run: bool, as_json: bool) -> None:
    """A node removes each file when it has copied it, so it needs room only for the objects that it copies at once."""
    with failing("convert the cluster"):
        try:
            if dry_run or not _ask(session, ThinOrder.STATUS)["thin"]:
                plan = management.cluster(session).plan_copy(WORKING_BYTES * len(session.nodes), redundancy="1")
                if dry_run:
                    print_plan(plan, as_json=as_json)
        except SheepTooOld:
            if dry_run:
                raise


def _convert(session: Session, *, force: bool) -> None:
    with reporting((RequestError, TransportError), "Failed to get cluster information", EXIT_SYSTEM):
        info = admin.cluster_info(session.call)
    if info.disable_recovery:
        fail("Recovery moves the objects, and it is disabled. Run 'dog cluster recover enable' first")
    if not info.flags & admin.FLAG_THIN and not force:
        confirm(f"The conversion cannot be undone.\n{QUESTION}")
    if refused := _ask(session, ThinOrder.CONVERT).get("refused"):
        fail(f"Failed to convert the cluster: {refused}")
    progress, paused = Progress(0, count=True), False
    while True:
        session.load_nodes()
        recoveries = [(member.health or {}).get("recovery", {}) for member in ask_members(session)]
        active = [recovery for recovery in recoveries if recovery.get("active")]
        left = sum(recovery["total"] - recovery["finished"] for recovery in active)
        progress.total = max(progress.total, sum(recovery["total"] for recovery in active))
        if not paused and (paused := any(recovery.get("paused") for recovery in active)):
            progress.end()
            complain("Paused: a disk is nearly full. Free some space; the conversion continues by itself")
        if not active:
            progress.set(progress.total)
            return
        progress.set(min(progress.total - left, max(progress.total - 1, 0)))
        time.sleep(POLL_S)


def _ask(session: Session, order: ThinOrder, node: Node | None = None) -> dict[str, Any]:  # Any: CBOR values
    name = session.address if node is None else node.id.text
    try:
        response = session.call(THIN, node=node, variant=bytes([order]), data_length=ANSWER_BYTES_MAX)
    except TransportError:
        fail(f"{name} does not answer; when it does, {AGAIN}", EXIT_SYSTEM)
    if response.result == Result.INVALID_PARMS:
        fail(f"{name} does not know thin clusters. Upgrade and restart it first")
    answer = decode_map(response.body) if response.result == Result.SUCCESS else None
    if answer is None:
        fail(f"{name}: {describe(response.result)}", EXIT_SYSTEM)
    return answer
