"""``dog vdi backup``: writes the differences between two snapshots as a stream."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

from typer import Typer

from sheepdog.client import volume
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.backup import BackupRecord, Buffer, difference, write_backup
from sheepdog.model.ids import data_oid
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, fail, misuse
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import complain_object, open_inode
from sheepdog_cli.dog.vdi.options import BaseSnapshot, Snapshot, VolumeName

app = Typer()


@app.command("backup", context_settings=classic("sFaphT", forgotten="Fs"))
def backup(
    session: Session, name: VolumeName, target: Snapshot = NO_SELECTOR, base: BaseSnapshot = NO_SELECTOR
) -> None:
    """Write the difference between two snapshots to stdout."""
    session.load_nodes()
    if not base or not target:
        misuse("Please specify snapshots with '-F' and '-s' options")
    old = open_inode(session, name, base)
    new = open_inode(session, name, target)
    sys.stdout.flush()
    out = sys.stdout.buffer
    what = "header"
    try:
        for piece in write_backup(_differences(session, old, new)):
            out.write(piece)
            what = "data"
        out.flush()
    except OSError as error:
        # What is left in the buffer can never be written; the interpreter must not try again at exit.
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115  closed with the process
        fail(f"failed to write backup {what}, {os.strerror(error.errno or 0)}", EXIT_SYSTEM)


def _differences(session: Session, old: volume.Inode, new: volume.Inode) -> Iterator[BackupRecord]:
    size = new.object_bytes
    before, after = dict(old.map.items()), dict(new.map.items())
    # The objects of snapshots never change, so an object that both maps refer to is identical.
    indexes = sorted(index for index in before.keys() | after.keys() if before.get(index) != after.get(index))
    with Progress(size * len(indexes), data_on_stdout=True) as progress:
        for index in indexes:
            new_data = _object(session, after.get(index, 0), index, size)
            old_data = _object(session, before.get(index, 0), index, size)
            found = difference(old_data, new_data)
            if found is not None:
                offset, length = found
                yield BackupRecord(index, offset, memoryview(new_data)[offset : offset + length])
            progress.advance(size)


def _object(session: Session, owner: int, index: int, size: int) -> Buffer:
    if not owner:
        return bytes(size)
    oid = data_oid(owner, index)
    try:
        return volume.read_object(session.call, oid, size)
    except RequestError as error:
        complain_object(error)
        fail(f"Failed to read object {oid:x}, {error.result}")
    except TransportError:
        fail(f"Failed to read object {oid:x}, {Result.EIO}")
