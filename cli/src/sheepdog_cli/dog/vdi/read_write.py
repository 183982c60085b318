"""``dog vdi read`` and ``dog vdi write``: raw bytes between a volume and a pipe."""

from __future__ import annotations

import os
import shlex
import stat
import sys
from contextlib import suppress
from itertools import chain
from typing import Annotated, BinaryIO, NoReturn

from typer import Argument, Option, Typer

from sheepdog.client import volume
from sheepdog.client.encryption_record import record_of, set_record
from sheepdog.encryption.mark import HEAD_BYTES, MARK_BYTES, SUBSYSTEM, is_marked
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.inode import ENCRYPTED, PLAIN
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.images.containers import SIGNATURE_BYTES, advice, recognize
from sheepdog_cli.dog.images.streams import Stream, rest_of
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.passphrases import PassphraseFile, header_of, not_encrypted, open_disk, unlocked
from sheepdog_cli.dog.session import EXIT_FAILURE, EXIT_SYSTEM, Session, complain, fail, reporting
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import complain_object, failing_with, open_inode, volume_size
from sheepdog_cli.dog.vdi.options import Snapshot, VolumeName

REQUEST_BYTES_MAX = 4 << 20  # larger objects are moved in several requests

Offset = Annotated[str | None, Argument(metavar="[offset]")]
Length = Annotated[str | None, Argument(metavar="[len]")]
AsStored = Annotated[
    bool, Option("--encrypted", help="transfer the LUKS2 image of an encrypted volume instead of its plaintext")
]
SYNOPSIS = "<vdiname> [<offset> [<len>]]"

app = Typer()


def _range(offset_text: str | None, length_text: str | None) -> tuple[int, int | None]:
    offset = 0 if offset_text is None else volume_size(offset_text)
    return offset, None if length_text is None else volume_size(length_text)


@app.command("read", context_settings=classic("saphT", synopsis=SYNOPSIS, sizes=True))
def read(
    session: Session,
    shown: VolumeName,
    offset_text: Offset = None,
    length_text: Length = None,
    selector: Snapshot = NO_SELECTOR,
    as_stored: AsStored = False,
    passphrase_file: PassphraseFile = None,
) -> None:
    """Copy data from a volume to stdout."""
    offset, length = _range(offset_text, length_text)
    inode = open_inode(session, shown, selector)
    disk = _as_stored(shown, inode, passphrase_file) if as_stored else open_disk(inode, passphrase_file)
    if offset > disk.size:
        fail("Read offset is beyond the end of the VDI")
    length = disk.size - offset if length is None else min(length, disk.size - offset)
    sys.stdout.flush()
    out = sys.stdout.buffer
    zeros = memoryview(bytes(min(inode.object_bytes, REQUEST_BYTES_MAX)))
    progress = Progress(length, data_on_stdout=True)
    pieces = volume.split(disk.base + offset, length, inode.object_bytes)
    with failing_with("Failed to read VDI"), progress:
        for part in chain.from_iterable(map(_parts, pieces)):
            hole = disk.thin and not disk.inode.map.get(part.object_index)
            data = zeros[: part.length] if hole else disk.read_piece(part)
            try:
                out.write(data)
                out.flush()
            except OSError as error:
                reason = os.strerror(error.errno or 0)
                # What is left in the buffer can never be written; the interpreter must not try again at exit.
                sys.stdout = open(os.devnull, "w")  # noqa: SIM115  closed with the process
                progress.end()
                fail(f"Failed to write to stdout: {reason}", EXIT_SYSTEM)
            progress.advance(part.length)


def _as_stored(shown: str, inode: volume.Inode, source: str | None) -> volume.Volume:
    """The raw LUKS2 disk. With a passphrase, its unwritten ranges are filled so that other tools decrypt zeros."""
    if source is None and record_of(inode) == ENCRYPTED:
        return volume.Volume(inode)  # also if its header is lost, to save what is left
    header = header_of(inode)
    if header is None:
        not_encrypted(shown)
    if source is None:
        return volume.Volume(inode)
    from sheepdog.client.plain import WholeImage

    return WholeImage(inode, header, unlocked(inode, header, source)[1])


def _parts(piece: volume.Piece) -> list[volume.Piece]:
    return [
        volume.Piece(piece.object_index, piece.offset + start, min(REQUEST_BYTES_MAX, piece.length - start))
        for start in range(0, piece.length, REQUEST_BYTES_MAX)
    ]


class _Source(Stream):
    """stdin."""

    def fill(self, view: memoryview) -> int:
        """As ``Stream.fill``, but a failure ends the command."""
        with reporting(OSError, "Failed to read from stdin", EXIT_SYSTEM):
            return super().fill(view)


def _refuse_container(session: Session, shown: str, head: bytes) -> None:
    """Ends the command if the input is an image file or compressed, and says how to write the disk in it."""
    kind = recognize(head)
    if kind is None:
        return
    path: str | None = None
    with suppress(OSError):
        if stat.S_ISREG(os.fstat(sys.stdin.fileno()).st_mode):
            path = os.path.relpath(os.readlink(f"/proc/self/fd/{sys.stdin.fileno()}"))
    write = f"dog vdi write{session.target} {shlex.quote(shown)}"
    complain(
        f"The input is a {kind.name} file, not a raw disk: nothing was written. To write the disk that it contains, run"
    )
    complain(f"  {advice(kind, path, write)}")
    image = shlex.quote(path or "IMAGE")
    complain(f"or create a new VDI from it: dog vdi import{session.target} {image} NAME")
    fail("Use --raw to write the file itself to the volume.")


