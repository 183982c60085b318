"""``sheepdog.client.walker`` for commands: what cannot be read is reported on stderr."""

from __future__ import annotations

from collections.abc import Iterator

from sheepdog.client import volume, walker
from sheepdog.client.absence import AbsentVdi, absent_vdis
from sheepdog.client.walker import WalkedVdi
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, complain, ending
from sheepdog_cli.dog.vdi.common import complain_object

__all__ = ["WalkedVdi", "absent", "walk"]


def walk(
    session: Session,
    *,
    name: bytes | None = None,
    maps: bool = False,
    entries: bool = False,
    unread: dict[int, volume.ObjectReadError] | None = None,
    skipped: list[int] | None = None,
) -> Iterator[WalkedVdi]:
    """Every vdi that is not deleted, by VDI id. One that cannot be read is said on stderr and left out.

    :param name: others are not wanted, though some may come.
    :param maps: the maps are read, too, or their objects counted.
    :param entries: the entries of the maps are wanted, not only how many there are.
    :param unread: takes those whose inode nobody has at present, instead of stderr.
    :param skipped: takes the VDI ids of all that are left out.
    :raises Quit: the list itself cannot be had; said on stderr.
    """

    def failed(vid: int | None, error: volume.ObjectReadError | ProtocolError) -> None:
        if vid is not None and skipped is not None:
            skipped.append(vid)
        if vid is None or not isinstance(error, volume.ObjectReadError):
            complain(str(error))
        elif unread is not None and error.result in (Result.NO_OBJ, Result.EIO):
            unread[vid] = error
        else:
            _complain_unread(error)

    with ending(None, EXIT_SYSTEM):
        yield from walker.walk(session.call, session.read_all, name=name, maps=maps, entries=entries, failed=failed)


def absent(session: Session, unread: dict[int, volume.ObjectReadError]) -> list[AbsentVdi]:
    """What the sheep knows of the volumes that ``walk`` could not read, by VDI id. It reports the others on stderr."""
    if not unread:
        return []
    try:
        known = absent_vdis(session.call, sorted(unread))
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    except ProtocolError as malformed:
        complain(str(malformed))
        known = {}
    for vid, error in sorted(unread.items()):
        if vid not in known:
            _complain_unread(error)
    return [vdi for _, vdi in sorted(known.items()) if vdi.name]


def _complain_unread(error: volume.ObjectReadError) -> None:
    complain_object(error)
    complain("Failed to read inode header")
