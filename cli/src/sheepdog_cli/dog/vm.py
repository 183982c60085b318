"""``dog vm list``: the working volumes, with their space and the hosts on which they are in use."""

from __future__ import annotations

import os
import sys
from typing import NamedTuple

from typer import Typer

from sheepdog.client.management import Volume
from sheepdog.errors import SheepdogError
from sheepdog.model.attachments import Attachments
from sheepdog.toolkit.volume_info import encode_name
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import cluster
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import Session, complain, fail, name_text, pad
from sheepdog_cli.dog.vdi.attach import document
from sheepdog_cli.dog.vdi.listing import escaped
from sheepdog_cli.sizes import format_size

app = Typer(name="vm")


class _Row(NamedTuple):
    name: bytes
    vid: int
    size_bytes: int
    allocated_bytes: int
    shared_bytes: int
    hosts: list[str]
    attached: Attachments | None


@app.command("list", context_settings=classic("aprhT"))
def list_volumes(session: Session, raw: Raw = False, as_json: Json = False) -> None:
    """List the volumes, their space, and the hosts on which they are in use."""
    try:
        usage, volumes = cluster(session).usage(), cluster(session).list_volumes()
    except SheepdogError as error:
        fail(f"Failed to find out where volumes are in use: {error}", error.exit_code)
    rows = [_row(one, usage.hosts.get(one.vid, [])) for one in volumes if one.state != "unavailable"]
    if as_json:
        print_json([_document(row) for row in rows])
    elif raw:
        sys.stdout.writelines(map(_raw_line, rows))
    else:
        _print_table(rows)
    if usage.silent:
        complain(
            f"The clients of {', '.join(usage.silent)} are not listed: the node is down or runs an older release; "
            "see 'dog cluster health'"
        )


def _row(volume: Volume, hosts: list[str]) -> _Row:
    own, shared = volume.allocated_bytes or 0, volume.shared_bytes or 0
    return _Row(encode_name(volume.name), volume.vid, volume.size_bytes, own, shared, hosts, volume.attachments)


def _document(row: _Row) -> dict[str, object]:
    return {
        "name": os.fsdecode(row.name),
        "vid": f"{row.vid:x}",
        "size": row.size_bytes,
        "allocated": row.allocated_bytes,
        "shared": row.shared_bytes,
        "hosts": list(row.hosts),
        "attachments": document(row.attached),
    }


def _raw_line(row: _Row) -> str:
    sizes = f"{row.size_bytes} {row.allocated_bytes} {row.shared_bytes}"
    return f"{escaped(name_text(row.name))} {sizes} {','.join(row.hosts) or '-'}\n"


def _print_table(rows: list[_Row]) -> None:
    width = max([len("Name"), *(len(row.name) for row in rows)])
    sys.stdout.write(f"{'Name':{width}}  {'Size':>7}  {'Allocated':>9}  {'Shared':>7}  Status\n")
    for row in rows:
        size, own, shared = (format_size(one) for one in (row.size_bytes, row.allocated_bytes, row.shared_bytes))
        status = f"in use on {', '.join(row.hosts)}" if row.hosts else "not in use"
        if row.attached is not None:
            status += f"; attached to {', '.join(row.attached.hosts) or 'no host'}"
        sys.stdout.write(f"{pad(name_text(row.name), width)}  {size:>7}  {own:>9}  {shared:>7}  {status}\n")
