"""``dog vdi export``: writes the content of a volume or snapshot as an image.

A working volume is exported from a temporary snapshot, so the image shows one point in time even while clients write.
If a killed dog leaves such a snapshot, the next export of the volume deletes it.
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

TAG = b"dog-vdi-export-"  # prefix of the temporary snapshots' tags; a random suffix follows
ABANDONED_S = 60.0  # a temporary snapshot that is older, and that no client has open, is abandoned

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
        with (
            cleaning_up_on_signals(),
            closing(volumes),
            volumes.job(f"export of {shown} to {where}", volumes=[shown]) as job,
        ):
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


# ---- the point in time


@contextmanager
def _frozen(
    session: Session, volumes: ClusterVolumes, shown: str, selector: Selector, source: str | None
) -> Iterator[OpenDisk]:
    """Opens the snapshot, or a temporary snapshot of the volume. An unused hypervolume is opened directly."""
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
        # Forced, because abandoned requests may still be in flight.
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
            pass  # another client was faster


# ---- the content


def _copy(opened: OpenDisk, place: Place, meter: Meter, *, force: bool) -> None:
    disk = opened.disk
    size = disk.size_bytes
    pieces = list(_pieces(opened))
    needed = sum(piece.length for piece in pieces)
    if not force:
        check_room(place, needed)
    encrypted = opened.begin > 0  # the data of an encrypted volume begins after its header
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
    """The allocated ranges of the block map, in pieces that each fit into one request."""
    disk, inode = opened.disk, opened.inode
    before = 0
    for index, _ in inode.map.items():
        begin = index * inode.object_bytes - opened.begin
        end = min(begin + inode.object_bytes, disk.size_bytes)
        for offset in range(max(begin, 0), end, DATA_BYTES_MAX):
            length = min(DATA_BYTES_MAX, end - offset)
            yield Piece(offset, length, before)
            before = offset + length
