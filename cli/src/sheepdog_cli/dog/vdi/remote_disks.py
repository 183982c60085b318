"""Opens volumes for commands that must survive the failure of the contacted sheep."""

from __future__ import annotations

from typing import NamedTuple

from sheepdog.client import volume
from sheepdog.client.plain import PlainDisk
from sheepdog.client.remote_volumes import ClusterVolumes, user_at
from sheepdog.contracts.outside import RemoteVolume
from sheepdog_cli.dog.passphrases import header_of, unlocked
from sheepdog_cli.dog.session import Session
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.dog.vdi.common import open_inode


class OpenDisk(NamedTuple):
    """A volume as guests see it. ``inode`` is as it was at opening, and the guest's data starts at offset ``begin``."""

    disk: RemoteVolume
    inode: volume.Inode
    begin: int

    def close(self) -> None:
        self.disk.close()


def volumes_of(session: Session, command: str) -> ClusterVolumes:
    """The volumes of the cluster that the command is about.

    :param command: the name that other clients see as the user of an open volume.
    :raises SheepdogError: the sheep cannot open volumes for other processes.
    """
    volumes = ClusterVolumes(session.address, user=user_at(command), connect=session.connect)
    volumes.check()
    return volumes


def open_remote(
    session: Session,
    volumes: ClusterVolumes,
    shown: str,
    selector: Selector = NO_SELECTOR,
    *,
    vid: int = 0,
    source: str | None = None,
    secret: bytes | None = None,
    read_only: bool = False,
) -> OpenDisk:
    """Opens the volume or snapshot as it is stored, so the sheep needs no key and also serves an incomplete volume.

    :param vid: required for an incomplete volume, which cannot be found by name.
    :param source: the value of ``--passphrase-file``.
    :param secret: its passphrase, if it is encrypted and was asked for already.
    :raises Quit: it cannot be opened; the error was printed.
    :raises SheepdogError: it cannot be opened; the caller prints the error.
    """
    inode = volume.Inode.read(volumes.call, vid) if vid else open_inode(session, shown, selector)
    snapshot = inode.header.snap_id if selector else None
    header = header_of(inode)
    if header is None:
        return OpenDisk(volumes.open(shown, snapshot=snapshot, read_only=read_only, as_stored=True), inode, 0)
    key = unlocked(inode, header, source, secret)[1]
    stored = volumes.open(shown, snapshot=snapshot, read_only=read_only, as_stored=True)
    return OpenDisk(PlainDisk(stored, header, key), inode, header.payload_offset)
