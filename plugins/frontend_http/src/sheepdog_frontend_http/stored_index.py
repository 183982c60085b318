"""The stored index of a container: its names in order, as of one generation of the container's log.

The index is a cache. The onodes are authoritative, and an index that is missing, damaged or too old is rebuilt from
them.

*Leaves* hold the entries of consecutive ranges of names, and are never changed. The *root* lists the leaves, and holds
the *changes* that some leaf does not include yet. Changes are kept by slot, because the log has no names: a change
voids the entry that a leaf has for the same slot.

A *checkpoint* moves the new part of the log into the root, and applies the root's changes to a fraction of the leaves,
in turn. After ``SWEEP_STEPS`` checkpoints all leaves include a change, and the root drops it. So the root stays small,
and a checkpoint rewrites few leaves although its names are spread over all of them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from operator import itemgetter
from typing import Final, NamedTuple

import cbor2

from sheepdog.api import HeldMap
from sheepdog_frontend_http.layout import PRIVATE, Damaged, Onode
from sheepdog_frontend_http.records import Records
from sheepdog_frontend_http.tasks import for_each

ROOT: Final = PRIVATE + b"index1"
LEAF_BYTES: Final = 128 * 1024  # by ``_weight``: about 1,000 entries with short names
CHANGES_BYTES_MAX: Final = 1024 * 1024  # with more, a checkpoint sweeps all leaves
SWEEP_STEPS: Final = 16
LEAVES_CACHED_MAX: Final = 8

NAME: Final = itemgetter(0)


class Entry(NamedTuple):
    """What listings show of an object."""

    name: bytes
    slot: int
    size: int
    modified: int  # nanoseconds since 1970
    etag: str
    content_type: str
    complete: bool

    @classmethod
    def of(cls, slot: int, onode: Onode | None) -> Entry | None:
        """The entry for the onode in a slot."""
        if onode is None:
            return None
        content_type = str(onode.metadata.get("content-type", "")).encode("utf-8", "replace").decode()
        return cls(onode.name, slot, onode.size, onode.modified, onode.etag, content_type, onode.complete)


class Leaf(NamedTuple):
    """A leaf as the root lists it. The range of the first leaf begins with the empty name."""

    first: bytes
    number: int
    generation: int  # it includes all changes up to this one


Change = tuple[int, Entry | None]
"""(generation, what the slot has held since)"""


@dataclass(frozen=True)
class Root:
    """One state of the index.

    :param retired: numbers of leaves that may exist and are not part of it; the next checkpoint removes them.
    """

    generation: int
    leaves: Sequence[Leaf] = ()
    changes: Mapping[int, Change] = field(default_factory=dict)
    retired: Sequence[int] = ()

    @cached_property
    def _added(self) -> list[Entry]:
        return sorted(entry for _, entry in self.changes.values() if entry is not None)

    def leaf_at(self, name: bytes) -> int:
        """The position of the leaf whose range has the name."""
        return max(bisect_right(self.leaves, name, key=NAME) - 1, 0)

    def apply(self, at: int, entries: Sequence[Entry]) -> list[Entry]:
        """The entries of the leaf at that position with the changes applied, in order."""
        added = self._added
        begin = bisect_left(added, self.leaves[at].first, key=NAME) if at else 0
        end = bisect_left(added, self.leaves[at + 1].first, key=NAME) if at + 1 < len(self.leaves) else len(added)
        merged = {entry.name: entry for entry in entries if entry.slot not in self.changes}
        merged.update((entry.name, entry) for entry in added[begin:end])
        return sorted(merged.values())

    def after(self, generation: int, changes: Mapping[int, Change]) -> Root:
        """The state after more changes."""
        return replace(self, generation=generation, changes={**self.changes, **changes})


class StoredIndex:
    """Reads and writes the records of an index."""

    def __init__(self, records: Records, new_number: Callable[[], int]) -> None:
        self._records = records
        self._new_number = new_number
        self._leaves: dict[int, list[Entry]] = {}  # the most recently used one last

    async def root(self) -> Root | None:
        """The stored root; ``None`` if there is none that can be used."""
        try:
            content = await self._records.read(ROOT)
        except Damaged:
            return None
        if content is None:
            return None
        generation, leaves, changes, retired = cbor2.loads(content)
        known = {slot: (at, entry and Entry(*entry)) for slot, (at, entry) in changes.items()}
        return Root(generation, [Leaf(*leaf) for leaf in leaves], known, retired)

    async def leaf(self, root: Root, at: int) -> list[Entry]:
        """The entries that the leaf at that position was written with.

        :raises Damaged: the leaf is missing, as it is two checkpoints after it was replaced.
        """
        if not root.leaves:
            return []
        number = root.leaves[at].number
        entries = self._leaves.pop(number, None)
        if entries is None:
            content = await self._records.read(_leaf_name(number))
            if content is None:
                raise Damaged(f"leaf {number:x} of the index is missing")
            entries = list(map(Entry._make, cbor2.loads(content)))
        self._leaves[number] = entries
        if len(self._leaves) > LEAVES_CACHED_MAX:
            del self._leaves[next(iter(self._leaves))]
        return entries

    async def checkpoint(self, map_: HeldMap, stored: Root | None, root: Root) -> Root:
        """Merges the changes of ``root`` into some leaves, and stores it in place of ``stored``. Returns the new root.

        :raises Damaged: a leaf is missing.
        """
        retired = [_leaf_name(number) for number in stored.retired] if stored else []
        await for_each(retired, partial(self._records.remove, map_))
        begin, end = _due(root)
        swept: list[Leaf] = []
        fresh: dict[int, list[Entry]] = {}
        carried: list[Entry] = []  # too few for a leaf of their own
        at, last = begin, max(len(root.leaves), 1)
        while at < end or (carried and at < last):
            before = await self.leaf(root, at)
            entries = carried + root.apply(at, before)
            at += 1
            carried = []
            if _weight(entries) < LEAF_BYTES // 4 and at < last:
                carried = entries
            elif entries and entries == before:
                swept.append(root.leaves[at - 1]._replace(generation=root.generation))
            else:
                for piece in _cut(entries):
                    swept.append(Leaf(piece[0].name, self._new_number(), root.generation))
                    fresh[swept[-1].number] = piece
        leaves = [*root.leaves[:begin], *swept, *root.leaves[at:]]
        oldest = min((leaf.generation for leaf in leaves), default=root.generation)
        replaced = {leaf.number for leaf in (stored.leaves if stored else ())} - {leaf.number for leaf in leaves}
        changes = {slot: change for slot, change in root.changes.items() if change[0] > oldest}
        if fresh:
            # The new leaves are first stored as retired, so that a crash cannot leak them.
            await self._write_root(map_, replace(stored or Root(-1), retired=list(fresh)))
            await for_each(fresh, lambda number: self._write_leaf(map_, number, fresh[number]))
        made = Root(root.generation, leaves, changes, sorted(replaced))
        await self._write_root(map_, made)
        return made

    async def _write_leaf(self, map_: HeldMap, number: int, entries: list[Entry]) -> None:
        await self._records.write(map_, _leaf_name(number), cbor2.dumps(list(map(tuple, entries))))

    async def _write_root(self, map_: HeldMap, root: Root) -> None:
        changes = {slot: (at, entry and tuple(entry)) for slot, (at, entry) in root.changes.items()}
        fields = [root.generation, list(map(tuple, root.leaves)), changes, root.retired]
        await self._records.write(map_, ROOT, cbor2.dumps(fields))


def _leaf_name(number: int) -> bytes:
    return ROOT + b"/%016x" % number


def _weight(entries: Sequence[Entry]) -> int:
    """About how many bytes the entries take."""
    return sum(100 + len(entry.name) + len(entry.content_type) for entry in entries)


def _due(root: Root) -> tuple[int, int]:
    """The half-open range of leaves that the next checkpoint sweeps."""
    count = len(root.leaves)
    if not count or _weight([entry for _, entry in root.changes.values() if entry]) > CHANGES_BYTES_MAX:
        return 0, max(count, 1)
    begin = min(range(count), key=lambda at: root.leaves[at].generation)
    return begin, min(begin + -(-count // SWEEP_STEPS), count)


def _cut(entries: list[Entry]) -> list[list[Entry]]:
    """The entries in pieces of about equal weight, each at most about ``LEAF_BYTES``."""
    total = _weight(entries)
    count = -(-total // LEAF_BYTES)
    pieces: list[list[Entry]] = [[] for _ in range(count)]
    before = 0
    for entry in entries:
        pieces[before * count // total].append(entry)
        before += _weight((entry,))
    return [piece for piece in pieces if piece]
