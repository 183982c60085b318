"""The everyday commands for a sheep of the original, which does not know the management API.

dog does the work itself then, with the requests that the original dog sends. The errors are those of ``client.volume``.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from sheepdog.client import volume
from sheepdog.client.management import SheepTooOld
from sheepdog.encryption.mark import header_bytes
from sheepdog.errors import RequestError, SheepdogError, TransportError
from sheepdog.model import labels
from sheepdog.model.inode import ENCRYPTED
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.settings import LABELS, Change
from sheepdog.wire import commands
from sheepdog_cli.dog.management import change_settings, cluster
from sheepdog_cli.dog.session import Session, fail, name_bytes, reporting
from sheepdog_cli.dog.vdi.common import complain_object, failing_with


def create(session: Session, shown: str, size: int, redundancy: CopyPolicy | None, shift: int, *, hyper: bool) -> int:
    """Creates a volume, and returns its vid.

    :param shift: 0 for the default of the cluster.
    """
    copies, policy = (redundancy.copies, redundancy.policy) if redundancy else (0, 0)
    name = name_bytes(shown)
    return volume.create_vdi(
        session.call, name, size=size, copies=copies, policy=policy, store_policy=int(hyper), shift=shift
    ).vid


def encrypt(session: Session, shown: str, vid: int, secret: bytes, object_bytes: int) -> None:
    """Writes the LUKS2 header of a new volume. If that fails, it deletes the volume and ends the command."""
    from sheepdog.client.encryption_record import set_record
    from sheepdog.client.plain import write_changes
    from sheepdog.encryption.luks import Header

    try:
        inode = volume.Inode.read(session.call, vid)
        set_record(inode, ENCRYPTED)  # first, so that an early guest is refused and does not get a plain disk
        write_changes(inode, Header.make(secret, header_bytes(object_bytes), os.urandom)[1])
    except (SheepdogError, KeyboardInterrupt) as error:
        with suppress(RequestError, TransportError):
            volume.delete_vdi(session.call, name_bytes(shown))
        complain_object(error)
        fail(f"Failed to create VDI {shown}: its keys cannot be written")


def label(session: Session, shown: str, wanted: Mapping[str, str]) -> None:
    """Gives a new volume its labels, or ends the command."""
    with reporting((SheepdogError, ValueError), f"VDI {shown} was created without its labels"):
        change_settings(session.call, [Change(LABELS, name_bytes(shown), labels.pack(wanted))])


def snapshot(session: Session, inode: volume.Inode, tag: bytes) -> tuple[int, int]:
    """Takes a snapshot. Returns the new vid of the volume, and the vid of the snapshot."""
    header = inode.header
    with failing_with(None):
        # The daemon copies the tag with the inode that becomes the snapshot, so the tag must be written first.
        volume.set_tag(inode, tag)
    made = volume.create_like(session.call, header.name, header, base_vid=header.vdi_id, snapshot=True)
    # If another client was faster, the snapshot is of the newer working volume, whose vid the sheep returns.
    return made.vid, made.attr_id or header.vdi_id


def snapshot_together(session: Session, names: Sequence[str], tag: bytes) -> list[tuple[int, int]]:
    """As ``snapshot``, for several volumes at one moment. Ends the command if the sheep cannot do that."""
    try:
        answer = cluster(session).send_command(commands.Snapshot(names=[name_bytes(name) for name in names], tag=tag))
    except SheepTooOld:
        fail("This sheep runs a release that can snapshot only one volume at a time")
    return [(vid, frozen) for vid, frozen in answer["vids"]]


def resize(inode: volume.Inode, stored_bytes: int) -> None:
    """Writes a larger size into the inode."""
    inode.write_header(replace(inode.header, vdi_size=stored_bytes))
