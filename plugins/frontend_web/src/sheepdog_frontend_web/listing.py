"""The volumes of the cluster as a tree: the snapshots of each name, and the clones of each snapshot."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from sheepdog.api import VolumeInfo, VolumeSpace

PAGE_VOLUMES: Final = 25
FOUND_MAX: Final = 32  # cached searches
_NUMBER = re.compile("[0-9a-f]{1,6}")


@dataclass(slots=True)
class Family:
    """A volume with its snapshots.

    :param working: ``None`` if it was deleted, and snapshots of it are left.
    :param snapshots: the newest first.
    :param origin: the snapshot of another volume that it was cloned from.
    :param text: the text that a search matches.
    """

    name: str
    working: VolumeInfo | None = None
    snapshots: list[VolumeInfo] = field(default_factory=list)
    origin: VolumeInfo | None = None
    text: str = ""

    @property
    def newest(self) -> VolumeInfo:
        """The working volume, or else the newest snapshot."""
        return self.working or self.snapshots[0]

    @property
    def used_bytes(self) -> int | None:
        """The bytes of the volume and its snapshots, for one replica; ``None`` if a part was not counted."""
        counts = [info.own_bytes for info in (*([self.working] if self.working else ()), *self.snapshots)]
        known = [count for count in counts if count is not None]
        return sum(known) if len(known) == len(counts) else None

    def snapshot(self, number: int) -> VolumeInfo | None:
        """The snapshot of that number."""
        return next((info for info in self.snapshots if info.snap_id == number), None)


SORTS: Final[Mapping[str, Callable[[Listing, Family], tuple[str | float, str]]]] = {
    "name": lambda _, family: (family.text, family.name),
    "size": lambda _, family: (-family.newest.size_bytes, family.name),
    "used": lambda listing, family: (-(listing.used_bytes(family) or 0), family.name),
    "new": lambda _, family: (-family.newest.since, family.name),
}


@dataclass(frozen=True, slots=True)
class Page:
    """One page of search results. ``number`` begins with 1."""

    families: Sequence[Family]
    number: int
    pages: int
    found: int


class Listing:
    """All volumes at one moment."""

    def __init__(self, volumes: Iterable[VolumeInfo] = ()) -> None:
        self.families: dict[str, Family] = {}
        self.clones: dict[int, list[str]] = {}  # vid of a snapshot -> names of its clones
        self.space: Mapping[int, VolumeSpace] = {}
        """By vid. It is empty in a classic cluster."""
        self.snapshots = 0
        self.volumes = 0
        """How many there are, without snapshots."""
        self._by_vid = by_vid = dict[int, VolumeInfo]()
        self._found: dict[tuple[str, str], list[Family]] = {}
        first: dict[str, VolumeInfo] = {}
        for info in volumes:
            by_vid[info.vid] = info
            family = self.families.setdefault(info.name, Family(info.name))
            if info.snapshot:
                family.snapshots.append(info)
                self.snapshots += 1
            else:
                family.working = info
                self.volumes += 1
            if info.name not in first or info.snap_id < first[info.name].snap_id:
                first[info.name] = info
        for name, info in first.items():
            family = self.families[name]
            family.snapshots.sort(key=lambda one: -one.snap_id)
            family.text = "\n".join([name, *(one.tag for one in family.snapshots)]).casefold()
            origin = by_vid.get(info.parent_vid)
            if origin is not None and origin.name != name:
                family.origin = origin
                self.clones.setdefault(origin.vid, []).append(name)

    def used_bytes(self, one: Family | VolumeInfo) -> int | None:
        """The real bytes in a thin cluster, and otherwise the size of the objects; ``None`` if that is unknown."""
        if not self.space:
            return one.used_bytes if isinstance(one, Family) else one.own_bytes
        space = self.space.get((one.newest if isinstance(one, Family) else one).vid)
        return None if space is None else space.real_bytes

    def find(self, words: str, sort: str, number: int) -> Page:
        """The volumes that match all these words, each by name, tag or vid."""
        found = self._found.get((words, sort))
        if found is None:
            if len(self._found) >= FOUND_MAX:
                self._found.clear()
            having = self._having(words.casefold().split())
            found = self._found[words, sort] = sorted(having, key=partial(SORTS[sort], self))
        pages = max(1, -(-len(found) // PAGE_VOLUMES))
        number = min(max(number, 1), pages)
        start = (number - 1) * PAGE_VOLUMES
        return Page(found[start : start + PAGE_VOLUMES], number, pages, len(found))

    def _having(self, words: Sequence[str]) -> list[Family]:
        found = list(self.families.values())
        for word in words:
            numbered = self._by_vid.get(int(word, 16)) if _NUMBER.fullmatch(word) else None
            name = numbered.name if numbered is not None else None
            found = [family for family in found if word in family.text or family.name == name]
        return found
