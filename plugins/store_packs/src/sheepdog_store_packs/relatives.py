"""Chooses the shards with which a new shard may share blocks (``building``). The caller holds the family's lock.

Along a line of snapshots, each version of a block belongs to consecutive generations. If any stored shard has it, the
next older or the next newer one has. Clones have no such order: once their template is deleted, any of them may be the
one that has its blocks. So the store also takes the relatives that share most, and those that have arrived last. It
compares their checksums first, and reads only the blocks that are probably equal.
"""

from __future__ import annotations

import heapq
from array import array
from collections.abc import Mapping
from typing import NamedTuple

from sheepdog.api import INDEX_MASK, BlockChecksums, is_data, vid_of
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import LIVE, Layout, Name

CLOSEST_MAX = 2  # among the older volumes, and again among the newer ones
FURTHER_MAX = 24
"""Among those that share most, and again among the newest. A shard then misses its only match only if so many others
have arrived between the two, which bounds the waste at about 4 %."""


class Relative(NamedTuple):
    name: Name
    layout: Layout
    sums: array[int] | None = None
    """Without them, all its blocks are compared."""
    checksums: BlockChecksums | None = None
    """Has computed ``sums``."""


def relatives_of(
    disk: PackDisk, name: Name, distances: Mapping[int, int], checksums: BlockChecksums | None = None
) -> list[Relative]:
    """The versions on this disk that most probably have blocks in common with ``name``, the closest first.

    :param distances: of the related volumes, in steps from parent to child.
    :param checksums: without them, only the closest are chosen.
    """
    vid, pending = vid_of(name.oid), disk.pending()
    found = {
        one: its for one, its in disk.index.like(name, min(distances), max(distances)).items() if one not in pending
    }
    found.update(
        (other, (layout.shared, layout.serial))
        for other, layout in pending.items()
        if layout is not None and (other.oid ^ name.oid) & INDEX_MASK == 0 and other.shard == name.shard
    )
    related = [one for one in found if is_data(one.oid) and vid_of(one.oid) in distances and one.epoch >= LIVE]
    related.sort(key=lambda one: (distances[vid_of(one.oid)], one.epoch != LIVE, -one.epoch, one))
    closest = {
        *[one for one in related if vid_of(one.oid) < vid][:CLOSEST_MAX],
        *[one for one in related if vid_of(one.oid) > vid][:CLOSEST_MAX],
        *[one for one in related if vid_of(one.oid) == vid][:1],
    }
    further = [one for one in related if one not in closest] if checksums is not None else []
    chosen = [
        *(one for one in related if one in closest),
        *heapq.nlargest(FURTHER_MAX, further, key=lambda one: (found[one][0], -found[one][1])),
        *heapq.nlargest(FURTHER_MAX, further, key=lambda one: found[one][1]),
    ]
    relatives = []
    for one in dict.fromkeys(chosen):
        layout = disk.find(one)
        if layout is not None and not layout.reserved:
            sums = (
                None if checksums is None else checksums.of_version(one.key, None if one.epoch == LIVE else one.epoch)
            )
            usable = sums if sums and len(sums) == len(layout.layers) else None
            relatives.append(Relative(one, layout, usable, checksums))
    return relatives