@app.command("write", context_settings=classic("apwhT", synopsis=SYNOPSIS, sizes=True))
def write(
    session: Session,
    shown: VolumeName,
    offset_text: Offset = None,
    length_text: Length = None,
    writeback: Annotated[bool, Option("-w", "--writeback", help="allow write-back caching")] = False,
    raw: Annotated[
        bool, Option("--raw", help="write the input unchanged, even if it is a qcow2 or compressed file")
    ] = False,
    as_stored: AsStored = False,
    passphrase_file: PassphraseFile = None,
) -> None:
    """Copy data from stdin to a volume."""
    offset, length = _range(offset_text, length_text)
    inode = open_inode(session, shown)
    flags = Flag.CACHE if writeback else 0
    disk = volume.Volume(inode, flags=flags) if as_stored else open_disk(inode, passphrase_file, flags=flags)
    if offset > disk.size:
        fail("Write offset is beyond the end of the VDI")
    room = disk.size - offset
    source = _Source(sys.stdin.buffer)
    waiting = rest_of(sys.stdin.buffer)
    if offset == 0 and as_stored:
        _refuse_unmarked(source.peek(MARK_BYTES))
    elif offset == 0 and not raw:
        _refuse_container(
            session, shown, source.peek(SIGNATURE_BYTES if length is None else min(length, SIGNATURE_BYTES))
        )
    if length is None and waiting != sys.maxsize:
        length = waiting
    if length is not None and length > room:
        _does_not_fit(shown, offset, disk.size, f"{length} bytes", "nothing was written")
    _record_encryption(disk, source, offset, length, as_stored=as_stored)
    with Progress(min(room if length is None else length, waiting)) as progress:
        for piece in volume.split(disk.base + offset, room if length is None else length, inode.object_bytes):
            if not _write_piece(disk, piece, source, progress):
                return
    if length is None and not _is_endless(sys.stdin.buffer) and source.fill(memoryview(bytearray(1))):
        _does_not_fit(shown, offset, disk.size, "all of the input", f"the first {room} bytes were written")


def _record_encryption(
    disk: volume.Volume, source: _Source, offset: int, length: int | None, *, as_stored: bool
) -> None:
    """Only ``--encrypted`` makes the vdi an encrypted one, whatever the input looks like."""
    head_bytes = HEAD_BYTES if length is None else min(length, HEAD_BYTES)  # a pipe may stay open after that length
    if as_stored and offset == 0:
        record = ENCRYPTED
    elif not as_stored and not disk.base and offset < HEAD_BYTES and SUBSYSTEM in source.peek(head_bytes):
        record = PLAIN
    else:
        return
    try:
        set_record(disk.inode, record)
    except (RequestError, TransportError) as error:
        if record == PLAIN and error.result == Result.NOT_PERMITTED:
            return  # for a client certificate the sheep records it
        complain_object(error)
        fail("Failed to write VDI")


def _refuse_unmarked(head: bytes) -> None:
    """Ends the command unless the input is an encrypted volume, as ``dog vdi read --encrypted`` writes it."""
    if not is_marked(head):
        complain("The input is not an encrypted VDI: nothing was written. To mark another LUKS2 disk as one, run")
        fail("  cryptsetup config --subsystem sheepdog FILE")


def _does_not_fit(name: str, offset: int, size: int, what: str, written: str) -> NoReturn:
    fail(
        f"VDI {name} ends at {size} bytes and has no room for {what} from {offset} on: {written}. "
        f"'dog vdi resize' makes it larger",
        EXIT_FAILURE,
    )


def _is_endless(source: BinaryIO) -> bool:
    """Whether the input is a character device such as /dev/urandom, which is meant to fill the rest of the volume."""
    try:
        return stat.S_ISCHR(os.fstat(source.fileno()).st_mode)
    except OSError:
        return False


def _write_piece(disk: volume.Volume, piece: volume.Piece, source: _Source, progress: Progress) -> bool:
    """Fills the range from stdin. Returns False if stdin ends first; the rest of the range is then unchanged.

    A whole object of zeros is not created where none exists, so the copy of a thin volume is thin.
    """
    start = piece.object_index * disk.inode.object_bytes - disk.base
    whole = piece.offset == 0 and piece.length == min(disk.inode.object_bytes, disk.size - start)
    thin = whole and not disk.inode.map.get(piece.object_index)
    for part in _parts(piece):
        data = bytearray(part.length)
        filled = source.fill(memoryview(data))
        del data[filled:]
        if data and not (thin and data == bytes(part.length)):
            try:
                disk.write_piece(volume.Piece(part.object_index, part.offset, filled), data)
            except (RequestError, TransportError) as error:
                progress.end()
                complain_object(error)
                fail("Failed to write VDI")
        progress.advance(filled)
        if filled < part.length:
            return False
    return True
