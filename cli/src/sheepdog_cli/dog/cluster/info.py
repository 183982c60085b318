"""``dog cluster info``: status, defaults, and the members of every epoch."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Annotated, Any

from typer import Option, Typer

from sheepdog.client import admin
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.epochs import EpochLogEntry
from sheepdog.model.node import VnodeMode
from sheepdog.model.policy import redundancy_text
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.node.health import health
from sheepdog_cli.dog.options import Json, Raw, Verbose
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, describe

app = Typer()


@app.command("info", context_settings=classic("aprhvTd"))
def info(
    session: Session,
    diff: Annotated[bool, Option("-d", "--diff", help="show what changed from epoch to epoch")] = False,
    raw: Raw = False,
    verbose: Verbose = False,
    as_json: Json = False,
) -> None:
    """Show the cluster and its epochs."""
    session.load_nodes()
    try:
        slots = len(session.nodes)
        stat = admin.epoch_log(session.call, epoch=session.epoch, node_slots=slots, mode=session.mode)
    except TransportError, RequestError:
        raise Quit(EXIT_SYSTEM) from None
    newest = stat.entries[0] if stat.entries else None
    if stat.result == Result.SUCCESS:
        disabled = newest is not None and newest.disable_recovery
        status = "running, auto-recovery " + ("disabled" if disabled else "enabled")
    else:
        status = describe(stat.result)
    if as_json:
        _print_json(stat, status, session.mode is VnodeMode.DISK, health(session))
        return
    out = sys.stdout.write
    label = (lambda text: "") if raw else (lambda text: text)
    out(label("Cluster status: ") + status + "\n")
    if verbose:
        if stat.result != Result.SUCCESS or newest is None:
            out(label("Cluster store: ") + status + "\n")
        else:
            copies = redundancy_text(newest.copies, newest.copy_policy)
            out(label("Cluster store: ") + f"{newest.store} with {copies} redundancy policy\n")
            out(label("Cluster vnodes strategy: ") + ("auto\n" if newest.flags & admin.FLAG_AUTO_VNODES else "fixed\n"))
        out(label("Cluster vnode mode: ") + ("disk\n" if newest and newest.flags & admin.FLAG_DISK_MODE else "node\n"))
    else:
        out("\n")
    if stat.result == Result.WAIT_FOR_JOIN and not raw and sys.stdout.isatty():
        # Only on a terminal, because scripts expect the original's lines.
        out(f"Waiting for {', '.join(health(session).get('awaited', ())) or 'others'}\n\n")
    if newest is None:
        return
    if not raw:
        out(f"Cluster created at {time.asctime(time.localtime(newest.ctime >> 32))}\n\n")
        out("Epoch Time           Version [Host:Port:V-Nodes,,,]\n")
    member = "{0.id.text}:{0.vnodes}" + ("({1})" if session.mode is VnodeMode.DISK else "")
    for at, entry in enumerate(stat.entries):
        if diff:
            older = stat.entries[at + 1] if at + 1 < len(stat.entries) else None
            content = _difference(entry, older)
        else:
            content = ", ".join(member.format(node, len(node.disks)) for node in entry.nodes)
        if raw:
            out(f"{entry.time} {entry.epoch} [{content}]\n")
        else:
            when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(entry.time))
            out(f"{when} {entry.epoch:6d} [{content}]\n")


def _difference(entry: EpochLogEntry, older: EpochLogEntry | None) -> str:
    if older is None:
        return "formated" if entry.epoch == 1 else ""
    before = {node.id for node in older.nodes}
    after = {node.id for node in entry.nodes}
    changes = [f"+{node.id.text}" for node in entry.nodes if node.id not in before]
    changes += [f"-{node.id.text}" for node in older.nodes if node.id not in after]
    return ", ".join(changes)


def _print_json(stat: admin.ClusterStat, status: str, by_disk: bool, health: dict[str, Any]) -> None:  # Any: CBOR
    entries: Sequence[EpochLogEntry] = stat.entries
    document: dict[str, object] = {"status": status, "result": stat.result, "epoch": stat.epoch}
    if entries:
        newest = entries[0]
        document |= {
            "created": newest.ctime >> 32,
            "auto_recovery": not newest.disable_recovery,
            "store": newest.store,
            "redundancy": redundancy_text(newest.copies, newest.copy_policy),
            "vnodes": "auto" if newest.flags & admin.FLAG_AUTO_VNODES else "fixed",
            "vnode_mode": "disk" if newest.flags & admin.FLAG_DISK_MODE else "node",
            "strict": bool(newest.flags & admin.FLAG_STRICT),
            "locking": bool(newest.flags & admin.FLAG_USE_LOCK),
            "thin": bool(newest.flags & admin.FLAG_THIN),
        }
    if health.get("awaited"):
        document["awaited"] = health["awaited"]
    if health.get("codings"):
        document["redundancy_plugins"] = {
            redundancy_text(0, policy): plugin for policy, plugin in health["codings"].items()
        }
    document["epochs"] = [
        {
            "epoch": entry.epoch,
            "time": entry.time,
            "nodes": [
                {"host": node.id.host, "port": node.id.port, "vnodes": node.vnodes, "zone": node.zone}
                | ({"disks": len(node.disks)} if by_disk else {})
                for node in entry.nodes
            ],
        }
        for entry in entries
    ]
    print_json(document)
