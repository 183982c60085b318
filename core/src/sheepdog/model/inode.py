"""The inode of a VDI: header, block map and references.

An inode has 12587576 bytes, mostly zeros. The *header* (4664 bytes) describes the VDI. The *map* names for each data
object the vid that owns it, or 0 for none. The *references* are one (generation, count) pair for each map entry, with
which the ledger of a shared object is updated when the entry is dropped. Layout: docs/reference/data-model.md#inode.

Whole inodes are large, so nothing here copies or scans more than it must: maps are memoryviews of u32, and scans skip
blocks of zeros.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from operator import attrgetter
from struct import Struct

from sheepdog.errors import InvalidParameters, ProtocolError

Buffer = bytes | bytearray | memoryview

NAME_BYTES = 256  # of the name and tag fields, the NUL included
HEADER_BYTES = 4664
MAP_ENTRIES = 1 << 20
VMSTATE_OBJECTS_MAX = 1 << 20
MAP_OFFSET = HEADER_BYTES
MAP_ENTRY_BYTES = 4
REFS_OFFSET = MAP_OFFSET + MAP_ENTRIES * MAP_ENTRY_BYTES
REF_BYTES = 8
SHORT_INODE_BYTES = REFS_OFFSET
INODE_BYTES = REFS_OFFSET + MAP_ENTRIES * REF_BYTES

TAG_OFFSET = 256
SNAP_CTIME_OFFSET = 520
VDI_SIZE_OFFSET = 536
COPY_POLICY_OFFSET = 552
STORE_POLICY_OFFSET = 553
NR_COPIES_OFFSET = 554
BTREE_COUNTER_OFFSET = 568
FIELDS_BYTES = 572  # the used part of the header; the rest is zero

# Whether the volume is encrypted. Other values mean unknown: up to 0.8 this was a vid, whose last byte is zero.
ENCRYPTION_OFFSET = 572
ENCRYPTION_BYTES = 4
PLAIN, ENCRYPTED, UNRECORDED = b"open", b"luks", bytes(ENCRYPTION_BYTES)

# name, tag, create_time, snap_ctime, vm_clock_nsec, vdi_size, vm_state_size, copy_policy, store_policy, nr_copies,
# block_size_shift, snap_id, vdi_id, parent_vdi_id, btree_counter
_HEADER = Struct("<256s256sQQQQQBBBBIIII")
assert _HEADER.size == FIELDS_BYTES
assert INODE_BYTES == 12587576
assert SHORT_INODE_BYTES == 4198968
assert sys.byteorder == "little", "maps are viewed in place, so the host must be little-endian"

_SCAN_BYTES = 4096
_SCAN_ZEROS = bytes(_SCAN_BYTES)


def encryption_record(stored: Buffer) -> bytes:
    """``PLAIN``, ``ENCRYPTED`` or ``UNRECORDED``, from the bytes at ``ENCRYPTION_OFFSET``."""
    record = bytes(stored[:ENCRYPTION_BYTES])
    return record if record in (PLAIN, ENCRYPTED) else UNRECORDED


def check_name(name: bytes, what: str = "name") -> bytes:
    """Returns ``name`` after checking that it fits into a 256-byte field with its NUL.

    :raises InvalidParameters: longer than 255 bytes, or with a NUL inside.
    """
    if len(name) >= NAME_BYTES or b"\0" in name:
        raise InvalidParameters(f"a {what} has at most {NAME_BYTES - 1} bytes and no NUL: {name[:40]!r}")
    return name


def name_field(name: bytes, what: str = "name") -> bytes:
    """The 256 bytes that store a name or a tag.

    :raises InvalidParameters: as ``check_name``.
    """
    return check_name(name, what).ljust(NAME_BYTES, b"\0")


def cut_name(raw: bytes | memoryview) -> bytes:
    """The bytes of a NUL-padded field before the first NUL."""
    return bytes(raw).split(b"\0", 1)[0]


@dataclass(frozen=True, slots=True)
class InodeHeader:
    """The header of an inode, which describes a VDI.

    :param name: empty means deleted.
    :param tag: of a snapshot; empty on a working VDI.
    :param create_time: in the form of ``sheepdog.model.timestamps``, as ``snap_ctime``.
    :param snap_ctime: 0 on a working VDI.
    :param vdi_size: bytes; 0 after deletion.
    :param copy_policy: 0 replication, else an erasure code.
    :param store_policy: 0 flat map, 1 hypervolume.
    :param snap_id: 1 for a fresh VDI, one more with each snapshot of the name.
    :param parent_vdi_id: what it was snapshotted or cloned from, 0 for nothing.
    :param btree_counter: the next B-tree node number of a hypervolume.
    """

    name: bytes = b""
    tag: bytes = b""
    create_time: int = 0
    snap_ctime: int = 0
    vm_clock_nsec: int = 0
    vdi_size: int = 0
    vm_state_size: int = 0
    copy_policy: int = 0
    store_policy: int = 0
    nr_copies: int = 0
    block_size_shift: int = 0
    snap_id: int = 0
    vdi_id: int = 0
    parent_vdi_id: int = 0
    btree_counter: int = 0

    def __post_init__(self) -> None:
        check_name(self.name)
        check_name(self.tag, "tag")

    def pack(self) -> bytes:
        """4664 bytes, unused ones zero."""
        return _HEADER.pack(*_header_fields(self)).ljust(HEADER_BYTES, b"\0")

    @classmethod
    def unpack(cls, buffer: Buffer) -> InodeHeader:
        """Parses the beginning of an inode.

        A name or tag that fills its field without a NUL is cut to 255 bytes, as the original prints it.

        :raises ProtocolError: there are fewer than 572 bytes.
        """
        if len(buffer) < FIELDS_BYTES:
            raise ProtocolError(f"an inode header needs {FIELDS_BYTES} bytes, here are {len(buffer)}")
        name, tag, *numbers = _HEADER.unpack_from(buffer)
        return cls(cut_name(name[:-1]), cut_name(tag[:-1]), *numbers)

    @property
    def is_snapshot(self) -> bool:
        """Whether it is a snapshot, whose data objects are read-only."""
        return self.snap_ctime != 0

    @property
    def is_deleted(self) -> bool:
        """Whether it is a tombstone, whose name was erased."""
        return not self.name

    @property
    def is_clone(self) -> bool:
        """Whether it is the first VDI of its name and has a parent. ``dog vdi list`` marks those with ``c``."""
        return self.snap_id == 1 and self.parent_vdi_id != 0 and not self.is_snapshot

    @property
    def is_hypervolume(self) -> bool:
        """Whether the map area holds the root of a B-tree."""
        return self.store_policy == 1

    @property
    def objects(self) -> int:
        """How many data objects the VDI spans."""
        return object_count(self.vdi_size, self.block_size_shift)

    @property
    def vmstate_objects(self) -> int:
        """How many objects its VM state has. A client may write any size into the header, so this has a limit."""
        return min(object_count(self.vm_state_size, self.block_size_shift), VMSTATE_OBJECTS_MAX)


_header_fields = attrgetter(*InodeHeader.__match_args__)  # in the order of ``_HEADER``


def object_count(vdi_size: int, block_size_shift: int) -> int:
    """The number of data objects of a VDI. The last one may be partly used."""
    return (vdi_size + (1 << block_size_shift) - 1) >> block_size_shift


def map_offset(index: int) -> int:
    """The byte offset of map entry ``index`` in the inode."""
    return MAP_OFFSET + index * MAP_ENTRY_BYTES


def map_view(inode: Buffer) -> memoryview:
    """The map as u32 entries, viewed in place; as many whole entries as the buffer has, at most 2^20."""
    end = min(len(inode), REFS_OFFSET)
    end -= max(end - MAP_OFFSET, 0) % MAP_ENTRY_BYTES
    return memoryview(inode)[MAP_OFFSET:end].cast("I")


def refs_view(inode: Buffer) -> memoryview:
    """The references of a whole inode as i32 values, viewed in place: generation of entry i at 2i, count at 2i+1."""
    end = min(len(inode), INODE_BYTES)
    end -= max(end - REFS_OFFSET, 0) % REF_BYTES
    return memoryview(inode)[REFS_OFFSET:end].cast("i")


def allocated(entries: memoryview) -> Iterator[tuple[int, int]]:
    """(index, vid) of every entry that is not 0, ascending. Runs of zeros are skipped quickly."""
    view = entries.cast("B")
    step = _SCAN_BYTES // MAP_ENTRY_BYTES
    for start in range(0, len(entries), step):
        block = view[start * MAP_ENTRY_BYTES : start * MAP_ENTRY_BYTES + _SCAN_BYTES]
        if block == _SCAN_ZEROS:
            continue
        for index, vid in enumerate(entries[start : start + step].tolist(), start):
            if vid:
                yield index, vid


def used_entries(entries: memoryview) -> int:
    """One more than the highest index whose entry is not 0. The rest of the map need not be written."""
    view = entries.cast("B")
    end = len(view)
    while end:
        start = max(0, (end - 1) // _SCAN_BYTES * _SCAN_BYTES)
        block = bytes(view[start:end]).rstrip(b"\0")
        if block:
            return (start + len(block) + MAP_ENTRY_BYTES - 1) // MAP_ENTRY_BYTES
        end = start
    return 0


def derive_references(entries: memoryview, references: memoryview) -> tuple[bytearray, bytearray]:
    """The references of a child and of its base after a snapshot or clone, as bytes: (child's, base's).

    For every allocated entry the child gets (generation + 1, 0) and the base's count grows by one; nothing else
    changes. Both reach as far as the last allocated entry of the map; after it the child's are zero.

    :param entries: the base's map.
    :param references: the base's references, as ``refs_view`` gives them, at least as many pairs as used entries.
    """
    used = used_entries(entries)
    base = bytearray(references[: 2 * used])
    child = bytearray(len(base))
    base_view, child_view = memoryview(base).cast("i"), memoryview(child).cast("i")
    for index, _ in allocated(entries[:used]):
        child_view[2 * index] = wrap32(base_view[2 * index] + 1)
        base_view[2 * index + 1] = wrap32(base_view[2 * index + 1] + 1)
    return child, base


def wrap32(number: int) -> int:
    """Wraps the number to a signed 32-bit integer."""
    return (number + 0x80000000 & 0xFFFFFFFF) - 0x80000000
