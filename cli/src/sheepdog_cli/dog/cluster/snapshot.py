"""``dog cluster snapshot``: saves all snapshots of the cluster to a local directory, and loads them from it."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client import admin
from sheepdog.client.cluster_snapshots import loading, merging, saving
from sheepdog.client.cluster_snapshots.farm import Farm, FarmError
from sheepdog.errors import ProtocolError, RequestError, SheepdogError, TransportError
from sheepdog.model.farm import SnapshotLog, SnapshotRecord, TrunkEntry
from sheepdog.model.inode import InodeHeader
from sheepdog.model.plural import plural
from sheepdog_cli.dog.cluster.formatting import format_cluster
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import users
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import QUESTION, Progress, confirm, print_json
from sheepdog_cli.dog.room import NoSpaceCheck, SpaceDryRun, check_room, room_guard
from sheepdog_cli.dog.session import (
    EXIT_SYSTEM,
    Quit,
    Session,
    complain,
    fail,
    misuse,
    name_bytes,
    name_text,
    reporting,
)
from sheepdog_cli.dog.termination import cleaning_up_on_signals
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.dog.vdi.common import complain_object
from sheepdog_cli.dog.vdi.delete import NotOpened, delete
from sheepdog_cli.dog.vdi.options import OptionalNames
from sheepdog_cli.dog.vdi.placing import is_thin
from sheepdog_cli.dog.vdi.walk import walk
from sheepdog_cli.sizes import parse_decimal

THREADS = 8

app = Typer(
    name="snapshot",
    help="Save or load a snapshot of the whole cluster.",
    context_settings=classic("aphTm", synopsis="<tag|idx> <path> [vdi1] [vdi2] ..."),
)

Saved = Annotated[str, Argument(metavar="<tag|idx>")]
FarmPath = Annotated[str, Argument(metavar="<path>")]
Multithread = Annotated[bool, Option("-m", "--multithread", help="use several threads")]


def _names(path: str, volumes: Sequence[str] | None, verb: str) -> list[bytes]:
    """The names of the volumes in their stored form. A missing path is a usage error."""
    if not path:
        misuse(f"Please specify the path to {verb} snapshot.")
    return [name_bytes(name) for name in volumes or ()]


def _open_farm(path: str, last_line: str | None) -> Farm:
    try:
        return Farm(path)
    except FarmError as error:
        for line in str(error).splitlines():
            complain(line)
    complain("Fail to init farm.")
    fail(last_line, EXIT_SYSTEM)


# --- save ---


@app.command("save")
def save_snapshot(
    session: Session,
    tag: Annotated[str, Argument()],
    path: FarmPath = "",
    volumes: OptionalNames = None,
    multithread: Multithread = False,
) -> None:
    """Save all snapshots of the cluster."""
    session.load_nodes()
    if tag[:1].isdigit():
        misuse("Tag should not start with number.")
    names = _names(path, volumes, "save")
    failed = f"Fail to save snapshot to path: {path}."
    farm = _open_farm(path, failed)
    if farm.find(name_bytes(tag)) is not None:
        complain("Snapshot tag has already been used for another snapshot, please, use another one.")
        fail(failed, EXIT_SYSTEM)
    skipped: list[int] = []
    objects = saving.snapshot_objects(walk(session, maps=True, entries=True, skipped=skipped), names)
    unread = saving.unread_snapshots(session.call, skipped, names)
    if not objects:
        complain("Cannot execute. It may be caused by:")
        if names:
            complain("1. The specified VDIs are not found.")
            complain("2. The specified VDIs don't have snapshots.")
        else:
            complain("1. The cluster is empty.")
            complain("2. All VDIs of the cluster don't have snapshots.")
        fail(failed, EXIT_SYSTEM)
    try:
        with _calls(session, multithread=multithread) as calls:
            advance = Progress(len(objects), count=True).advance
            saving.save(calls, farm, name_bytes(tag), objects, time_s=int(time.time()), advance=advance)
    except SheepdogError as error:
        complain_object(error)
        if isinstance(error, FarmError):
            complain(str(error))
        fail(failed, EXIT_SYSTEM)
    if unread:
        vids = ", ".join(f"{vid:x}" for vid in unread)
        fail(f"{tag} was saved without the VDIs that cannot be read: {vids}", EXIT_SYSTEM)


@contextmanager
def _calls(session: Session, *, multithread: bool) -> Iterator[list[admin.Call]]:
    """One connection per thread; the first is the session's own."""
    with ExitStack() as stack:
        more = THREADS - 1 if multithread else 0
        yield [session.call, *(stack.enter_context(session.open()).request for _ in range(more))]


# --- list, show ---


@app.command("list")
def list_snapshots(path: FarmPath, as_json: Json = False) -> None:
    """List the saved cluster snapshots."""
    farm = _open_farm(path, None)
    records = farm.log.records
    if as_json:
        print_json([{"index": one.index, "tag": os.fsdecode(one.tag), "time": one.time} for one in records])
        return
    out = sys.stdout.write
    out("Index\t\tTag\t\tSnapshot Time\n")
    for one in records:
        out(f"{one.index}\t\t{name_text(one.tag)}\t\t{time.asctime(time.localtime(one.time))}\n")


def _find(farm: Farm, text: str, failed: str) -> SnapshotRecord:
    """The cluster snapshot with this index or tag. Without one the command ends, and ``failed`` is its last line."""
    number = parse_decimal(text, 1, 1 << 31)
    record = farm.find(name_bytes(text)) if number is None else farm.at(number)
    if record is None:
        complain("Snapshot index or tag does not exist.")
        fail(failed, EXIT_SYSTEM)
    return record


