"""``dog vdi restore``: creates a snapshot from an older one and a backup stream.

The protocol cannot create a snapshot directly: a working volume becomes a snapshot when a new one replaces it. So dog
creates a working volume on top of the chosen snapshot and writes the differences to it. It then puts the former working
volume back, which turns the restored one into a snapshot.

A working volume without changes of its own is deleted first and created again afterwards, as in the original. One with
changes is kept: it becomes an untagged snapshot, and the new working volume starts from that.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import BinaryIO, NamedTuple

from typer import Typer

from sheepdog.client import volume
from sheepdog.client.closed_names import ClosedName
from sheepdog.client.encryption_record import set_record
from sheepdog.client.management import SheepTooOld
from sheepdog.client.volume_state import is_temporary
from sheepdog.encryption.mark import HEAD_BYTES, SUBSYSTEM
from sheepdog.errors import ProtocolError, RequestError, SheepdogError, TransportError
from sheepdog.model.backup import BackupRecord, read_backup
from sheepdog.model.inode import PLAIN, InodeHeader
from sheepdog.model.overlays import volume_of
from sheepdog.model.policy import redundancy_text
from sheepdog.model.settings import ATTACHED, INCOMPLETE, OF_VOLUMES, STREAM_RESTORE, Change
from sheepdog.wire import commands
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import change_settings, cluster, settings
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.passphrases import header_of
from sheepdog_cli.dog.room import NoSpaceCheck, SpaceDryRun, check_room, room_guard
from sheepdog_cli.dog.session import (
    EXIT_FAILURE,
    EXIT_SYSTEM,
    Quit,
    Session,
    advise,
    complain,
    fail,
    misuse,
    name_bytes,
    name_text,
    reporting,
)
from sheepdog_cli.dog.termination import cleaning_up_on_signals
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import complain_object, create_like, open_inode
from sheepdog_cli.dog.vdi.delete import Pace, delete, refuse_used
from sheepdog_cli.dog.vdi.options import Batch, Interval, Snapshot, VolumeName

HEADER_BYTES = 8

app = Typer()


@app.command("restore", context_settings=classic("saphTBI", forgotten="s"))
def restore(
    session: Session,
    shown: VolumeName,
    selector: Snapshot = NO_SELECTOR,
    batch: Batch = None,
    pause_s: Interval = 0,
    dry_run: SpaceDryRun = False,
    no_space_check: NoSpaceCheck = False,
) -> None:
    """Create a snapshot from the output of 'dog vdi backup'."""
    session.load_nodes()
    if not selector:
        misuse("We can restore a backup file only to snapshots", "Please specify the '-s' option")
    if sys.stdin.isatty():
        misuse("stdin must be pipe")
    wanted = f"Snapshot ID {selector.snap_id} or tag {name_text(selector.tag)} doesn't exist"
    base = open_inode(session, shown, selector, then=wanted)
    stream = sys.stdin.buffer
    head = stream.read(HEADER_BYTES)
    rest = [head]

    def read(count: int) -> bytes:
        return rest.pop() if rest else stream.read(count)

    # The header of the stream is checked before anything changes.
    if not _is_backup(head):
        fail("The backup file is corrupted", EXIT_SYSTEM)
    sizes = {redundancy_text(base.header.nr_copies, base.header.copy_policy): _length(stream, consume=dry_run)}
    check_room(session, f"restore {shown}", sizes, dry_run=dry_run, skip=no_space_check, sparse=True)
    with suppress(SheepdogError):  # there is no working volume, which the next step handles
        # During the restore the name refers to other content, which a guest would write to.
        refuse_used(session, shown, NO_SELECTOR, f"Failed to restore {shown}", "Close it first.")
    _refuse_restricted(session, shown)
    current = _current(session, shown)
    with reporting(SheepdogError, f"Failed to restore {shown}"):
        with cleaning_up_on_signals():
            made = _restore(session, shown, base, current, read, pace=Pace(batch, pause_s))
    _say_where(session, shown, made)


def _length(stream: BinaryIO, *, consume: bool) -> int:
    """The size of a file. That of a pipe is known only if it may be read to its end, and otherwise counts as 0."""
    if consume:
        return sum(map(len, iter(partial(stream.read, 1 << 20), b"")))
    try:
        return os.fstat(stream.fileno()).st_size
    except OSError:
        return 0


def _refuse_restricted(session: Session, shown: str) -> None:
    """A restore may delete the working volume on the way, which would let the detached hosts write again."""
    with suppress(SheepdogError):  # the next step reports these
        if _takes_orders(session, shown) and name_bytes(shown) in settings(session.call, ATTACHED):
            fail(f"Failed to restore {shown}: it is restricted to attached hosts; run 'dog vdi unrestrict' first")


def _restore(
    session: Session,
    shown: str,
    base: volume.Inode,
    current: volume.Inode | None,
    read: Callable[[int], bytes],
    *,
    pace: Pace,
) -> int:
    """Restores the stream, and returns the vid of the new snapshot."""
    name = ClosedName(session.call, name_bytes(shown))
    ours = _takes_orders(session, shown)
    saved = _settings(session, shown) if ours else []  # deleting the working volume also deletes these
    resume = _make_room(session, shown, current, careful=ours, pace=pace)
    change_settings(session.call, saved)
    resume_vid = resume.vid if resume else 0
    frozen = current is not None and resume_vid == current.vid
    made = create_like(session, shown, base.header, base_vid=base.vid, snapshot=frozen)
    like = base.header if current is None else current.header
    try:
        if ours:
            back = f"dog vdi rollback -s {resume.snap_id if resume else base.header.snap_id} {shlex.quote(shown)}"
            name.close(made, f"{STREAM_RESTORE}; if that was interrupted, this brings the volume back: {back}")
        _apply(session, base, made, read)
    except Quit, KeyboardInterrupt:
        name.check()
        _undo(session, shown, like, resume_vid, saved, pace=pace)
        raise
    name.check()
    create_like(session, shown, like, base_vid=resume_vid or made, snapshot=True)
    name.open()
    return made


def _takes_orders(session: Session, shown: str) -> bool:
    """Whether the sheep knows management commands. One that does not gets only the requests of the original dog."""
    try:
        with suppress(RequestError):
            cluster(session).send_command(commands.Users(name=name_bytes(shown), id=0, tag=b""))
    except SheepTooOld:
        return False
    return True


def _settings(session: Session, shown: str) -> list[Change]:
    name = name_bytes(shown)
    known = ((subject, settings(session.call, subject).get(name)) for subject in OF_VOLUMES)
    return [Change(subject, name, its[1]) for subject, its in known if its and subject != INCOMPLETE]


def _say_where(session: Session, shown: str, made: int) -> None:
    """Tells a terminal the new snapshot and how to roll back to it, because users expect the volume to be restored."""
    number = "ID"
    with suppress(SheepdogError):
        if _takes_orders(session, shown):
            number = str(volume.Inode.read(session.call, made, header_only=True).header.snap_id)
    advise(
        f"The restored state is {f'snapshot {number}' if number != 'ID' else 'the newest snapshot'} of {shown}.",
        "The volume itself is unchanged. To roll back to the restored state:",
        f"  dog vdi rollback{session.target} -s {number} {shlex.quote(shown)}",
    )


def _is_backup(head: bytes) -> bool:
    end = [head, b"\xff" * 4 + bytes(12)]
    try:
        return list(read_backup(lambda _: end.pop(0))) == []
    except Exception:  # also struct.error, of a short header
        return False


def _current(session: Session, shown: str) -> volume.Inode | None:
    try:
        return volume.open_vdi(session.call, name_bytes(shown), direct=False)
    except volume.OpenError as error:
        if error.result == Result.NO_VDI:
            return None  # only snapshots are left of the name
        complain_object(error)
        fail(str(error))
    except TransportError:
        raise Quit(EXIT_FAILURE) from None


class _Resume(NamedTuple):
    """What the next working vdi must have as its parent."""

    vid: int
    snap_id: int


def _make_room(
    session: Session, shown: str, current: volume.Inode | None, *, careful: bool, pace: Pace
) -> _Resume | None:
    """Deletes the working volume if it has no changes of its own, and returns the parent for the next one.

    ``None`` stands for the restored snapshot itself.

    :param careful: also read the parent, which may be deleted, or have objects that the working volume has discarded.
    """
    if current is None:
        return None
    header, kept = current.header, _Resume(current.vid, current.header.snap_id)
    if not header.parent_vdi_id or any(volume_of(owner) == current.vid for _, owner in current.map.items()):
        return kept
    snap_id = 0
    if careful:
        parent = volume.Inode.read(session.call, header.parent_vdi_id)
        # A backup or a mirror may remove its own snapshot at any time.
        lasting = parent.header.name == header.name and not is_temporary(name_text(parent.header.tag))
        if not lasting or list(parent.map.items()) != list(current.map.items()):
            return kept
        snap_id = parent.header.snap_id
    try:
        delete(session, shown, inode=current, pace=pace)
    except Quit:
        fail("Failed to delete the current state")
    return _Resume(header.parent_vdi_id, snap_id)


def _apply(session: Session, base: volume.Inode, vid: int, read: Callable[[int], bytes]) -> None:
    """Writes the differences to the volume ``vid``, whose block map is still that of ``base``."""
    buffer = bytearray(base.buffer)
    buffer[560:564] = vid.to_bytes(4, "little")
    disk = volume.Volume(volume.Inode(session.call, buffer), flags=Flag.DIRECT)
    # A stream does not say how long it is; its records go through the volume in order.
    progress = Progress(disk.size)
    room = room_guard(session.call, progress)
    try:
        for record in read_backup(read):
            _check(record, disk)
            room.take(disk.inode.object_bytes)
            if not record.index and SUBSYSTEM in bytes(record.data[:HEAD_BYTES]) and header_of(base) is None:
                set_record(disk.inode, PLAIN)  # a guest wrote that header, and a stream does not carry the record
            disk.write_piece(volume.Piece(record.index, record.offset, len(record.data)), record.data)
            progress.set(min((record.index + 1) * disk.inode.object_bytes, disk.size))
        progress.set(disk.size)
    except ProtocolError:
        fail("failed to read backup data", EXIT_SYSTEM)
    except (RequestError, TransportError) as error:
        complain_object(error)
        fail("failed to restore backup")
    finally:
        progress.end()


def _check(record: BackupRecord, disk: volume.Volume) -> None:
    """:raises ProtocolError: the record lies outside the vdi."""
    inside = record.offset + len(record.data) <= disk.inode.object_bytes
    if not inside or record.index >= disk.inode.header.objects:
        raise ProtocolError(f"a backup record for object {record.index} does not fit the vdi")


def _undo(
    session: Session, shown: str, like: InodeHeader, resume_vid: int, saved: Sequence[Change], *, pace: Pace
) -> None:
    """After a failure, deletes the partly restored volume and brings back the former working volume."""
    try:
        delete(session, shown, pace=pace)
        if resume_vid:
            create_like(session, shown, like, base_vid=resume_vid, snapshot=False)
            change_settings(session.call, saved)
    except Exception:
        complain("failed to resume the current vdi")
