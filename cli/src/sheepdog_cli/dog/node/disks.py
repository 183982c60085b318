"""``dog node md``: the disks of nodes."""

from __future__ import annotations

import os
import sys
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client import admin
from sheepdog.model.disk_classes import ANY
from sheepdog.model.drives import hardware_of
from sheepdog.model.node import Node
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli import devices
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.names import NO_NAMES, shown_names
from sheepdog_cli.dog.node import plugging
from sheepdog_cli.dog.node.health import getting, health
from sheepdog_cli.dog.node.info import percent
from sheepdog_cli.dog.node.plugging import disk_path
from sheepdog_cli.dog.options import AllNodes, Force, Json, Raw
from sheepdog_cli.dog.output import confirm_banner, print_json
from sheepdog_cli.dog.session import Session, fail, misuse, name_text
from sheepdog_cli.dog.values import parse_class
from sheepdog_cli.sheep.setup.addresses import is_own
from sheepdog_cli.sizes import format_size

app = Typer(
    name="md",
    help="List, add, remove, replace or grow disks.",
    context_settings=classic("aprAfhT", synopsis="[disks]", commas=True),
)

Disks = Annotated[str, Argument(metavar="<disks>")]
Class = Annotated[
    str | None, Option("--class", metavar="class", parser=parse_class, help="class of the disks (default: detected)")
]
GiveUp = Annotated[bool, Option("--lose-data", help="give up a disk that may have the only copy of data")]
Erase = Annotated[bool, Option("--erase", help="format blank devices and purge directories without asking")]


@app.command("info")
def info(
    session: Session,
    every: AllNodes = False,
    raw: Raw = False,
    as_json: Json = False,
    drives: Annotated[
        bool, Option("--drives", help="show failed disks, devices, models and serial numbers (default on a terminal)")
    ] = False,
) -> None:
    """Show the disks."""
    if drives and raw:
        misuse("The raw output has no drives; use --drives with --json")
    session.load_nodes()
    out, table = sys.stdout.write, not (raw or as_json)
    drives = drives or (table and sys.stdout.isatty())
    names = shown_names(session) if table and every else NO_NAMES
    if table:
        out("Id\tSize\tUsed\tAvail\tUse%\tPath" + "\tDrive" * drives + "\n")
    documents: list[dict[str, object]] = []
    for number, node in enumerate(session.nodes if every else (None,)):
        where = session.address if node is None else node.id.text
        if every and table:
            out(f"Node {number}:" + f" {names.node(where)}" * drives + "\n")
        disks = _disks(session, node)
        with getting("multi-disk"):
            report = health(session, node) if as_json or drives else {}
        classes, hardware = report.get("disk_classes", {}), hardware_of(report)
        for disk in disks:
            path = name_text(disk.path)
            if as_json:
                sizes = {"size": disk.size, "used": disk.used, "free": disk.free}
                documents.append({"node": where, "id": disk.number, **sizes, "path": path})
                documents[-1].update({"class": classes[path]} if path in classes else {})
                documents[-1].update(hardware[path].pack() if path in hardware else {})
            elif raw:
                share = percent(disk.used, disk.size)
                out(f"{where} {disk.number} {disk.size} {disk.used} {disk.free} {share}% {path}\n")
            else:
                columns = "".join(f"\t{format_size(size)}" for size in (disk.size, disk.used, disk.free))
                drive = f"\t{hardware.get(path, '-')}" * drives
                out(f"{disk.number:2d}{columns}\t{percent(disk.used, disk.size):3d}%\t{path}{drive}\n")
        for path, reason in report.get("failed", {}).items() if drives else ():
            if as_json:
                documents.append({"node": where, "path": path, "failure": reason})
                documents[-1].update(hardware[path].pack() if path in hardware else {})
            else:
                drive = f"was {hardware[path]}" if path in hardware else "-"
                out(f" -\tfailed\t-\t-\t   -\t{path}\t{drive}\n")
    if as_json:
        print_json(documents)


def _more_disks(session: Session, node: Node | None) -> list[admin.Disk]:
    """The disks from the health report, for a node with more than the 64 that fit into the answer to MD_INFO."""
    disks = health(session, node).get("disks", {})
    return [
        admin.Disk(number, free, size - free, os.fsencode(path))
        for number, (path, (size, free)) in enumerate(disks.items())
    ]


def _disks(session: Session, node: Node | None) -> list[admin.Disk]:
    with getting("multi-disk"):
        response = session.call(Op.MD_INFO, node=node, data_length=admin.MD_INFO_BYTES)
        if response.result == Result.INVALID_PARMS and (disks := _more_disks(session, node)):
            return disks
        return admin.unpack_disks(admin.expect(response).body)


@app.command("plug")
def plug(
    session: Session,
    disks: Disks,
    force: Force = False,
    give_up: GiveUp = False,
    disk_class: Class = None,
    erase: Erase = False,
) -> None:
    """Add disks: directories, or blank devices of this host."""
    variant = _class_variant(session, disk_class)
    paths = [disk_path(session.host, one) for one in disks.split(",")]
    paths = list(dict.fromkeys(os.path.realpath(one) if devices.is_device(one) else one for one in paths))
    found = plugging.check(session, paths)
    plugging.confirm(list(found.values()), force, erase)
    plugging.plug(session, paths, found, variant, give_up)


def _class_variant(session: Session, disk_class: str | None) -> bytes:
    if disk_class is not None and "disk_classes" not in health(session, None):
        fail("This sheep runs a release without disk classes; upgrade it, or omit --class")
    return b"" if disk_class is None else (disk_class or ANY).encode()


@app.command("unplug")
def unplug(session: Session, disks: Disks, force: Force = False, give_up: GiveUp = False) -> None:
    """Remove disks, and unmount those that Sheepdog has mounted."""
    paths = [plugging.named_disk(session, one) for one in disks.split(",")]
    if not force:
        confirm_banner("Caution! Recovery will be triggered after unplugging.")
    left_over = plugging.release(session, paths)  # from a drain that another host has started, for example
    if rest := [path for path in paths if path not in left_over]:
        plugging.change(session, Op.MD_UNPLUG, rest, give_up=give_up)
        if not plugging.release(session, rest) and not is_own(session.host):
            plugging.advise_release(session.host, rest)


@app.command("replace")
def replace(
    session: Session,
    old: Annotated[str, Argument(metavar="<old>")],
    new: Annotated[str, Argument(metavar="<new>")],
    force: Force = False,
    give_up: GiveUp = False,
    disk_class: Class = None,
    erase: Erase = False,
) -> None:
    """Replace a dead or working disk, named by path, device or serial number."""
    from sheepdog_cli.dog.node import replacing

    replacing.replace(session, old, new, _class_variant(session, disk_class), force, erase, give_up)


@app.command("grow")
def grow(session: Session) -> None:
    """Use the whole size of disks whose devices have grown."""
    from sheepdog_cli.dog.node import replacing

    replacing.grow(session)
