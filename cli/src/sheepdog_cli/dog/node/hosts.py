"""``dog node maintenance``, ``drain``, ``remove`` and ``states`` (docs/maintenance.md)."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client.management import Client, NodeState
from sheepdog.errors import RequestError
from sheepdog.model.health import NO_ACTION, duration_text
from sheepdog.model.hosts import MAINTENANCE_DEFAULT_S, split_host
from sheepdog.model.jobs import FAILED
from sheepdog.model.rates import parse_seconds
from sheepdog.wire.results import Result
from sheepdog_cli.dog import management
from sheepdog_cli.dog.contact import resolve_member
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.names import shown_names
from sheepdog_cli.dog.node.plugging import advise_release, disk_path, mounted_at, unmount
from sheepdog_cli.dog.node.replicas import Replicas, replicas_of
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import Progress, print_json
from sheepdog_cli.dog.room import SpaceDryRun, print_plan
from sheepdog_cli.dog.session import EXIT_USAGE, Session, advise, complain, fail, misuse
from sheepdog_cli.sheep.setup.addresses import is_own

POLL_S = 0.5
EXPLAIN_S = 10.0  # between two health checks for problems that may delay a drain

Host = Annotated[str, Argument(metavar="<host>")]

app = Typer()


@app.command("maintenance")
def maintenance(
    session: Session,
    host: Host,
    switch: Annotated[str, Argument(metavar="<on|off>")],
    duration: Annotated[
        str | None, Option("--for", metavar="time", help="how long, such as 30m or 2h (default 1h, at most 24h)")
    ] = None,
    as_json: Json = False,
) -> None:
    """Keep the cluster from rebuilding the data of a host while it is down."""
    switch = switch.strip().lower()
    if switch not in ("on", "off") or (switch == "off" and duration is not None):
        misuse("Please specify either 'on', optionally with --for, or 'off'")
    seconds = MAINTENANCE_DEFAULT_S if duration is None else parse_seconds(duration)
    if seconds is None:
        fail(f"Invalid duration '{duration}': give a number with s, m or h, such as 90m", EXIT_USAGE)
    cluster, address = management.cluster(session), host_address(session, host)
    with failing(f"{'start' if switch == 'on' else 'end'} the maintenance of {host}"):
        nodes = cluster.start_maintenance(address, seconds) if switch == "on" else cluster.end_maintenance(address)
    _print(session, nodes, _maintenance_text, as_json=as_json)


def _maintenance_text(node: NodeState) -> str:
    if node.maintenance_s:
        now = "You can take it down now." if node.present else "It is down."
        return f"is in maintenance for {duration_text(node.maintenance_s)}. {now}"
    return "is not in maintenance." + ("" if node.present else " It is down, and the cluster does not wait for it.")


@app.command("drain")
def drain(
    session: Session,
    host: Host,
    disk: Annotated[
        str | None, Option("--disk", metavar="path", help="move the objects of this disk to the node's other disks")
    ] = None,
    cancel: Annotated[bool, Option("--cancel", help="let the host or disk store data again")] = False,
    no_wait: Annotated[bool, Option("--no-wait", help="return as soon as the drain has started")] = False,
    dry_run: SpaceDryRun = False,
    as_json: Json = False,
) -> None:
    """Move all data off a host or one of its disks, keeping the full redundancy."""
    cluster, address = management.cluster(session), host_address(session, host)
    if disk is not None:
        disk = mounted_at(disk_path(split_host(address)[0], disk), split_host(address)[0])
    what = host if disk is None else f"the disk {disk} of {host}"
    if dry_run:
        if cancel:
            misuse("--dry-run does not apply to --cancel")
        with failing(f"drain {what}"):
            print_plan(cluster.plan_drain(address, disk), as_json=as_json)
        return
    if cancel:
        with failing(f"cancel the drain of {what}"):
            nodes = cluster.cancel_drain(address, disk)
        _print(session, nodes, lambda _: "is not draining" + ("." if disk is None else f" {disk}."), as_json=as_json)
        return
    with failing(f"drain {what}"):
        nodes = cluster.drain_host(address) if disk is None else [cluster.drain_disk(address, disk)]
    if not no_wait:
        with failing(f"follow the drain of {what}, which continues"):
            nodes = _follow(cluster, nodes, disk, quiet=as_json)
    emptied = [disk.rstrip("/")] if disk and not nodes[0].draining_disk and is_own(split_host(address)[0]) else []
    if unmount(emptied, nodes[0].name):
        _print(session, nodes, lambda _: f"no longer uses {disk}. It is unmounted, also after a boot.", as_json=as_json)
        return
    _print(session, nodes, lambda node: _drain_text(node, disk), as_json=as_json)
    advise_release(host, [disk.rstrip("/")] if disk else [])


class Obstacles:
    """Reports each problem of the cluster once, while the user waits for data to move."""

    def __init__(self, cluster: Client, progress: Progress, what: str) -> None:
        self._cluster = cluster
        self._progress = progress
        self._what = what
        self._told: set[str] = set()
        self._due_s = time.monotonic() + EXPLAIN_S

    def tell(self) -> None:
        """Asks for the cluster's health, unless it has done so recently."""
        if time.monotonic() > self._due_s:
            self._due_s = time.monotonic() + EXPLAIN_S
            for finding in self._cluster.health().problems:
                if finding.severity and finding.advice != NO_ACTION and finding.about not in self._told:
                    self._told.add(finding.about)
                    self._progress.end()
                    complain(f"This may hold up {self._what}: {finding.text}")


