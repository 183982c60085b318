"""Overlays: data objects of a clone that are placed like the template's, so that they can share its blocks.

A clone is its own anchor (``model.anchors``), and its *origins* are the anchors of the volumes that it descends from.
The three bits above the vid, in an object id and in a map entry, have the *level*: 0 for an ordinary object, and ``n``
for an overlay that is placed by the clone's ``n``-th origin. In all other respects an overlay is a complete object.

A map entry is called the object's *owner*. It gives the object's id as it is, so a client that knows nothing of
overlays reads them correctly. It treats them as objects of a snapshot, and copies them before it writes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable

from sheepdog.model.ids import TYPE_BITS, VID_MASK, VID_SHIFT

LEVEL_SHIFT = 24  # in an owner
ORIGINS_MAX = 7
OWNER_MASK = ORIGINS_MAX << LEVEL_SHIFT | VID_MASK
"""Masks the owner in the upper half of an oid: the vid, and the level of an overlay."""
LEVEL_BITS = ORIGINS_MAX << LEVEL_SHIFT << VID_SHIFT  # of an object id
OBJECT_SHIFT_MAX = 24
"""Larger objects get no overlays, because a node has the whole object in memory when it moves one."""


def owner_of(oid: int) -> int:
    """The map entry that names this data object, or the data object of this ledger."""
    return oid >> VID_SHIFT & OWNER_MASK


def volume_of(owner: int) -> int:
    """The vid that has made the object."""
    return owner & VID_MASK


def is_overlay(oid: int) -> bool:
    """Whether a clone keeps this object beside that of its template."""
    return bool(oid & LEVEL_BITS) and not oid & TYPE_BITS


def is_overlay_of(vid: int, owner: int) -> bool:
    """Whether the map entry names an overlay that this vid has made."""
    return owner > VID_MASK and owner & VID_MASK == vid


def count_objects(vid: int, owners: Iterable[int], inherited: Container[int] = ()) -> tuple[int, int]:
    """How many of the map entries name objects that the vid has made, and how many name those of its ancestors.

    :param inherited: ancestors whose objects count as its own.
    """
    counts = Counter(filter(None, owners))
    own = sum(count for owner, count in counts.items() if volume_of(owner) == vid or volume_of(owner) in inherited)
    return own, counts.total() - own
