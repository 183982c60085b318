"""Merges the layers of a shard, so that a large read needs few disk reads.

Each snapshot adds a layer to the objects that change after it. The layer is shared while the snapshot exists, and
private once it is deleted. The two kinds are merged separately, because only private blocks can be overwritten.

A *line* is a volume with its snapshots. Shared layers are merged for the newest shard of a line, and only those that no
other line uses: a merge for one clone would scatter the blocks of its template and of all other clones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from sheepdog.api import INDEX_MASK, data_oid, is_data, vid_of
from sheepdog_store_packs import moving
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, Name

LAYERS_MIN = 16  # of one kind, so a busy object is rewritten once for this many snapshots


def is_long(layout: Layout) -> bool:
    """Whether the shard has so many layers that ``scattered`` may find some to merge."""
    return len(layout.slots) > LAYERS_MIN and len(set(layout.layers) - {HOLE}) >= LAYERS_MIN


def scattered(members: Mapping[Name, Layout], placement_oid: Callable[[int], int]) -> Layout | None:
    """The source for the next ``move`` that merges layers, if one is worth it.

    :param members: the present layouts of the whole family.
    :param placement_oid: as in ``Lineage``.
    """
    long = sorted((name for name, layout in members.items() if name.epoch == LIVE and is_long(layout)), reverse=True)
    if not long:
        return None
    lines = {name: _line(name, placement_oid) for name in members}
    newest = {lines[name]: name for name in sorted(members, key=lambda name: (vid_of(name.oid), name))}
    users: dict[int, set[object]] = {}  # the lines, by slot
    for name, layout in members.items():
        for layer in set(layout.layers):
            users.setdefault(layout.slots[layer], set()).add(lines[name])
    for name in long:
        layout = members[name]
        used = set(layout.layers) - {HOLE}
        kinds = [used & layout.private]
        if newest[lines[name]] == name:
            kinds.append({layer for layer in used - layout.private if len(users[layout.slots[layer]]) == 1})
        for kind in kinds:
            if len(layers := _smallest(layout, kind)) >= LAYERS_MIN:
                return layout.only(layers)
    return None


def _line(name: Name, placement_oid: Callable[[int], int]) -> object:
    """Equal for the shards of one line. An overlay counts for its clone, and any other version only for itself."""
    if name.epoch != LIVE or not is_data(name.oid):
        return name
    return placement_oid(data_oid(vid_of(name.oid), name.oid & INDEX_MASK))


def _smallest(layout: Layout, layers: Iterable[int]) -> list[int]:
    """As many of these layers as one move can take. That is all of them, except in a very large object."""
    counts, chosen, total = Counter(layout.layers), [], 0
    for count, layer in sorted((counts[layer], layer) for layer in layers):
        if (total := total + count) <= moving.BLOCKS_MAX:
            chosen.append(layer)
    return chosen
