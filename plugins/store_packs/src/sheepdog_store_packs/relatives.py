"""Chooses the shards with which a new shard may share blocks (``building``). The caller holds the family's lock.

Along a line of snapshots, each version of a block belongs to consecutive generations. If any stored shard has it, the
next older or the next newer one has. Clones have no such order: once their template is deleted, any of them may be the
one that has its blocks. So the store also takes the relatives that share most, and those that have arrived last. It
compares their checksums first, and reads only the blocks that are probably equal.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from sheepdog.api import INDEX_MASK, is_data, vid_of
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import LIVE, Layout, Name

CLOSEST_MAX = 2  # among the older volumes, and again among the newer ones
FURTHER_MAX = 24
"""Among those that share most, and again among the newest. A shard then misses its only match only if so many others
have arrived between the two, which bounds the waste at about 4 %."""

type Candidates = dict[Name, tuple[int, int]]  # the number of shared blocks and the serial of each


class Relative(NamedTuple):
    name: Name
    layout: Layout


def candidates(disk: PackDisk, oids: Iterable[int], shard: int, distances: Mapping[int, int]) -> dict[int, Candidates]:
    """By object index, the versions on this disk that are related to that shard of these objects. Needs no lock.

    :param oids: data objects of one volume.
    :param distances: of the related volumes, in steps from parent to child.
    """
    found: dict[int, Candidates] = {oid & INDEX_MASK: {} for oid in oids}
    pending = disk.pending_shards()
    versions = disk.index.like(found, shard, min(distances), max(distances))
    for name, layout in pending.items():
        if name.oid & INDEX_MASK in found and name.shard == shard and layout is not None:
            versions[name] = layout.shared, layout.serial
    for name, its in versions.items():
        if pending.get(name, True) and is_data(name.oid) and vid_of(name.oid) in distances and name.epoch >= LIVE:
            found[name.oid & INDEX_MASK][name] = its
    return found


def relatives_of(
    disk: PackDisk, name: Name, distances: Mapping[int, int], found: Candidates | None = None, *, further: bool = True
) -> list[Relative]:
    """The versions on this disk that most probably have blocks in common with ``name``, the closest first.

    :param found: its ``candidates``, if the caller has them. They may be outdated.
    :param further: also chooses among those that are not the closest.
    """
    if found is None:
        found = candidates(disk, [name.oid], name.shard, distances)[name.oid & INDEX_MASK]
    vid, related = vid_of(name.oid), list(found)
    related.sort(key=lambda one: (distances[vid_of(one.oid)], one.epoch != LIVE, -one.epoch, one))
    closest = {
        *[one for one in related if vid_of(one.oid) < vid][:CLOSEST_MAX],
        *[one for one in related if vid_of(one.oid) > vid][:CLOSEST_MAX],
        *[one for one in related if vid_of(one.oid) == vid][:1],
    }
    others = [one for one in related if one not in closest] if further else []
    chosen = [
        *(one for one in related if one in closest),
        *heapq.nlargest(FURTHER_MAX, others, key=lambda one: (found[one][0], -found[one][1])),
        *heapq.nlargest(FURTHER_MAX, others, key=lambda one: found[one][1]),
    ]
    layouts = ((one, disk.find(one)) for one in dict.fromkeys(chosen))
    return [Relative(one, layout) for one, layout in layouts if layout is not None and not layout.reserved]
