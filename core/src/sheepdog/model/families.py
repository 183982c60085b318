"""The volume states by vid, with an index of their descendants.

Each volume names its parent, so the volumes form a forest. This index also stores each volume's children, and how many
of their subtrees contain a living (not deleted) volume. Finding out whether a deleted volume has living descendants
thus takes one lookup, however many volumes there are. A volume's count affects its parent's only when it changes
between 0 and 1, which keeps updates cheap too: a chain of snapshots is walked only when its last living volume is
deleted.

The index also tracks unknown parents, because their descendants may descend from any volume.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Set
from dataclasses import replace

from sheepdog.model.name_index import NameIndex
from sheepdog.model.vdi_state import VdiState


class Families:
    """The states of all known volumes. ``states`` is for reading; changes go through the methods."""

    __slots__ = ("_children", "_lines", "_names", "_strangers", "states")

    def __init__(self) -> None:
        self.states: dict[int, VdiState] = {}
        self._children: dict[int, int | set[int]] = {}  # a single child (the usual case), or a set
        self._lines: dict[int, int] = {}  # children with a living volume in their subtree, plus 1 if it is living
        self._strangers: set[int] = set()  # unknown parents that have a living descendant
        self._names: NameIndex | None = None

    @property
    def names(self) -> NameIndex:
        """The name index. It is built on first use, because sorting once is much cheaper than inserting each state."""
        if self._names is None:
            self._names = NameIndex(self.states.values())
        return self._names

    def put(self, state: VdiState) -> None:
        """Adds or replaces the state of a volume."""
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
        """Removes the state of a volume. Its children keep its vid as their parent."""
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

    def splice(self, vid: int) -> None:
        """Removes the state of a volume, and gives its children to its parent. It visits no other ancestor."""
        state = self.states[vid]
        if not state.deleted:
            self.put(state := replace(state, deleted=True))
        parent, children = state.parent_vid, self.children(vid)
        del self.states[vid]
        self._children.pop(vid, None)
        if parent and parent != vid:
            self._disown(parent, vid)
        for child in children - {vid}:
            self.states[child] = replace(self.states[child], parent_vid=parent)
            if parent:
                self._adopt(parent, child)
        if (lines := self._lines.pop(vid, 0)) and parent in self._lines:
            self._lines[parent] += lines - 1

    def clear(self) -> None:
        """Removes all states."""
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

    @property
    def strangers(self) -> Set[int]:
        """The unknown parents that have a living descendant."""
        return self._strangers

    def descendants(self, vids: Iterable[int]) -> set[int]:
        """The volumes that descend from any of these, or from an unknown parent. Deleted ones are included."""
        found: set[int] = set()
        queue = [*vids, *self._strangers]
        for one in queue:
            new = self.children(one) - found
            found |= new
            queue += new
        return found

    def may_live_on(self, vid: int) -> bool:
        """Whether the volume or a descendant is living, or that cannot be ruled out."""
        return vid in self._lines or bool(self._strangers)

    def living(self, vid: int, past: Container[int] = ()) -> Iterator[int]:
        """The living volumes among ``vid`` and its descendants, the nearest first, then those below unknown parents.

        :param past: volumes whose descendants are left out. It may grow during the iteration.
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
        """Adds ``change`` to the volume's count, and propagates it to the ancestors while a count is or was zero."""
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
