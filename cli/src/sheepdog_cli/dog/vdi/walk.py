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
    """Every volume that is not deleted, by vid. An unreadable one is reported on stderr and left out.

    :param name: only volumes of this name are needed, but others may be yielded too.
    :param maps: also read the block maps, or count their objects.
    :param entries: the entries of the maps are needed, not only their number.
    :param unread: collects the volumes whose inode is currently unavailable, instead of reporting them.
    :param skipped: collects the vids of all volumes that are left out.
    :raises Quit: the list itself cannot be fetched; the error was printed.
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
