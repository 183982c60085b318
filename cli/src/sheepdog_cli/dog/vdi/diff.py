"""``dog vdi diff``: lists the ranges that differ between two snapshots."""

from __future__ import annotations

import sys
from dataclasses import asdict, astuple

from typer import Typer

from sheepdog.errors import SheepdogError
from sheepdog.toolkit.volume_info import decode_name
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, cluster
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import Session, misuse, reporting
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.dog.vdi.common import open_inode
from sheepdog_cli.dog.vdi.options import BaseSnapshot, Snapshot, VolumeName
from sheepdog_cli.sizes import format_size

app = Typer()


@app.command("diff", context_settings=classic("sFaprhT", forgotten="Fs"))
def diff(
    session: Session,
    name: VolumeName,
    newer: Snapshot = NO_SELECTOR,
    older: BaseSnapshot = NO_SELECTOR,
    raw: Raw = False,
    as_json: Json = False,
) -> None:
    """List the ranges that differ between two snapshots."""
    if not older or not newer:
        misuse("Specify the two snapshots to compare: -F for the older one, and -s for the newer one")
    base, snapshot = _resolve(session, name, older), _resolve(session, name, newer)
    api = cluster(session)
    with reporting(SheepdogError, f"Failed to compare the snapshots of {name}"):
        new, old = (api.get_snapshot((api_name(name), one)) for one in (snapshot, base))
        extents = api.changed_blocks(new, old)
    changed = sum(one.length for one in extents)
    if as_json:
        sizes = {"size": new.size_bytes, "from_size": old.size_bytes, "changed": changed}
        print_json({"name": name, "from": base, "snapshot": snapshot, **sizes, "ranges": list(map(asdict, extents))})
        return
    out = sys.stdout.write
    row = "{} {} {}\n" if raw else "{:>16} {:>16}  {}\n"
    if not raw:
        out(row.format("Offset", "Length", "Content"))
    for offset, length, zero in map(astuple, extents):
        out(row.format(offset, length, "zero" if zero else "data"))
    if not raw:
        out(f"{format_size(changed)} of {format_size(new.size_bytes)} changed\n")


def _resolve(session: Session, name: str, selector: Selector) -> str | int:
    """The tag or the id of an existing snapshot. A number is an id, or else a tag."""
    header = open_inode(session, name, selector, header_only=True).header
    return selector.snap_id if selector.snap_id and selector.snap_id == header.snap_id else decode_name(header.tag)
