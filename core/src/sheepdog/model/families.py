"""Volumes by number, and who descends from whom.

A child names its parent, so a table of volumes is a forest. Here each parent knows its children as well, and how many
lines below it lead to a living volume; so whether a deleted volume has living descendants is one look-up, however many
volumes there are. The count of a volume changes that of its parent only between 0 and 1, which keeps changes cheap too:
a line of snapshots is walked when its last living volume goes, not for each change.

A parent that nobody knows is kept in mind: what descends from it may descend from any volume.
"""

from __future__ import annotations

from collections.abc import Container, Iterator

from sheepdog.model.name_index import NameIndex
from sheepdog.model.vdi_state import VdiState


class Families:
    """The states of all known volumes. ``states`` is for reading; changes go through the methods."""

    __slots__ = ("_children", "_lines", "_names", "_strangers", "states")

    def __init__(self) -> None:
        self.states: dict[int, VdiState] = {}
        self._children: dict[int, int | set[int]] = {}  # the only child, as most have one at the most, or all of them
        self._lines: dict[int, int] = {}  # children with somebody alive in their line, and 1 for a living volume itself
        self._strangers: set[int] = set()  # unknown parents of lines with a living volume
        self._names: NameIndex | None = None

    @property
    def names(self) -> NameIndex:
        """It is built at its first use: sorting once is much cheaper than inserting each state of a starting node."""
        if self._names is None:
            self._names = NameIndex(self.states.values())
        return self._names

    def put(self, state: VdiState) -> None:
        """``state`` replaces what was known of its volume."""
        vid = state.vid
        known = self.states.get(vid)
        if known is not None and known.parent_vid != state.parent_vid:
            self.pop(vid)
            known = None
        self.states[vid] = state
        if self._names is not None:
            self._names.replace(known, state)
        if known is None:
            self._strangers.discard(vid)
            if state.parent_vid:
                self._adopt(state.parent_vid, vid)
                if vid in self._lines:
                    self._count(state.parent_vid, 1)
            if not state.deleted:
                self._count(vid, 1)
        elif known.deleted != state.deleted:
            self._count(vid, -1 if state.deleted else 1)

    def pop(self, vid: int) -> None:
        """Nothing is known of the volume; its children keep its number."""
        state = self.states.get(vid)
        if state is None:
            return
        if not state.deleted:
            self._count(vid, -1)
        del self.states[vid]
        if self._names is not None:
            self._names.replace(state, None)
        if vid in self._lines:
            self._strangers.add(vid)
        if state.parent_vid:
            self._disown(state.parent_vid, vid)
            if vid in self._lines:
                self._count(state.parent_vid, -1)

    def clear(self) -> None:
        """No volume is known."""
        for content in (self.states, self._children, self._lines, self._strangers):
            content.clear()
        self._names = None

    def children(self, vid: int) -> set[int]:
        """The volumes that name this one as their parent."""
        found = self._children.get(vid, set())
        return {found} if isinstance(found, int) else found

    def distances(self, vid: int, count_max: int) -> dict[int, int]:
        """The volume and its nearest relatives, each with the number of steps to it. May run on any thread."""
        found = {vid: 0}
        queue = [vid]
        for one in queue:
            state = self.states.get(one)
            for other in (0 if state is None else state.parent_vid, *sorted(self.children(one))):
                if other and other not in found and len(found) < count_max:
                    found[other] = found[one] + 1
                    queue.append(other)
        return found

    def may_live_on(self, vid: int) -> bool:
        """Whether the volume or what descends from it is alive; also if that cannot be ruled out."""
        return vid in self._lines or bool(self._strangers)

    def living(self, vid: int, past: Container[int] = ()) -> Iterator[int]:
        """The living volumes among it and its descendants, the nearest first; then those that may be, by what is known.

        :param past: volumes of which the descendants are left out. May grow while the result is gone through.
        """
        seen: set[int] = set()
        for first in (vid, *sorted(self._strangers)):
            row = [first]
            while row:
                row = [one for one in row if one in self._lines and one not in seen]
                seen.update(row)
                for one in row:
                    state = self.states.get(one)
                    if state is not None and not state.deleted:
                        yield one
                row = [child for one in row if one not in past for child in sorted(self.children(one))]

    def extinct(self) -> Iterator[list[int]]:
        """The volumes of each family without a living one."""
        for first in sorted(self.states.keys() - self._lines.keys()):
            if self.states[first].parent_vid not in self.states:
                family = [first]
                for vid in family:
                    family += sorted(self.children(vid))
                yield family

    def _adopt(self, parent: int, child: int) -> None:
        known = self._children.get(parent)
        if known is None:
            self._children[parent] = child
        elif isinstance(known, int):
            self._children[parent] = {known, child}
        else:
            known.add(child)

    def _disown(self, parent: int, child: int) -> None:
        known = self._children[parent]
        if isinstance(known, int) or len(known) == 1:
            del self._children[parent]
        else:
            known.discard(child)

    def _count(self, vid: int, change: int) -> None:
        """The volume has one living line more or less, and so have its ancestors as far as that is news to them."""
        while vid:
            before = self._lines.get(vid, 0)
            if before + change:
                self._lines[vid] = before + change
            else:
                del self._lines[vid]
            state = self.states.get(vid)
            if state is None:
                (self._strangers.add if before + change else self._strangers.discard)(vid)
                return
            if before and before + change:
                return
            vid = state.parent_vid