def await_drain(cluster: Client, nodes: list[NodeState], disk: str | None, *, quiet: bool) -> list[NodeState]:
    """Returns the states of the nodes when their drain has ended, in whatever way."""
    progress = Progress(0, count=True)
    obstacles = Obstacles(cluster, progress, "the drain")
    ids = _job_ids(nodes, disk)
    while any(node.draining_disk if disk else node.draining and not node.drained for node in nodes):
        time.sleep(POLL_S)
        job = next((job for job in cluster.list_jobs() if job.id in ids and job.done < job.total), None)
        if job is not None and not quiet:
            progress.total = job.total
            progress.set(job.done)
        obstacles.tell()
        nodes = [state for node in nodes for state in cluster.node_states(node.name)]
    progress.set(progress.total)
    return nodes


def _job_ids(nodes: list[NodeState], disk: str | None) -> set[str]:
    return {f"{'drain' if disk is None else 'disk-drain'}-{node.name}" for node in nodes}


def _follow(cluster: Client, nodes: list[NodeState], disk: str | None, *, quiet: bool) -> list[NodeState]:
    """As ``await_drain``, but the command ends if the drain was cancelled or has failed."""
    nodes = await_drain(cluster, nodes, disk, quiet=quiet)
    if disk is None:
        cancelled = any(not (node.drained or node.gateway or node.removed) for node in nodes)
    else:
        cancelled = any(one.name == nodes[0].name and disk.rstrip("/") in one.disks for one in cluster.capacity().nodes)
    if cancelled:
        fail("The drain was cancelled before it had finished; see 'dog node states'")
    for job in cluster.list_jobs(finished=True) if disk is not None else ():
        if job.id in _job_ids(nodes, disk) and job.state == FAILED:
            fail(f"The drain has failed: {job.reason}")
    return nodes


def _drain_text(node: NodeState, disk: str | None) -> str:
    if disk is not None:
        return f"is draining {disk}." if node.draining_disk else f"no longer uses {disk}. You can unmount it."
    if node.removed:
        return "has been removed."
    if node.draining and not node.drained:
        return "is draining. 'dog cluster jobs' shows the progress."
    return f"{'is a gateway' if node.gateway else 'is drained'}. 'dog node remove {node.name}' takes it out."


