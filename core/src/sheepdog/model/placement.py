"""Says which nodes store an object. Nodes, dog and the tests all ask here, so that they cannot disagree.

A ring knows only positions. The position of an object also depends on its volume, which may have an anchor
(``model.anchors``). ``tests/rules`` checks that no code outside ``model`` asks a ring for an object directly.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from sheepdog.model.ids import INDEX_MASK, VID_SHIFT
from sheepdog.model.node import Node
from sheepdog.model.ring import Ring


@dataclass(frozen=True, slots=True)
class Placing:
    """What the placement has to know about volumes. An empty one gives the classic placement.

    :param anchors: by vid, of the volumes that are not their own.
    """

    anchors: dict[int, int] = field(default_factory=dict)

    def placement_oid(self, oid: int) -> int:
        """The id that is hashed to place the object. It is the same for an object and its successors."""
        anchor = self.anchors.get(oid >> VID_SHIFT)  # only data objects have no bits above the vid
        return oid if anchor is None else anchor << VID_SHIFT | oid & INDEX_MASK

    def nodes_of(self, ring: Ring, oid: int, copies: int) -> tuple[Node, ...]:
        """The nodes that store the object in the epoch of that ring, with the primary first."""
        return ring.holders(self.placement_oid(oid), copies)
