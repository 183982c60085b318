"""Computes which nodes store an object. Nodes, dog and the tests all use this, so that they cannot disagree.

A ring knows only positions. Where an object belongs also depends on its volume, which may have an anchor
(``model.anchors``) and a disk class (``model.disk_classes``). ``tests/rules`` checks that no code outside ``model``
asks a ring for an object directly.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from sheepdog.model.ids import INDEX_MASK, VID_SHIFT, is_data, vid_of
from sheepdog.model.node import Node
from sheepdog.model.overlays import LEVEL_BITS, LEVEL_SHIFT, volume_of
from sheepdog.model.ring import Ring


@dataclass(frozen=True, slots=True)
class Placing:
    """What the placement has to know about volumes. An empty one gives the classic placement.

    :param anchors: by vid, the anchors of the volumes that are not their own anchor.
    :param classes: by anchor, the class that the volume was created in, if any.
    :param origins: by anchor, the origins of the clones (``model.overlays``).
    """

    anchors: dict[int, int] = field(default_factory=dict)
    classes: dict[int, str] = field(default_factory=dict)
    origins: dict[int, tuple[int, ...]] = field(default_factory=dict)

    def placement_oid(self, oid: int) -> int:
        """The id that is hashed to place the object. It is the same for an object and its successors."""
        owner = oid >> VID_SHIFT  # with the type bits, so that only data objects find an anchor or an origin
        anchor = self._origin(owner) if oid & LEVEL_BITS else self.anchors.get(owner)
        return oid if anchor is None else anchor << VID_SHIFT | oid & INDEX_MASK

    def _origin(self, owner: int) -> int | None:
        origins, level = self.origins_of(volume_of(owner)), owner >> LEVEL_SHIFT
        return origins[level - 1] if level <= len(origins) else None

    def origins_of(self, vid: int) -> tuple[int, ...]:
        """The origins of a clone or of a later generation of one, the nearest first. Other volumes have none."""
        return self.origins.get(self.anchors.get(vid, vid), ())

    def owner_beside(self, vid: int, source: int) -> int:
        """The owner under which the volume's objects are placed like those of ``source``; ``vid`` if there is none."""
        origins, anchor = self.origins_of(vid), self.placement_oid(source << VID_SHIFT) >> VID_SHIFT
        return (origins.index(anchor) + 1) << LEVEL_SHIFT | vid if anchor in origins else vid

    def first_class(self, vid: int) -> str:
        """The class that the volume was created in; empty for none."""
        return self.classes.get(self.anchors.get(vid, vid), "")

    def class_of(self, ring: Ring, vid: int) -> str:
        """The class of the volume's data objects in the epoch of that ring; empty for none."""
        move = ring.classes.moved.get(self.anchors.get(vid, vid))
        return self.first_class(vid) if move is None else move.disk_class

    def class_of_object(self, ring: Ring, oid: int) -> str:
        """As ``class_of``. Only data objects have a class."""
        return self.class_of(ring, vid_of(oid)) if ring.classes.sizes and is_data(oid) else ""

    def nodes_of(self, ring: Ring, oid: int, copies: int, policy: int = 0) -> tuple[Node, ...]:
        """The nodes that store the object in the epoch of that ring, with the primary first.

        :param policy: of an erasure-coded object. Its shard indexes may have a gap (``positions_of``).
        """
        placed_as, name = self.placement_oid(oid), self.class_of_object(ring, oid)
        if ring.is_on_kept_ring(oid, policy):
            return ring.serving(placed_as, copies, name)
        return ring.holders_in(name, placed_as, copies) if name else ring.holders(placed_as, copies)

    def positions_of(self, ring: Ring, oid: int, copies: int, policy: int) -> Iterable[tuple[int, Node]]:
        """As ``nodes_of``, with the position of each node. It is the index of an erasure-coded shard."""
        if policy and ring.vacancies.vacant and ring.is_on_kept_ring(oid, policy):
            return ring.serving_shards(self.placement_oid(oid), copies, self.class_of_object(ring, oid))
        return enumerate(self.nodes_of(ring, oid, copies, policy))
