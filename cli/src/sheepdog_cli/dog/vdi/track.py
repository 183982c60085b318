"""``dog vdi track``: where an object belonged in each epoch."""

from __future__ import annotations

import sys

from typer import Typer

from sheepdog.client import admin
from sheepdog.client.placing import Locator
from sheepdog.model.ids import data_oid, format_oid
from sheepdog.model.ring import Ring
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, complain, describe, ending
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import open_inode
from sheepdog_cli.dog.vdi.objects import check_index
from sheepdog_cli.dog.vdi.options import Index, Oid, Snapshot, VolumeName
from sheepdog_cli.dog.vdi.placing import locator_of, ring_of

app = Typer()


@app.command("track", context_settings=classic("isaphoT", forgotten="s"))
def track(
    session: Session,
    shown: VolumeName,
    index: Index = None,
    selector: Snapshot = NO_SELECTOR,
    given: Oid = None,
    as_json: Json = False,
) -> None:
    """Show where an object was in each epoch."""
    session.load_nodes()
    check_index(index)
    inode = open_inode(session, shown, selector, then="FATAL: no inode objects")
    header = inode.header
    vid, count = header.vdi_id, len(session.nodes)
    if given is not None:
        oid = given
        heading = f"Tracking the object {format_oid(oid)} (the inode vid 0x{vid:x}) with {count} nodes"
    elif index is not None:
        owner = inode.map.get(index)
        oid = data_oid(owner, index) if owner else 0
        heading = f"Tracking the object {format_oid(oid)} (the inode vid 0x{vid:x} idx {index}) with {count} nodes"
    else:
        oid = inode.oid
        heading = f"Tracking the inode object 0x{vid:x} with {count} nodes"
    with ending(None, EXIT_SYSTEM):
        stat = admin.epoch_log(session.call, epoch=session.epoch, node_slots=count, mode=session.mode)
    if stat.result != Result.SUCCESS:
        complain(f"Response's result: {describe(stat.result)}")
        raise Quit(EXIT_SYSTEM)
    locator = locator_of(session)
    copies, policy = locator.redundancy_of(oid, header)
    places = [
        (entry.epoch, _places(locator, ring_of(locator, entry.nodes, entry.epoch), oid, copies, policy))
        for entry in stat.entries
    ]
    if as_json:
        print_json(
            {
                "oid": format_oid(oid),
                "copies": copies,
                "epochs": [{"epoch": epoch, "nodes": nodes} for epoch, nodes in places],
            }
        )
        return
    out = sys.stdout.write
    out(heading + "\n")
    for epoch, nodes in places:
        out(f"\nobj {format_oid(oid)} locations at epoch {epoch}, copies = {copies}\n" + "-" * 51 + "\n")
        out("".join(node + "\n" for node in nodes))


def _places(locator: Locator, ring: Ring, oid: int, copies: int, policy: int) -> list[str]:
    if len(ring.storage) < copies and not ring.vacancies.kept:
        return [node.id.text for node in ring.storage]
    return [node.id.text for node in locator.nodes_of(ring, oid, copies, policy)]
