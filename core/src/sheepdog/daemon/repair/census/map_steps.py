"""Orders related volumes, and reduces each block map to its difference from the previous one."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sheepdog.daemon.vdi_table import VdiPicture
from sheepdog.model.ids import data_oid, index_of
from sheepdog.model.inode import MAP_ENTRY_BYTES
from sheepdog.model.overlays import owner_of

SPANS = (16 << 10, 1 << 10, 64)  # bytes of two maps that are compared at once, from coarse to fine


class Step(NamedTuple):
    """The objects that a map names and the map before it does not, and the reverse."""

    added: Sequence[int]
    removed: Sequence[int]


def families(picture: VdiPicture) -> dict[int, int]:
    """The oldest known ancestor of each living volume. The keys are in depth-first order of the family trees."""
    children: dict[int, list[int]] = {}
    for state in picture.states():
        children.setdefault(state.parent_vid, []).append(state.vid)
    living = set(picture.in_use.without(picture.deleted))
    found = {}
    for root in (*children.pop(0, ()), *sorted(children.keys() - picture.known.keys())):
        stack = [root]
        while stack:
            vid = stack.pop()
            stack += children.pop(vid, ())
            if vid in living:
                found[vid] = root
    return found | {vid: vid for vid in sorted(living - found.keys())}


def step(before: bytes, after: bytes) -> Step:
    """The difference between two flat maps, which may have different lengths."""
    size = max(len(before), len(after))
    before, after = before.ljust(size, b"\0"), after.ljust(size, b"\0")
    starts, length = [0], size
    for span in SPANS:
        inside = (at for start in starts for at in range(start, min(start + length, size), span))
        starts, length = [at for at in inside if before[at : at + span] != after[at : at + span]], span
    old, new = memoryview(before).cast("I"), memoryview(after).cast("I")
    added, removed = array("Q"), array("Q")
    for start in starts:
        for index in range(start // MAP_ENTRY_BYTES, min(start + length, size) // MAP_ENTRY_BYTES):
            if old[index] != new[index]:
                if old[index]:
                    removed.append(data_oid(old[index], index))
                if new[index]:
                    added.append(data_oid(new[index], index))
    return Step(added, removed)


def advance(entries: bytes, steps: Iterable[Step]) -> bytes:
    """The map that follows from ``entries`` by these steps."""
    owners = array("I", entries)
    for added, removed in steps:
        for oid in removed:
            owners[index_of(oid)] = 0
        for oid in added:  # ascending
            if index_of(oid) >= len(owners):
                owners.frombytes(bytes((index_of(added[-1]) + 1 - len(owners)) * MAP_ENTRY_BYTES))
            owners[index_of(oid)] = owner_of(oid)
    return owners.tobytes()
