"""Checks the bookkeeping of the volumes that share objects: their reference counts, and their anchors."""

from collections import defaultdict

from sheepdog.daemon.control.catalog.vdi_child import ChildMaker
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model.ids import is_inode, vid_of
from sheepdog.model.inode import REF_BYTES, REFS_OFFSET

from ..system.kernel import kernel
from . import hooks


class Families:
    def __init__(self):
        self._children = defaultdict(set)  # by vid, those that have ever begun as a copy of its map
        self._begun = set()  # the children whose counting has begun
        hooks.before(ChildMaker, "create_pending", self._made)
        hooks.before(ChildMaker, "complete", self._completing)
        hooks.before(Gateway, "attempt", self._attempted)
        hooks.after(VdiTable, "spend", self._spent)

    def _made(self, _, header, base, __):
        self._children[base].add((header.vdi_id, header.create_time))

    def _completing(self, _, vid, __):
        kernel.marks["a snapshot is resumed"] += vid in self._begun
        self._begun.add(vid)

    def _attempted(self, _, change):
        """With a higher count, the object would never be freed."""
        if is_inode(change.oid) and change.offset >= REFS_OFFSET and not change.offset % REF_BYTES:
            vid, counts = vid_of(change.oid), memoryview(bytes(change.data)).cast("i")[1::2]
            count, children = max(counts, default=0), len(self._children[vid])
            assert count <= children, f"vid={vid:x} counts {count} references for {children} children"

    def _spent(self, table, _):
        """The objects of a volume are placed by its anchor."""
        for state in table.states():
            assert state.anchor not in table.spent, f"the anchor {state.anchor:x} of vid={state.vid:x} is spent"
