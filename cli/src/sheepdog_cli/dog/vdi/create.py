"""``dog vdi create``."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, NamedTuple

from typer import Argument, Option, Typer

from sheepdog.client import admin, volume
from sheepdog.client.management import SheepTooOld
from sheepdog.encryption.mark import header_bytes, stored_bytes
from sheepdog.errors import (
    ConfigError,
    ProtocolError,
    RequestError,
    SheepdogError,
    TransportError,
)
from sheepdog.model.inode import object_count
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX, HYPERVOLUME_SHIFT, flat_bytes_max
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.settings import REPLICATED_ONLY
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import EXPLAINED, api_name, cluster, warned
from sheepdog_cli.dog.options import Raw, Verbose
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.passphrases import PassphraseFile, passphrase, warn_of_loss
from sheepdog_cli.dog.room import NoSpaceCheck, check_room
from sheepdog_cli.dog.session import Session, classic_words, describe, ending, fail, misuse, name_bytes
from sheepdog_cli.dog.vdi import old_sheep
from sheepdog_cli.dog.vdi.common import check_meant, choose_redundancy, shard_count, volume_size
from sheepdog_cli.dog.vdi.options import (
    Copies,
    DiskClass,
    Encrypted,
    NewLabels,
    Prealloc,
    RedundancyPlugin,
    Shift,
    VolumeName,
)
from sheepdog_cli.dog.vdi.selection import wanted
from sheepdog_cli.sizes import disk_bytes, format_size

if TYPE_CHECKING:
    from collections.abc import Callable

    from sheepdog.model.clusterinfo import ClusterInfo

SHIFT_MAX = 31

app = Typer()


class Made(NamedTuple):
    """A new vdi. ``secret`` is its passphrase, empty if it is not encrypted."""

    vid: int
    secret: bytes


class NewVolume(NamedTuple):
    """What the command line says about a volume that is to be created."""

    name: str
    copies: CopyPolicy | None
    shift: int | None
    plugin: str | None
    encrypted: bool
    passphrase_file: str | None
    label: list[str] | None
    hyper: bool = False
    write_back: bool = False
    disk_class: str = ""


@app.command("create", context_settings=classic("PycaphrvzT", sizes=True))
def create(
    session: Session,
    shown: VolumeName,
    text: Annotated[str | None, Argument(metavar="<size>")] = None,
    prealloc: Prealloc = False,
    hyper: Annotated[bool, Option("-y", "--hyper", help="create a hyper volume (up to 16 PB)")] = False,
    copies: Copies = None,
    shift: Shift = None,
    plugin: RedundancyPlugin = None,
    encrypted: Encrypted = False,
    passphrase_file: PassphraseFile = None,
    label: NewLabels = None,
    disk_class: DiskClass = None,
    write_back: Annotated[
        bool,
        Option("--write-back", help="acknowledge writes from memory, and make them durable when the guest flushes"),
    ] = False,
    no_space_check: NoSpaceCheck = False,
    raw: Raw = False,
    verbose: Verbose = False,
) -> None:
    """Create a volume."""
    session.load_nodes()
    if text is None:
        misuse("Please specify the VDI size")
    size = disk_bytes(text, volume_size(text))
    if write_back and (copies.policy if copies else _cluster_info(session, shown).copy_policy):
        fail(REPLICATED_ONLY)
    new = NewVolume(
        shown, copies, shift, plugin, encrypted, passphrase_file, label, hyper, write_back, disk_class or ""
    )

    def check() -> None:
        check_meant(text, size)
        if prealloc:  # one that cannot fit would take the space that running guests need, and then fail
            check_room(
                session, f"create VDI {shown}", {str(copies or ""): size}, dry_run=False, skip=no_space_check,
                pauses=False, disk_class=new.disk_class,
            )  # fmt: skip

    made = make(session, new, size, check)
    if prealloc:
        _preallocate(session, shown, made.vid)
    if verbose:
        sys.stdout.write(f"{made.vid:x}\n" if raw else f"VDI ID of newly created VDI: {made.vid:x}\n")


def make(
    session: Session, new: NewVolume, disk_size: int, check: Callable[[], None] = lambda: None, *, fitting: bool = False
) -> Made:
    """Creates the volume that ``new`` describes.

    :param disk_size: the bytes that a guest sees.
    :param check: is called if the size is valid, before any prompt or change.
    :param fitting: use larger objects than the default if the size requires them.
    :raises Quit: the volume was not created; the error was printed.
    """
    shown, hyper, encrypted, redundancy = new.name, new.hyper, new.encrypted, new.copies
    name_bytes(shown)  # refuses a long name before anything is asked
    given_shift = new.shift or 0
    if hyper and given_shift:
        fail("Don't specify both -y and -z options, please")
    failure = f"Failed to create VDI {shown}"
    shift = HYPERVOLUME_SHIFT if hyper else given_shift or _cluster_info(session, shown).block_size_shift
    if not shift:
        fail(f"{failure}: {describe(Result.WAIT_FOR_FORMAT)}")

    def stored(shift: int) -> int:
        return stored_bytes(disk_size, header_bytes(1 << shift)) if encrypted else disk_size

    if fitting and not given_shift:
        while shift < SHIFT_MAX and stored(shift) > flat_bytes_max(shift):
            shift = given_shift = shift + 1
    size = stored(shift)
    _check_size(size, hyper, shift)
    check()
    labels = wanted(new.label)
    secret = b""
    if encrypted:
        warn_of_loss(session, shown)
        secret = passphrase(new.passphrase_file, shown, f"Passphrase of VDI {shown}", new=True)
    if new.plugin is not None:
        choose_redundancy(session, shard_count(redundancy), new.plugin, failure)
    chosen_shift = shift if hyper else given_shift  # the cluster knows its own default
    try:
        try:
            made = cluster(session).create_volume(
                api_name(shown), disk_size, redundancy=str(redundancy or ""), labels=labels, write_back=new.write_back,
                passphrase=secret or None, object_bytes=chosen_shift and 1 << chosen_shift, hyper=hyper, exclusive=True,
                disk_class=new.disk_class,
            )  # fmt: skip
            vid = warned(made).vid
        except SheepTooOld:
            if new.write_back or new.disk_class:
                raise
            vid = old_sheep.create(session, shown, size, redundancy, chosen_shift, hyper=hyper)
            if encrypted:
                old_sheep.encrypt(session, shown, vid, secret, 1 << shift)
            if labels:
                old_sheep.label(session, shown, labels)
    except ConfigError as error:
        fail(f"{failure}: {error}")
    except SheepdogError as error:
        if error.result in EXPLAINED and new.disk_class:
            fail(f"{failure}: {error}")
        if error.result == Result.INVALID_PARMS and redundancy and redundancy.policy:
            choose_redundancy(session, redundancy.policy, new.plugin, failure)  # may fail with a more specific message
        fail(f"{failure}: {classic_words(error)}")
    return Made(vid, secret)


def _cluster_info(session: Session, shown: str) -> ClusterInfo:
    try:
        return admin.cluster_info(session.call)
    except TransportError:
        fail(f"Failed to create VDI {shown}: {describe(Result.EIO)}")
    except (RequestError, ProtocolError) as error:
        fail(f"Failed to create VDI {shown}: {error}")


def _check_size(size: int, hyper: bool, shift: int) -> None:
    if size > HYPERVOLUME_BYTES_MAX:
        misuse("VDI size is too large")
    limit = flat_bytes_max(shift)
    if not hyper and size > limit:
        misuse(
            f"VDI size is larger than {format_size(limit)} bytes, please use '-y' to create a hyper volume with size "
            f"up to {format_size(HYPERVOLUME_BYTES_MAX)} bytes or use '-z' to create larger object size volume"
        )


def _preallocate(session: Session, shown: str, vid: int) -> None:
    with ending(f"VDI {shown} exists, but is not fully preallocated. Delete it to free its space"):
        inode = volume.Inode.read(session.call, vid)
        size, shift = inode.header.vdi_size, inode.header.block_size_shift
        progress = Progress(size)
        disk = volume.Volume(inode, flags=Flag.DIRECT)
        for index in range(object_count(size, shift)):
            disk.write_piece(volume.Piece(index, 0, 0), b"")
            progress.advance(min(1 << shift, size - progress.done))
