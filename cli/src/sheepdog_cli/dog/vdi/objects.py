"""``dog vdi object``: which objects a vdi has, and where they are."""

from __future__ import annotations

import os
import sys
from typing import Annotated

from typer import Argument, Typer

from sheepdog.errors import ProtocolError, TransportError
from sheepdog.model.ids import data_oid, format_oid
from sheepdog.model.inode import INODE_BYTES, InodeHeader, allocated, map_view, refs_view
from sheepdog.model.node import Node
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_FAILURE, Quit, Session, complain, describe, fail, name_text
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import open_inode
from sheepdog_cli.dog.vdi.options import Index, Snapshot, VolumeName
from sheepdog_cli.dog.vdi.placing import locator_of, ring_of

INDEX_LIMIT = 1 << 32

app = Typer(
    name="object",
    help="Inspect the objects of a volume.",
    context_settings=classic("isaphT", synopsis="<vdiname>", forgotten="s"),
)


def check_index(index: int | None) -> None:
    """:raises Quit: no volume can have that index; the error was printed on stdout."""
    if index is not None and index >= INDEX_LIMIT:
        sys.stdout.write("The offset is too large!\n")
        raise Quit(EXIT_FAILURE)


@app.command("location")
def location(
    session: Session, name: VolumeName, index: Index = None, selector: Snapshot = NO_SELECTOR, as_json: Json = False
) -> None:
    """Show which nodes hold an object."""
    session.load_nodes()
    check_index(index)
    inode = open_inode(session, name, selector, then="FATAL: no inode objects")
    header = inode.header
    count = len(session.nodes)
    out = sys.stdout.write
    oid = inode.oid
    if index is not None:
        owner = inode.map.get(index) if index < header.objects else 0
        if not owner:
            out(f"The inode object 0x{header.vdi_id:x} idx {index} is not allocated\n")
            return
        oid = data_oid(owner, index)
    locator = locator_of(session)
    ring = ring_of(locator, session.nodes, session.epoch)
    copies, policy = locator.redundancy_of(oid, header)
    wanted = [node.id.text for node in locator.nodes_of(ring, oid, copies, policy)]
    if as_json:
        answers = {node.id.text: _has(session, node, oid) for node in session.nodes}
        print_json({"oid": format_oid(oid), "copies": copies, "nodes": answers, "placement": wanted})
        return
    if index is None:
        out(f"Looking for the inode object 0x{header.vdi_id:x} with {count} nodes\n\n")
    else:
        out(
            f"Looking for the object {format_oid(oid)} (vid 0x{header.vdi_id:x} idx {index}, "
            f"{copies} copies) with {count} nodes\n\n"
        )
    for node in session.nodes:
        has = _has(session, node, oid)
        if has is not None:
            verb = "has" if has else "doesn't have"
            out(f"{node.id.text} {verb} the object\n")
    storing = sum(1 for node in session.nodes if node.vnodes)
    out("\n")
    if copies > storing:
        out(
            f"Because number of nodes ({storing}) is less than number of copies ({copies}), "
            "the object should be located at every nodes.\n"
        )
        return
    out("According to sheepdog algorithm, the object should be located at:\n")
    out(" ".join(wanted) + "\n")


def _has(session: Session, node: Node, oid: int) -> bool | None:
    """Whether the node has the object; None after saying on stderr why that is unknown."""
    try:
        result: int = session.call(Op.EXIST, node=node, oid=oid, epoch=session.epoch).result
    except TransportError:
        return None
    if result in (Result.SUCCESS, Result.NO_OBJ):
        return result == Result.SUCCESS
    if result in (Result.OLD_NODE_VER, Result.NEW_NODE_VER):
        complain("The node list has changed: please try again")
    else:
        complain(f"{node.id.text}: hit an unexpected error ({describe(result)})")
    return None


@app.command("map")
def show_map(
    session: Session, name: VolumeName, index: Index = None, selector: Snapshot = NO_SELECTOR, as_json: Json = False
) -> None:
    """Show which objects are allocated."""
    check_index(index)
    inode = open_inode(session, name, selector, then=f"FATAL: {name} not found")
    rows = inode.map.items() if index is None else iter([(index, inode.map.get(index))])
    if as_json:
        print_json([{"index": at, "vid": f"{vid:x}"} for at, vid in rows])
        return
    sys.stdout.write("Index       VID\n")
    for at, vid in rows:
        sys.stdout.write(f"{at:08d} {vid:8x}\n")


@app.command("dump-inode")
def dump_inode(path: Annotated[str, Argument(metavar="<file>")]) -> None:
    """Print an inode object from a file."""
    try:
        handle = open(path, "rb")  # noqa: SIM115  its two errors have two messages
    except OSError as error:
        fail(f"failed to open inode object file: {os.strerror(error.errno or 0)}")
    try:
        with handle:
            buffer = handle.read(INODE_BYTES)
        if len(buffer) < INODE_BYTES:
            raise OSError(0, "")
        header = InodeHeader.unpack(buffer)
    except (OSError, ProtocolError) as error:
        number = error.errno if isinstance(error, OSError) else 0
        fail(f"failed to read inode object file: {os.strerror(number or 0)}")
    out = sys.stdout.write
    out(f"name: {name_text(header.name)}\ntag: {name_text(header.tag)}\n")
    for field in ("create_time", "snap_ctime", "vm_clock_nsec"):
        out(f"{field}: {getattr(header, field):x}\n")
    numbers = ("vdi_size", "vm_state_size", "copy_policy", "store_policy", "nr_copies", "block_size_shift", "snap_id")
    for field in numbers:
        out(f"{field}: {getattr(header, field)}\n")
    for field in ("vdi_id", "parent_vdi_id"):
        out(f"{field}: {getattr(header, field):x}\n")
    out(f"btree_counter: {header.btree_counter}\ndata_vdi_id:\n")
    owned = list(allocated(map_view(buffer)))
    for index, vid in owned:
        out(f"{index}: {vid:x}\n")
    out("gref:\n")
    references = refs_view(buffer)
    for index, vid in owned:
        out(f"{index}: {vid:x}, {references[2 * index]}, {references[2 * index + 1]}\n")
