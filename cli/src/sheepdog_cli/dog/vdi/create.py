"""``dog vdi create``."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, NamedTuple

from typer import Argument, Option, Typer

from sheepdog.client import admin, volume
from sheepdog.encryption.mark import header_bytes, stored_bytes
from sheepdog.errors import ConfigError, ProtocolError, RequestError, TransportError
from sheepdog.model.inode import ENCRYPTED, object_count
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX, HYPERVOLUME_SHIFT, flat_bytes_max
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.settings import WRITE_BACK
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Raw, Verbose
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.passphrases import PassphraseFile, passphrase, warn_of_loss
from sheepdog_cli.dog.session import EXIT_FAILURE, Quit, Session, complain, describe, fail, misuse, name_bytes
from sheepdog_cli.dog.vdi.cache import REPLICATED_ONLY, set_mode
from sheepdog_cli.dog.vdi.common import check_meant, choose_redundancy, complain_object, strips_of, volume_size
from sheepdog_cli.dog.vdi.label import set_labels
from sheepdog_cli.dog.vdi.options import Copies, Encrypted, NewLabels, Prealloc, RedundancyPlugin, Shift, VolumeName
from sheepdog_cli.dog.vdi.selection import wanted
from sheepdog_cli.sizes import disk_bytes, format_size

if TYPE_CHECKING:
    from collections.abc import Callable

    from sheepdog.encryption.luks import Change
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
    write_back: Annotated[
        bool,
        Option("--write-back", help="acknowledge writes from memory, and make them durable when the guest flushes"),
    ] = False,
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
    new = NewVolume(shown, copies, shift, plugin, encrypted, passphrase_file, label, hyper)
    made = make(session, new, size, lambda: check_meant(text, size))
    if write_back:
        set_mode(session, shown, WRITE_BACK, f"Volume {shown} was created, but not as write-back")
    if prealloc:
        _preallocate(session, made.vid)
    if verbose:
        sys.stdout.write(f"{made.vid:x}\n" if raw else f"VDI ID of newly created VDI: {made.vid:x}\n")


def make(
    session: Session, new: NewVolume, disk_size: int, check: Callable[[], None] = lambda: None, *, fitting: bool = False
) -> Made:
    """The volume that ``new`` describes exists.

    :param disk_size: bytes that a guest sees.
    :param check: is called before anything is asked or made, if the size is possible.
    :param fitting: its objects are larger than usual if it needs that.
    :raises Quit: there is none; said on stderr.
    """
    shown, hyper, encrypted, redundancy = new.name, new.hyper, new.encrypted, new.copies
    name = name_bytes(shown)
    given_shift = new.shift or 0
    if hyper and given_shift:
        fail("Don't specify both -y and -z options, please")
    if hyper:
        shift = HYPERVOLUME_SHIFT
    else:
        shift = given_shift or _default_shift(session, shown)

    def stored(shift: int) -> int:
        return stored_bytes(disk_size, header_bytes(1 << shift)) if encrypted else disk_size

    if fitting and not given_shift:
        while shift < SHIFT_MAX and stored(shift) > flat_bytes_max(shift):
            shift = given_shift = shift + 1
    size = stored(shift)
    _check_size(size, hyper, shift)
    check()
    labels = wanted(new.label)
    # All that can go wrong with passphrases goes wrong before there is a vdi.
    secret, changes = _encryption(session, shown, new.passphrase_file, 1 << shift) if encrypted else (b"", [])
    if new.plugin is not None:
        choose_redundancy(session, strips_of(redundancy), new.plugin, f"Failed to create VDI {shown}")
    try:
        created = volume.create_vdi(
            session.call,
            name,
            size=size,
            copies=redundancy.copies if redundancy else 0,
            policy=redundancy.policy if redundancy else 0,
            store_policy=1 if hyper else 0,
            # The cluster knows its own default; a shift is sent only where it was chosen.
            shift=shift if hyper else given_shift,
        )
    except TransportError:
        fail(f"Failed to create VDI {shown}: {describe(Result.EIO)}")
    except RequestError as error:
        if error.result == Result.INVALID_PARMS and redundancy and redundancy.policy:
            # Perhaps this can say more.
            choose_redundancy(session, redundancy.policy, new.plugin, f"Failed to create VDI {shown}")
        fail(f"Failed to create VDI {shown}: {error}")
    if changes:
        _encrypt(session, shown, created.vid, changes)
    if labels:
        set_labels(session, shown, labels)
    return Made(created.vid, secret)


def _encryption(session: Session, shown: str, source: str | None, object_bytes: int) -> tuple[bytes, list[Change]]:
    """The passphrase, and what there is to write of the header of the new vdi."""
    from sheepdog.encryption.luks import Header

    warn_of_loss(session, shown)
    secret = passphrase(source, shown, f"Passphrase of VDI {shown}", new=True)
    try:
        return secret, Header.make(secret, header_bytes(object_bytes), os.urandom)[1]
    except ConfigError as error:
        fail(f"Failed to create VDI {shown}: {error}")


def _encrypt(session: Session, shown: str, vid: int, changes: list[Change]) -> None:
    """The vdi is encrypted, or there is none."""
    from sheepdog.client.encryption_record import set_record
    from sheepdog.client.plain import write_changes

    try:
        inode = volume.Inode.read(session.call, vid)
        set_record(inode, ENCRYPTED)  # first: a guest that comes too early is refused, and does not get a plain disk
        write_changes(inode, changes)
    except (RequestError, TransportError, KeyboardInterrupt) as error:
        with suppress(RequestError, TransportError):
            volume.delete_vdi(session.call, name_bytes(shown))
        complain_object(error)
        fail(f"Failed to create VDI {shown}: its keys cannot be written")


def _cluster_info(session: Session, shown: str) -> ClusterInfo:
    try:
        return admin.cluster_info(session.call)
    except TransportError:
        fail(f"Failed to create VDI {shown}: {describe(Result.EIO)}")
    except (RequestError, ProtocolError) as error:
        fail(f"Failed to create VDI {shown}: {error}")


def _default_shift(session: Session, shown: str) -> int:
    info = _cluster_info(session, shown)
    if info.block_size_shift == 0:
        fail(f"Failed to create VDI {shown}: {describe(Result.WAIT_FOR_FORMAT)}")
    return info.block_size_shift


def _check_size(size: int, hyper: bool, shift: int) -> None:
    if size > HYPERVOLUME_BYTES_MAX:
        misuse("VDI size is too large")
    limit = flat_bytes_max(shift)
    if not hyper and size > limit:
        misuse(
            f"VDI size is larger than {format_size(limit)} bytes, please use '-y' to create a hyper volume with size "
            f"up to {format_size(HYPERVOLUME_BYTES_MAX)} bytes or use '-z' to create larger object size volume"
        )


def _preallocate(session: Session, vid: int) -> None:
    try:
        inode = volume.Inode.read(session.call, vid)
        size, shift = inode.header.vdi_size, inode.header.block_size_shift
        progress = Progress(size)
        disk = volume.Volume(inode, flags=Flag.DIRECT)
        for index in range(object_count(size, shift)):
            disk.write_piece(volume.Piece(index, 0, 0), b"")
            progress.advance(min(1 << shift, size - progress.done))
    except RequestError as error:
        complain(str(error))
        raise Quit(EXIT_FAILURE) from None
    except TransportError:
        raise Quit(EXIT_FAILURE) from None
