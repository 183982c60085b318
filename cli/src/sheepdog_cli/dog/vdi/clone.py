"""``dog vdi clone``."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client import placing, volume
from sheepdog.client.claims import Claim, Superseded, new_note
from sheepdog.client.encryption_record import record_of, set_record
from sheepdog.client.management import ById, SheepTooOld
from sheepdog.errors import (
    SheepdogError,
)
from sheepdog.model.ids import data_oid
from sheepdog.model.inode import InodeHeader
from sheepdog.model.policy import redundancy_text
from sheepdog.model.settings import DETAILS
from sheepdog.model.stable_ids import stable_id
from sheepdog.wire import commands
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import EXPLAINED, api_name, cluster, warned
from sheepdog_cli.dog.options import Raw, Verbose
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.room import NoSpaceCheck, SpaceDryRun, check_room, room_guard
from sheepdog_cli.dog.session import (
    Quit,
    Session,
    classic_words,
    complain,
    describe,
    fail,
    misuse,
    name_bytes,
    name_text,
    reporting,
)
from sheepdog_cli.dog.suggestions import volume_names
from sheepdog_cli.dog.termination import cleaning_up_on_signals
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import create_like, failing_with, open_inode
from sheepdog_cli.dog.vdi.delete import delete
from sheepdog_cli.dog.vdi.options import DiskClass, Prealloc, Snapshot
from sheepdog_cli.dog.vdi.placing import is_thin

app = Typer()


@app.command("clone", context_settings=classic("sPnaphrvT", forgotten="s"))
def clone(
    session: Session,
    source: Annotated[str, Argument(metavar="<src vdi>", autocompletion=volume_names)],
    target: Annotated[str, Argument(metavar="<dst vdi>")] = "",
    selector: Snapshot = NO_SELECTOR,
    prealloc: Prealloc = False,
    alone: Annotated[bool, Option("-n", "--no-share", help="copy the objects instead of sharing them")] = False,
    disk_class: DiskClass = None,
    dry_run: SpaceDryRun = False,
    no_space_check: NoSpaceCheck = False,
    raw: Raw = False,
    verbose: Verbose = False,
) -> None:
    """Create a volume from a snapshot."""
    if not target:
        misuse("Destination VDI name must be specified")
    if not selector:
        misuse("Only snapshot VDIs can be cloned", "Please specify the '-s' option")
    inode = open_inode(session, source, selector)
    if alone or prealloc or dry_run:
        header = inode.header
        redundancy = redundancy_text(header.nr_copies, header.copy_policy)
        copied = ById(stable_id(header.vdi_id, header.create_time)) if alone and not prealloc else None
        check_room(
            session, f"create VDI {target}", {redundancy: header.vdi_size * prealloc}, dry_run=dry_run,
            skip=no_space_check, snapshot=copied, disk_class=_class_of(session, header, disk_class),
        )  # fmt: skip
    with cleaning_up_on_signals():
        if alone:
            vid = _copy(session, inode, target, disk_class, prealloc=prealloc)
        else:
            vid = _share(session, inode.header, target, disk_class)
            if prealloc:
                with failing_with(None):
                    _fill(session, inode, vid, holes=True)
    if verbose:
        prefix = "" if raw else "VDI ID of newly created clone: "
        sys.stdout.write(f"{prefix}{vid:x}\n")


def _class_of(session: Session, header: InodeHeader, wanted: str | None = None) -> str:
    try:
        return placing.disk_classes(session.call)(header.vdi_id) if wanted is None else wanted
    except SheepdogError:
        return ""  # the creation reports that


@contextmanager
def _creating(target: str, disk_class: str | None) -> Iterator[None]:
    """An error ends the command, except ``SheepTooOld`` if the classic requests can do the work instead."""
    try:
        yield
    except Superseded:
        fail(f"Failed to create VDI {target}: {describe(Result.VDI_EXIST)}")
    except SheepTooOld as error:
        if disk_class:
            fail(f"Failed to create VDI {target}: {error}")
        raise
    except SheepdogError as error:
        why = error if disk_class and error.result in EXPLAINED else classic_words(error)
        fail(f"Failed to create VDI {target}: {why}")


def _share(session: Session, snapshot: InodeHeader, target: str, disk_class: str | None) -> int:
    try:
        with _creating(target, disk_class):
            source = ById(stable_id(snapshot.vdi_id, snapshot.create_time))
            made = cluster(session).clone_snapshot(source, api_name(target), exclusive=True, disk_class=disk_class)
            return warned(made).vid
    except SheepTooOld:
        return create_like(session, target, snapshot, base_vid=snapshot.vdi_id)


def _copy(session: Session, source: volume.Inode, target: str, disk_class: str | None, *, prealloc: bool) -> int:
    """Creates a volume that shares no object with the snapshot. Clients cannot open it until the copy is complete."""
    header = source.header
    claim: Claim | None
    try:
        claim = _claim(session, header, target, disk_class)
        vid = claim.vid
    except SheepTooOld:
        claim, vid = None, create_like(session, target, header, base_vid=0)
    try:
        with failing_with(None):
            _fill(session, source, vid, holes=prealloc)
            if claim is not None:
                _complete(session, source, claim, target)
    except Quit, KeyboardInterrupt:
        _remove(session, target, vid)
        raise
    return vid


def _claim(session: Session, like: InodeHeader, target: str, disk_class: str | None) -> Claim:
    """Creates the volume, marked incomplete. It replaces the remains of a killed copy of the same snapshot."""
    why = (
        f"is being copied from snapshot {like.snap_id} of {name_text(like.name)}; "
        f"if that was interrupted, repeat the command or delete the volume"
    )
    how = like.vdi_size, 1 << like.block_size_shift, redundancy_text(like.nr_copies, like.copy_policy)
    note, claim = new_note(why), Claim(session.call, name_bytes(target), 0, "")
    with _creating(target, disk_class):
        if disk_class is None:
            disk_class = placing.disk_classes(session.call)(like.vdi_id)
        try:
            claim.create(note, *how, disk_class=disk_class)
        except Superseded:
            claim = Claim.read(session.call, claim.name)
            if claim.why != note.partition(DETAILS)[0]:
                raise
            if claim.vid:
                cluster(session).send_command(commands.Delete(name=claim.name, vid=claim.vid))
                claim = Claim(session.call, claim.name, 0, "")
            claim.create(note, *how, disk_class=disk_class)
    return claim


def _complete(session: Session, source: volume.Inode, claim: Claim, target: str) -> None:
    if volume.Inode.read(session.call, source.vid, header_only=True).header.is_deleted:
        fail(f"Failed to create VDI {target}: the snapshot was deleted meanwhile")
    with reporting(Superseded, f"Failed to create VDI {target}"):
        claim.release()


def _remove(session: Session, target: str, vid: int) -> None:
    """Deletes the incomplete volume, but not another one that has taken its name meanwhile."""
    try:
        try:
            cluster(session).send_command(commands.Delete(name=name_bytes(target), vid=vid))
        except SheepTooOld:
            delete(session, target)
    except Quit, SheepdogError:
        complain(f"{target} is incomplete and could not be removed")


def _fill(session: Session, source: volume.Inode, vid: int, *, holes: bool) -> None:
    target = volume.Inode.read(session.call, vid)
    set_record(target, record_of(source))
    disk = volume.Volume(target, flags=Flag.DIRECT)
    size = source.header.vdi_size
    progress = Progress(size)
    indexes = range(source.header.objects) if holes else (index for index, _ in source.map.items())
    reserve = holes and is_thin(session)
    room = room_guard(session.call, progress, _class_of(session, target.header))
    for index in indexes:
        room.take(source.object_bytes)
        owner = source.map.get(index)
        if owner:
            data = volume.read_object(session.call, data_oid(owner, index), source.object_bytes)
            if reserve:
                _write_reserved(target, index, data)
            else:
                disk.write_piece(volume.Piece(index, 0, len(data)), data)
        else:
            disk.write_piece(volume.Piece(index, 0, 0), b"")
        progress.set(min((index + 1) * source.object_bytes, size))
    progress.set(size)


def _write_reserved(target: volume.Inode, index: int, data: bytearray) -> None:
    """A thin cluster reserves an object's space only if it is created empty. The map is updated after the data."""
    header = target.header
    for body in (b"", data):
        volume.write_object(
            target.call, data_oid(target.vid, index), body, copies=header.nr_copies, policy=header.copy_policy,
            create=not body, flags=Flag.DIRECT,
        )  # fmt: skip
    target.map.store(index, target.vid, flags=Flag.DIRECT)