@app.command("remove")
def remove(
    session: Session,
    host: Host,
    lost: Annotated[bool, Option("--lost", help="the host is down for good, and was not drained")] = False,
    force: Annotated[
        bool, Option("--force", help="even if clients use the host, or a lost one has the only copy of data")
    ] = False,
    as_json: Json = False,
) -> None:
    """Take a drained or lost host out of the cluster, with its vote and certificate."""
    address = host_address(session, host)
    with failing(f"remove {host}"):
        cluster = management.cluster(session)
        try:  # the refusal names the volumes whose newest writes may be lost
            nodes = cluster.remove_host(address, lost=lost, force=force and not lost)
        except RequestError as error:
            if not (lost and force and error.result == Result.HALT):
                raise
            complain(f"Warning: {error}")
            nodes = cluster.remove_host(address, lost=True, force=True)
    if not lost and nodes and nodes[0].given_up:
        complain(f"Warning: {nodes[0].given_up}")
    _print(
        session, nodes, lambda node: f"was removed{', and its certificate is revoked' * node.revoked}.", as_json=as_json
    )
    advise(
        "Run 'sheep leave' on that host. If you cannot, it keeps the cluster's secrets: 'dog cluster rotate authority'",
        "and 'dog cluster rotate secret' replace them.",
    )


@app.command("states")
def states(
    session: Session,
    host: Annotated[str | None, Argument(metavar="<host>")] = None,
    raw: Raw = False,
    as_json: Json = False,
) -> None:
    """List the nodes that are up, down, in maintenance, draining or removed."""
    address = None if host is None else host_address(session, host)
    with failing("list the nodes"):
        nodes = management.cluster(session).node_states(address)
    replicas = {} if raw and not as_json else replicas_of(session, nodes)
    if as_json:
        print_json([asdict(node) | replicas.get(node.name, Replicas())._asdict() for node in nodes])
    elif raw:
        for node in nodes:
            sys.stdout.write(f"{node.name} {node.zone} {','.join(_states(node))} {node.maintenance_s}\n")
    else:
        names = shown_names(session, {node.name: node.zone for node in nodes})
        rows = [("Node", "Zone", "State")]
        for node in nodes:
            name = node.name if node.removed else names.node(node.name)
            texts = (*_states(node).values(), *replicas.get(node.name, Replicas()).texts())
            rows.append((name, names.zone(node.zone), ", ".join(texts)))
        width, zones = max(len(row[0]) for row in rows), max(10, *(len(row[1]) for row in rows))
        sys.stdout.writelines(f"{name:{width}}  {zone:>{zones}}  {state}\n" for name, zone, state in rows)


def _states(node: NodeState) -> dict[str, str]:
    """The keyword and the text of each state that the node is in."""
    found = (
        (node.present, "up", "up"),
        (not node.present and not node.removed, "down", "down"),
        (node.removed, "removed", "removed"),
        (node.gateway, "gateway", "gateway"),
        (node.maintenance_s, "maintenance", f"in maintenance for {duration_text(node.maintenance_s)}"),
        (node.draining and not node.drained, "draining", "draining"),
        (node.drained, "drained", "drained"),
        (node.draining_disk, "draining-disk", f"draining {node.draining_disk}"),
    )
    return {keyword: text for applies, keyword, text in found if applies}


def host_address(session: Session, text: str) -> str:
    """A name is resolved here, because the operator's host may know other names than the sheep's."""
    host, port = split_host(text)
    if host.isdigit():
        fail(
            f"Give the address of node {host} from 'dog node list': ids change when a node joins or leaves", EXIT_USAGE
        )
    address = resolve_member(session, host)
    return address if port is None else f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def _print(session: Session, nodes: Sequence[NodeState], text: Callable[[NodeState], str], *, as_json: bool) -> None:
    if as_json:
        print_json([asdict(node) for node in nodes])
    else:
        names = shown_names(session)
        sys.stdout.writelines(f"{names.node(node.name)} {text(node)}\n" for node in nodes)
