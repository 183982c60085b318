"""Object ids: 64 bits that say what an object is and which VDI it belongs to.

From the top: five type bits (63 inode, 62 VM state, 61 attribute, 60 B-tree node, 59 ledger; none of them set means
data), three bits that only overlays use (``model.overlays``), the 24-bit vid, and a 32-bit index inside the VDI. A
ledger carries the oid of its data object with bit 59 added.

A node stores a replica or shard of an object, which is named by the oid and the shard's index.
"""

from __future__ import annotations

from typing import NamedTuple, NewType

Oid = NewType("Oid", int)
"""The id of an object."""

Vid = NewType("Vid", int)
"""The number of a volume or snapshot, 1 to 2^24 - 1."""

Epoch = NewType("Epoch", int)
"""A number in the history of the membership; 0 before the cluster is formatted."""

INODE_BIT = 1 << 63
VMSTATE_BIT = 1 << 62
ATTRIBUTE_BIT = 1 << 61
BTREE_BIT = 1 << 60
LEDGER_BIT = 1 << 59
TYPE_BITS = INODE_BIT | VMSTATE_BIT | ATTRIBUTE_BIT | BTREE_BIT | LEDGER_BIT
"""The bits of an oid that say its kind. A data object has none of them."""
REPLICATED_BITS = INODE_BIT | BTREE_BIT | LEDGER_BIT
SPARSE_BITS = INODE_BIT | LEDGER_BIT
"""The type bits of the objects for which ``is_sparse`` is true."""

VID_SHIFT = 32
VID_MASK = (1 << 24) - 1
"""Masks a vid."""
INDEX_MASK = (1 << 32) - 1
"""Masks the index in an oid."""

_INODE_BYTES = 12587576
_ATTRIBUTE_BYTES = 66320
_FIXED_BYTES = 4 << 20  # the size of B-tree nodes and ledgers, whatever the VDI's object size


NO_OIDS = frozenset({0, (1 << 64) - 1})  # never the name of an object

REPLICA = -1
"""The ``ShardKey.index`` of a replica."""


class ShardKey(NamedTuple):
    """Names one stored replica (index ``REPLICA``) or erasure-coded shard (``index`` from 0)."""

    oid: int
    index: int = REPLICA  # type: ignore[assignment]  # hides tuple.index(), which means nothing for a key


def data_oid(vid: int, index: int) -> Oid:
    """The oid of data object ``index`` of ``vid``."""
    return Oid(vid << 32 | index)


def inode_oid(vid: int) -> Oid:
    """The oid of the inode of ``vid``."""
    return Oid(INODE_BIT | vid << 32)


def vmstate_oid(vid: int, n: int) -> Oid:
    """The oid of VM state object ``n`` of ``vid``."""
    return Oid(VMSTATE_BIT | vid << 32 | n)


def attribute_oid(vid: int, attr_id: int) -> Oid:
    """The oid of an attribute. ``vid`` is the hash of the VDI's *name*, so attributes survive snapshots."""
    return Oid(ATTRIBUTE_BIT | vid << 32 | attr_id)


def btree_oid(vid: int, n: int) -> Oid:
    """The oid of B-tree leaf ``n`` of a hypervolume."""
    return Oid(BTREE_BIT | vid << 32 | n)


def ledger_oid(oid: int) -> Oid:
    """The oid of the ledger of a data object."""
    return Oid(LEDGER_BIT | oid)


def ledger_subject(oid: int) -> Oid:
    """The data object that a ledger belongs to."""
    return Oid(oid & ~LEDGER_BIT)


def vid_of(oid: int) -> Vid:
    """The vid part of any oid (for attributes the hash of the name)."""
    return Vid(oid >> 32 & VID_MASK)


def index_of(oid: int) -> int:
    """The low 32 bits: data index, VM state number, attribute id or B-tree node number."""
    return oid & INDEX_MASK


def is_data(oid: int) -> bool:
    """Whether it is a data object, which has no type bit."""
    return not oid & TYPE_BITS


def is_inode(oid: int) -> bool:
    """Whether it is an inode, which has a volume's name, size, parent and block map."""
    return bool(oid & INODE_BIT)


def is_vmstate(oid: int) -> bool:
    """Whether it is a part of a virtual machine's state, saved with a snapshot."""
    return bool(oid & VMSTATE_BIT)


def is_attribute(oid: int) -> bool:
    """Whether it is an attribute that ``dog vdi setattr`` stored."""
    return bool(oid & ATTRIBUTE_BIT)


def is_btree(oid: int) -> bool:
    """Whether it is a leaf of a hypervolume's block map."""
    return bool(oid & BTREE_BIT)


def is_ledger(oid: int) -> bool:
    """Whether it is a ledger, which has the reference counts of a data object."""
    return bool(oid & LEDGER_BIT)


def always_replicated(oid: int) -> bool:
    """Whether it is an inode, B-tree node or ledger. These are replicated even in erasure-coded volumes."""
    return bool(oid & REPLICATED_BITS)


def is_sparse(oid: int) -> bool:
    """Whether it is an inode or ledger, whose zeros need no disk space."""
    return bool(oid & SPARSE_BITS)


def object_bytes(oid: int, block_size_shift: int) -> int:
    """Full size of the object in bytes; the shift matters only for data and VM state."""
    if not oid & TYPE_BITS or oid & VMSTATE_BIT:
        return 1 << block_size_shift
    if oid & INODE_BIT:
        return _INODE_BYTES
    if oid & ATTRIBUTE_BIT:
        return _ATTRIBUTE_BYTES
    return _FIXED_BYTES


def format_oid(oid: int) -> str:
    """16 lower-case hex digits, the spelling of file names, logs and dog."""
    return f"{oid:016x}"
