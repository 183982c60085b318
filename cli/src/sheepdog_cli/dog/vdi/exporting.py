"""``dog vdi export``: an image with the content of a vdi or snapshot.

A working vdi is frozen first, by a snapshot of our own that goes afterwards: the image shows one moment, whoever writes
meanwhile. What a killed dog left of such snapshots is deleted by the next export of the vdi.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Annotated, NamedTuple

from typer import Argument, Option, Typer

from sheepdog.client.management import Client, SheepTooOld
from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.model.timestamps import unix_time
from sheepdog.wire import commands
from sheepdog.wire.remote_volumes import DATA_BYTES_MAX
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.images.qemu import QemuFailed
from sheepdog_cli.dog.images.saving import STDOUT, Place, check_room, open_place, place_of
from sheepdog_cli.dog.images.targets import CannotWrite
from sheepdog_cli.dog.management import cluster, users
from sheepdog_cli.dog.passphrases import PassphraseFile, header_of, passphrase
from sheepdog_cli.dog.session import EXIT_EXISTS, EXIT_SYSTEM, Session, complain, fail, misuse, name_bytes
from sheepdog_cli.dog.termination import cleaning_up_on_signals
from sheepdog_cli.dog.transfer import Meter, side_by_side
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.dog.vdi.common import open_inode
from sheepdog_cli.dog.vdi.options import Snapshot, VolumeName
from sheepdog_cli.dog.vdi.remote_disks import OpenDisk, open_remote, volumes_of
from sheepdog_cli.dog.vdi.walk import walk

TAG = b"dog-vdi-export-"  # of our own snapshots, which go on with something that nobody else draws
ABANDONED_S = 60.0  # after that a snapshot that nobody has open is not one that is about to be opened

app = Typer()


class Piece(NamedTuple):
    """A part of the disk that has data. ``before``: where the last one ended."""

    offset: int
    length: int
    before: int


@app.command("export", context_settings=classic("saphT"))
def export(
    session: Session,
    shown: VolumeName,
    word: Annotated[str, Argument(metavar="<file>")] = "",
    selector: Snapshot = NO_SELECTOR,
    force: Annotated[
        bool, Option("-f", "--force", help="overwrite an existing file, and skip the check for free space")
    ] = False,
    kind: Annotated[
        str, Option("--format", help="image format: raw, qcow2, vmdk, vhdx, vdi or vhd (default: from the file name)")
    ] = "",
    passphrase_file: PassphraseFile = None,
) -> None:
    """Write a volume or snapshot as an image: to a file, or - for stdout."""
    session.load_nodes()
    if not word:
        misuse("Specify the destination: a file, or - for stdout")
    where = "stdout" if word == STDOUT else word
    try:
        place = place_of(word, kind, force=force)
        volumes = volumes_of(session, "dog vdi export")
        with cleaning_up_on_signals(), closing(volumes), volumes.job(f"export of {shown} to {where}") as job:
            meter = Meter(job, data_on_stdout=word == STDOUT)
            with _frozen(session, volumes, shown, selector, passphrase_file) as opened:
                _copy(opened, place, meter, force=force)
    except FileExistsError:
        fail(f"{word} exists already; -f replaces it", EXIT_EXISTS)
    except (CannotWrite, QemuFailed) as error:
        fail(f"Failed to export {shown} to {where}: {error}")
    except OSError as error:
        fail(f"Failed to export {shown} to {where}: {error.strerror or error}", EXIT_SYSTEM)
    except SheepdogError as error:
        fail(f"Failed to export {shown}: {error}", error.exit_code)


# ---- which moment


@contextmanager
def _frozen(
    session: Session, volumes: ClusterVolumes, shown: str, selector: Selector, source: str | None
) -> Iterator[OpenDisk]:
    """The vdi or snapshot is open, and nobody changes it."""
    inode, name, secret = open_inode(session, shown, selector), name_bytes(shown), None
    if not selector and header_of(inode) is not None:
        secret = passphrase(source, shown, f"Passphrase of VDI {shown}")  # before the moment that the image shows
    with ExitStack() as stack:
        if not selector and not inode.header.is_hypervolume:
            _clear_abandoned(session, volumes, name)
            selector = Selector(tag=TAG + secrets.token_hex(8).encode())
            stack.callback(_remove, volumes, name, selector.tag)
            cluster(session).send_command(commands.Snapshot(names=[name], tag=selector.tag))
        elif not selector and (found := users(volumes.call, name)):
            fail(f"VDI {shown} is a hyper volume, which cannot have snapshots, and is in use by {', '.join(found)}")
        opened = open_remote(session, volumes, shown, selector, source=source, secret=secret, read_only=True)
        yield stack.enter_context(closing(opened))


def _remove(volumes: ClusterVolumes, name: bytes, tag: bytes) -> None:
    try:
        # Requests that nobody waits for may be under way.
        Client(volumes.call).send_command(commands.Delete(name=name, tag=tag, force=True))
    except SheepdogError as error:
        if isinstance(error, SheepTooOld) or error.result in (Result.NO_VDI, Result.NO_TAG):
            return  # it was not made, or is gone
        complain(f"The snapshot {tag.decode()} remains; the next export will delete it: {error}")


def _clear_abandoned(session: Session, volumes: ClusterVolumes, name: bytes) -> None:
    for found in walk(session, name=name):
        header = found.header
        ours = header.name == name and header.is_snapshot and header.tag.startswith(TAG)
        if not ours or abs(time.time() - unix_time(header.snap_ctime)) < ABANDONED_S:
            continue
        try:
            if not users(volumes.call, name, Selector(tag=header.tag)):
                Client(volumes.call).send_command(commands.Delete(name=name, tag=header.tag))
        except RequestError:
            pass  # somebody else was quicker


# ---- the content


def _copy(opened: OpenDisk, place: Place, meter: Meter, *, force: bool) -> None:
    disk = opened.disk
    size = disk.size_bytes
    pieces = list(_pieces(opened))
    needed = sum(piece.length for piece in pieces)
    if not force:
        check_room(place, needed)
    encrypted = opened.begin > 0  # behind its header
    with open_place(place, size, private=encrypted) as target:

        def save(piece: Piece) -> None:
            data = bytearray(piece.length)
            try:
                disk.read_into(piece.offset, memoryview(data))
                target.write(piece.offset, data, piece.before)
            except BaseException:
                target.give_up()
                raise
            meter.advance(piece.length)

        with meter.running(needed):
            side_by_side(iter(pieces), save, meter)
            target.finish(pieces[-1].offset + pieces[-1].length if pieces else 0)


def _pieces(opened: OpenDisk) -> Iterator[Piece]:
    """What the map names. No more is asked for at once than one request can have."""
    disk, inode = opened.disk, opened.inode
    before = 0
    for index, _ in inode.map.items():
        begin = index * inode.object_bytes - opened.begin
        end = min(begin + inode.object_bytes, disk.size_bytes)
        for offset in range(max(begin, 0), end, DATA_BYTES_MAX):
            length = min(DATA_BYTES_MAX, end - offset)
            yield Piece(offset, length, before)
            before = offset + length
