"""``dog vdi list``.

A volume that is currently unreadable has a row too, marked with ``!``. It shows ``unavailable`` or ``lost`` in place of
the creation time, and its sizes are unknown. Encrypted volumes have an ``e``, and the size that guests see. A terminal
gets the bytes that a thin cluster really stores, in place of the original's count of objects. A narrow one gets
fewer columns.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from typer import Typer

from sheepdog.client.absence import AbsentVdi
from sheepdog.client.volume import ObjectReadError
from sheepdog.model.ids import index_of, is_data
from sheepdog.model.labels import matches
from sheepdog.model.overlays import owner_of
from sheepdog.model.policy import redundancy_text
from sheepdog.model.settings import WRITE_BACK, WRITE_THROUGH
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import minute_text, print_json, table
from sheepdog_cli.dog.session import EXIT_FAILURE, Quit, Session, column_width, complain, name_bytes, name_text, pad
from sheepdog_cli.dog.terminal import cells, columns
from sheepdog_cli.dog.vdi.common import flag_of
from sheepdog_cli.dog.vdi.encrypted import with_payloads
from sheepdog_cli.dog.vdi.options import Labels, Oid, OptionalName
from sheepdog_cli.dog.vdi.selection import known, wanted, write_back_volumes
from sheepdog_cli.dog.vdi.space import TERMINAL_WAIT_MS, Spaces, add_classes, add_space, measured, space_cells
from sheepdog_cli.dog.vdi.walk import WalkedVdi, absent, walk
from sheepdog_cli.sizes import format_size

HEADING = "  Name        Id    Size    Used  Shared    Creation time   VDI id  Copies  Tag   Block Size Shift\n"
THIN_HEADING = HEADING.replace("    Used  Shared", "      Used Exclusive")

NAME_WIDTH, TAG_WIDTH = 8, 13
DISPENSABLE = ("VDI id", "Shared", "Exclusive", "Created", "Copies")  # a narrow terminal loses them in this order

app = Typer()


class _Row(NamedTuple):
    """A line of the list, whose name and tag are not padded yet. Of a raw line, ``start`` has everything."""

    start: str
    name: str = ""
    middle: tuple[str, ...] = ()  # the cells from Id to Copies
    tag: str = ""
    shift: int = 0

    def line(self, name_width: int, tag_width: int, space_width: int) -> str:
        if not self.middle:
            return self.start
        middle = "{:>5} {:>7} {:>{width}} {:>{width}} {:16}  {:>7} {:>6}".format(*self.middle, width=space_width)
        return f"{self.start}{pad(self.name, name_width)} {middle} {pad(self.tag, -tag_width)} {self.shift:3d}\n"


@app.command("list", context_settings=classic("aprhoT"))
def list_volumes(
    session: Session,
    given: OptionalName = None,
    oid: Oid = None,
    label: Labels = None,
    raw: Raw = False,
    as_json: Json = False,
) -> None:
    """List volumes and snapshots."""
    name = None if given is None else name_bytes(given)
    spaces = measured(session, TERMINAL_WAIT_MS) if sys.stdout.isatty() and not (raw or as_json) else None
    heading = "" if raw or as_json else HEADING if spaces is None else THIN_HEADING
    aligned = bool(heading) and sys.stdout.isatty()  # the widths are known only at the end
    if not aligned:
        sys.stdout.write(heading)
    rows: list[_Row] = []
    space_width = 7 if spaces is None else 9

    def show(row: _Row) -> None:
        if aligned:
            rows.append(row)
        else:
            sys.stdout.write(row.line(NAME_WIDTH, TAG_WIDTH, space_width))

    if oid is not None and not is_data(oid):
        raise Quit(EXIT_FAILURE)
    asked = wanted(label)
    labelled = known(session) if as_json or asked else {}
    cached = write_back_volumes(session) if as_json else set()
    documents = []
    unread: dict[int, ObjectReadError] = {}
    vdis = walk(session, name=name, maps=True, entries=oid is not None, unread=unread)
    for walked, payload in with_payloads(session, vdis):
        if name is not None and walked.header.name != name:
            continue
        if oid is not None and (index_of(oid), owner_of(oid)) not in walked.items():
            continue
        its = labelled.get(walked.header.name, {})
        if asked and (walked.header.is_snapshot or not matches(its, asked)):
            continue
        if as_json:
            documents.append(_document(walked, payload, its, walked.header.name in cached))
        else:
            show(_row(walked, payload, raw, spaces))
    for vdi in absent(session, unread):
        if oid is not None or (name is not None and vdi.name != name):
            continue
        if asked and (vdi.snapshot or not matches(labelled.get(vdi.name, {}), asked)):
            continue
        if as_json:
            documents.append(_absent_document(vdi))
        else:
            show(_absent_row(vdi, raw))
            if vdi.away:
                complain(f"{name_text(vdi.name)} (vid={vdi.vid:x}) waits for {', '.join(vdi.away)}")
    if as_json:
        add_space(session, documents)
        add_classes(session, documents)
        print_json(documents)
    elif aligned:
        names = column_width((row.name for row in rows), NAME_WIDTH)
        tags = column_width((row.tag for row in rows), TAG_WIDTH)
        heading = heading.replace("Name", "Name" + " " * (names - NAME_WIDTH))
        heading = heading.replace("Tag", "Tag" + " " * (tags - TAG_WIDTH))
        if 0 < columns() < len(heading.rstrip()):
            sys.stdout.writelines(f"{line}\n" for line in _narrow(rows, "Shared" if spaces is None else "Exclusive"))
        else:
            sys.stdout.writelines([heading, *(row.line(names, tags, space_width) for row in rows)])


def _narrow(rows: Sequence[_Row], second_space: str) -> list[str]:
    """The table with as many columns as fit the terminal."""
    titles = ("  Name", "Id", "Size", "Used", second_space, "Created", "VDI id", "Copies", "Tag")
    grid = [titles, *((row.start + row.name, *row.middle, row.tag) for row in rows)]
    for count in range(len(DISPENSABLE) + 1):
        shown = [at for at, title in enumerate(titles) if title not in DISPENSABLE[:count]]
        lines = table([[row[at] for at in shown] for row in grid], "".join("<>>>><>><"[at] for at in shown))
        if max(map(cells, lines)) <= columns():
            break
    return lines


def _row(walked: WalkedVdi, payload: int | None, raw: bool, spaces: Spaces | None) -> _Row:
    header = walked.header
    own, shared = walked.counts()
    size = format_size(header.vdi_size if payload is None else payload, raw)
    used = format_size(own << header.block_size_shift, raw)
    inherited = format_size(shared << header.block_size_shift, raw)
    snap_id = header.snap_id if header.is_snapshot else 0
    copies = redundancy_text(header.nr_copies, header.copy_policy)
    name, tag = name_text(header.name), name_text(header.tag)
    created = header.create_time >> 32
    flag = flag_of(header)
    if raw:
        return _Row(
            f"{'=' if flag == ' ' else flag} {escaped(name)} {snap_id} {size} {used} {inherited} {created} "
            f"{header.vdi_id:x} {copies} {tag} {header.block_size_shift}\n"
        )
    mark = " " if payload is None else "e"
    if spaces is not None:
        used, inherited = space_cells(spaces, header.vdi_id, (own + shared) << header.block_size_shift)
    middle = (str(snap_id), size, used, inherited, minute_text(created), f"{header.vdi_id:x}", copies)
    return _Row(flag + mark, name, middle, tag, header.block_size_shift)


def escaped(name: str) -> str:
    """A name as one word of raw output."""
    return "".join("\\" + letter if letter in " \t\\" else letter for letter in name)


def _absent_row(vdi: AbsentVdi, raw: bool) -> _Row:
    snap_id = vdi.snap_id if vdi.snapshot else 0
    copies, name = redundancy_text(vdi.copies, vdi.policy), name_text(vdi.name)
    if raw:
        return _Row(f"! {escaped(name)} {snap_id} 0 0 0 {vdi.state} {vdi.vid:x} {copies}  {vdi.shift}\n")
    middle = (str(snap_id), "?", "?", "?", vdi.state, f"{vdi.vid:x}", copies)
    return _Row("! ", name, middle, "", vdi.shift)


def _absent_document(vdi: AbsentVdi) -> dict[str, object]:
    return {
        "name": os.fsdecode(vdi.name),
        "vid": f"{vdi.vid:x}",
        "snapshot": vdi.snapshot,
        "snap_id": vdi.snap_id if vdi.snapshot else 0,
        "redundancy": redundancy_text(vdi.copies, vdi.policy),
        "block_size_shift": vdi.shift,
        "state": vdi.state,
        "away": list(vdi.away),
    }


def _document(walked: WalkedVdi, payload: int | None, labels: Mapping[str, str], write_back: bool) -> dict[str, object]:
    """:param labels: of the working vdi; snapshots have none."""
    header = walked.header
    own, shared = walked.counts()
    return {
        "name": os.fsdecode(header.name),
        "vid": f"{header.vdi_id:x}",
        "snapshot": header.is_snapshot,
        "snap_id": header.snap_id if header.is_snapshot else 0,
        "tag": os.fsdecode(header.tag),
        "parent_vid": f"{header.parent_vdi_id:x}" if header.parent_vdi_id else None,
        "clone": header.is_clone,
        "size": header.vdi_size if payload is None else payload,
        "encrypted": payload is not None,
        "used": own << header.block_size_shift,
        "shared": shared << header.block_size_shift,
        "created": header.create_time >> 32,
        "redundancy": redundancy_text(header.nr_copies, header.copy_policy),
        "block_size_shift": header.block_size_shift,
        "hyper": header.is_hypervolume,
        "labels": {} if header.is_snapshot else labels,
        "cache": None if header.is_snapshot else WRITE_BACK if write_back else WRITE_THROUGH,
        "state": "available",
    }
