"""``dog node list``: the members of the cluster."""

from __future__ import annotations

import sys

from typer import Typer

from sheepdog.model.node import VnodeMode
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.names import shown_names
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json, table
from sheepdog_cli.dog.session import Session

app = Typer()


@app.command("list", context_settings=classic("aprhT"))
def list_nodes(session: Session, raw: Raw = False, as_json: Json = False) -> None:
    """List the nodes."""
    session.load_nodes()
    if as_json:
        print_json(
            [
                {
                    "id": index,
                    "host": node.id.host,
                    "port": node.id.port,
                    "vnodes": node.vnodes,
                    "zone": node.zone,
                    "space": node.space,
                }
                | ({"disks": len(node.disks)} if session.mode is VnodeMode.DISK else {})
                for index, node in enumerate(session.nodes)
            ]
        )
        return
    if sys.stdout.isatty() and not raw:
        _print_with_names(session)
        return
    lines = []
    if not raw:
        lines.append("  Id   Host:Port         V-Nodes       Zone")
    for index, node in enumerate(session.nodes):
        if raw:
            lines.append(f"{index} {node.id.text} {node.vnodes} {node.zone}")
        else:
            lines.append(f"{index:4d}   {node.id.text:<20}\t{node.vnodes:2d}{node.zone:11d}")
    sys.stdout.write("".join(line + "\n" for line in lines))


def _print_with_names(session: Session) -> None:
    names = shown_names(session, {node.id.text: node.zone for node in session.nodes})
    rows = [("Id", "Name", "Host:Port", "V-Nodes", "Zone")]
    for index, node in enumerate(session.nodes):
        address = node.id.text
        rows.append((str(index), names.hostname(address) or "-", address, str(node.vnodes), names.zone(node.zone)))
    sys.stdout.writelines(f"{line}\n" for line in table(rows, "><<><"))