# --- load ---


@app.command("load")
def load_snapshot(
    session: Session,
    text: Saved,
    path: FarmPath = "",
    volumes: OptionalNames = None,
    multithread: Multithread = False,
    dry_run: SpaceDryRun = False,
    no_space_check: NoSpaceCheck = False,
) -> None:
    """Load a cluster snapshot into a new cluster."""
    session.load_nodes()
    failed = "Fail to load snapshot"
    names = _names(path, volumes, "save")
    farm = _open_farm(path, failed)
    record = _find(farm, text, failed)

    def check(entries: Sequence[TrunkEntry]) -> None:
        sizes = loading.size_of(farm, entries, thin=is_thin(session))
        check_room(session, "load the snapshot", sizes, dry_run=dry_run, skip=no_space_check, sparse=True)

    try:
        entries: Sequence[TrunkEntry] = farm.trunk(record)
        saved = merging.saved_volumes(farm, entries, names)
        if saved and _has_volumes(session):
            check([entry for vdi in saved for entry in vdi.entries()])
            _merge(session, saved)
            return
        if names and not saved:
            complain("Objects of specified VDIs are not found in local cluster snapshot storage.")
            fail(failed, EXIT_SYSTEM)
        entries = loading.select(farm, entries, names) if names else loading.without_trash(farm, entries)
        check(entries)
        _format(session, farm.log)
        with _calls(session, multithread=multithread) as calls:
            progress = Progress(len(entries), count=True)
            loading.load(calls, farm, entries, progress.advance, room_guard(session.call, progress))
    except SheepdogError as error:
        complain_object(error)
        if not isinstance(error, TransportError):
            complain(str(error))
        fail(failed, EXIT_SYSTEM)


def _format(session: Session, log: SnapshotLog) -> None:
    flags = admin.FLAG_THIN if is_thin(session) else 0
    format_cluster(
        session,
        store=None,
        copies=log.copies,
        policy=log.copy_policy,
        shift=log.block_size_shift,
        flags=flags,
        fixed=None,
        force=False,
    )


def _has_volumes(session: Session) -> bool:
    """Whether the cluster has any volume or snapshot."""
    with reporting((RequestError, ProtocolError), code=EXIT_SYSTEM):
        return admin.any_vid(session.call) and bool(admin.used_vids(session.call))


def _merge(session: Session, saved: Sequence[merging.SavedVdi]) -> None:
    """Replaces volumes by the saved ones of the same names, after confirmation. The cluster's other volumes stay."""

    def discard(name: bytes) -> None:
        complain(f"{name_text(name)} was not loaded completely; the partial volume is removed")
        _remove(session, [walked.header for walked in walk(session, name=name) if walked.header.name == name])

    progress = Progress(merging.verify(saved), count=True)
    _make_room(session, {vdi.name for vdi in saved})
    room = room_guard(session.call, progress)

    def advance(object_bytes: int, count: int) -> None:
        progress.advance(count)
        if progress.done < progress.total:
            room.take(object_bytes)

    with cleaning_up_on_signals():
        for vdi in saved:
            merging.merge(session.call, vdi, discard, partial(advance, 1 << vdi.headers[0].block_size_shift))


def _make_room(session: Session, names: set[bytes]) -> None:
    there = [walked.header for walked in walk(session) if walked.header.name in names]
    if not there:
        return
    for header in there:
        if found := users(session.call, header.name, _selector(header)):
            fail(f"{name_text(header.name)} is in use by {', '.join(found)}. Close it first.", EXIT_SYSTEM)
    lines = ["These volumes and all their snapshots will be deleted and replaced by the saved ones:"]
    for name in sorted({header.name for header in there}):
        snapshots = sum(header.is_snapshot for header in there if header.name == name)
        lines.append(f"  {name_text(name)} ({plural(snapshots, 'snapshot')})")
    confirm("\n".join([*lines, QUESTION]))
    _remove(session, there)


def _remove(session: Session, headers: Sequence[InodeHeader]) -> None:
    for header in headers:
        try:
            delete(session, os.fsdecode(header.name), _selector(header))
        except NotOpened:
            raise Quit(EXIT_SYSTEM) from None


def _selector(header: InodeHeader) -> Selector:
    return Selector(snap_id=header.snap_id) if header.is_snapshot else NO_SELECTOR


@app.command("show")
def show_snapshot(
    session: Session, text: Saved, path: FarmPath = "", volumes: OptionalNames = None, as_json: Json = False
) -> None:
    """List the volumes in a cluster snapshot."""
    session.load_nodes()
    failed = "Fail to show snapshot"
    names = _names(path, volumes, "show")
    farm = _open_farm(path, failed)
    record = _find(farm, text, failed)
    try:
        headers = [header for header in farm.headers(farm.trunk(record)).values() if header.name]
        if names:
            headers = [header for header in headers if header.name in names]
    except (FarmError, ProtocolError) as error:
        complain(str(error))
        fail(failed, EXIT_SYSTEM)
    if as_json:
        print_json(
            [{"vid": f"{one.vdi_id:x}", "name": os.fsdecode(one.name), "tag": os.fsdecode(one.tag)} for one in headers]
        )
        return
    for number, header in enumerate(headers, 1):
        complain(f"{number}. VDI id: {header.vdi_id:x}, name: {name_text(header.name)}, tag: {name_text(header.tag)}")
