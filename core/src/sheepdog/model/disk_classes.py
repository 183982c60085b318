"""Disk classes: their names, and what an epoch records about them (docs/move.md).

A volume is created in a class, and its inode records that permanently, like its anchor. Everything about classes that
can change is a part of the epoch: which nodes have disks of a class, and which volumes were moved to another one. So
recovery knows where an object belonged in every past epoch, and a move is as safe as a change of members.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from struct import Struct, error
from typing import NamedTuple

from sheepdog.errors import InvalidParameters, ProtocolError
from sheepdog.model.vacancies import NO_VACANCIES, Vacancies

ANY = "any"  # how operators spell the absence of a class, which is the empty name in the code
NAME_BYTES_MAX = 16
CLASSES_MAX = 16  # in use at the same time
MOVED_MAX = 4000  # every epoch lists the moved volumes, and must fit into a node's greeting

_NAME = re.compile(rf"[a-z0-9][a-z0-9_-]{{0,{NAME_BYTES_MAX - 1}}}", re.ASCII)
_MOVE = Struct("<II")  # anchor, epoch


def class_name(text: str) -> str:
    """The name in lower case; empty for ``any`` and for no text.

    :raises InvalidParameters: no class can have that name.
    """
    name = text.strip().lower()
    if name and not _NAME.fullmatch(name):
        raise InvalidParameters(
            f"{text!r:.60} is not a disk class; a name has up to {NAME_BYTES_MAX} letters, digits, '-' and '_', "
            "such as ssd"
        )
    return "" if name == ANY else name


class Move(NamedTuple):
    """The class that a volume was moved to, and the epoch that the move started."""

    disk_class: str
    epoch: int


@dataclass(frozen=True, slots=True)
class ClassMap:
    """The classes of one epoch. It is false in a cluster that uses none.

    :param sizes: class -> ``address:port`` -> the bytes of that node's disks. It lists only the classes that volumes
        use, and keeps absent nodes, so that a node which returns gets its ring positions back at once.
    :param moved: the moves, by anchor.
    :param vacancies: the other part of an epoch that decides the placement. It is stored and sent with the classes.
    """

    sizes: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    moved: Mapping[int, Move] = field(default_factory=dict)
    vacancies: Vacancies = NO_VACANCIES

    def __bool__(self) -> bool:
        return bool(self.sizes or self.moved)

    def pack(self) -> bytes:
        """CBOR; no bytes for an empty map."""
        import cbor2  # not at the top: sheepdog.api imports this module, and no library

        moved: dict[str, bytearray] = {}
        for anchor, move in sorted(self.moved.items()):
            moved.setdefault(move.disk_class, bytearray()).extend(_MOVE.pack(anchor, move.epoch))
        more = {"vacancies": self.vacancies.pack()} if self.vacancies else {}
        return cbor2.dumps({"sizes": self.sizes, "moved": moved, **more}, canonical=True) if self or more else b""

    @classmethod
    def unpack(cls, data: bytes) -> ClassMap:
        """:raises ProtocolError: ``pack`` did not make this."""
        import cbor2

        if not data:
            return NO_CLASSES
        try:
            found = cbor2.loads(data)
            sizes = {str(name): {str(node): int(its[node]) for node in its} for name, its in found["sizes"].items()}
            moved = {
                anchor: Move(str(name), epoch)
                for name, records in found["moved"].items()
                for anchor, epoch in _MOVE.iter_unpack(records)
            }
            vacancies = Vacancies.unpack(found["vacancies"]) if "vacancies" in found else NO_VACANCIES
        except (cbor2.CBORDecodeError, error, AttributeError, KeyError, TypeError, ValueError) as failure:
            raise ProtocolError(f"the disk classes of an epoch are malformed: {failure}") from None
        return cls(sizes, moved, vacancies)


NO_CLASSES = ClassMap()
