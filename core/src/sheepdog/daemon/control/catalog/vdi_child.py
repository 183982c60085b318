"""Inodes of new volumes, and the steps by which a volume gets a child (snapshot, clone, rollback).

The child takes over the base's map, and the reference pairs of both change so that shared objects can be counted. The
order of the steps ensures that a crash after any of them loses nothing:

1. The child's inode is written with a *mark* in unused bytes of the header. The mark names the base and holds a digest
   of the base's references as they were.
2. The volume that becomes a snapshot gets its time. Until then it is writable after an outage, and a discard would take
   a count that has grown into a ledger.
3. The child's references are written.
4. The base's counts grow. Done twice, this would leak objects; left out, it would free them too early. The digest
   tells whether it was done.
5. The mark is cleared, and the child is complete.

Lookups skip a marked child. An operation that meets one under the cluster-wide lock does the remaining steps.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from struct import Struct

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.local_volumes import state_of
from sheepdog.daemon.interfaces import Objects
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, RequestError, SheepdogError
from sheepdog.model import btree
from sheepdog.model.anchors import RECORD_OFFSET, with_record
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import (
    ENCRYPTION_BYTES,
    ENCRYPTION_OFFSET,
    FIELDS_BYTES,
    MAP_ENTRIES,
    MAP_ENTRY_BYTES,
    MAP_OFFSET,
    REF_BYTES,
    REFS_OFFSET,
    SNAP_CTIME_OFFSET,
    InodeHeader,
    allocated,
    derive_references,
    encryption_record,
    used_entries,
)
from sheepdog.model.limits import (
    BLOCK_SIZE_SHIFT_DEFAULT,
    BLOCK_SIZE_SHIFT_MAX,
    BLOCK_SIZE_SHIFT_MIN,
    COPIES_DEFAULT,
    HYPERVOLUME_BYTES_MAX,
    HYPERVOLUME_SHIFT,
    flat_bytes_max,
)
from sheepdog.model.overlays import volume_of
from sheepdog.model.policy import CopyPolicy, data_shards, parity_shards
from sheepdog.model.timestamps import pack_time
from sheepdog.model.vdi_lookup import LookupResult
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.payloads import VdiRequest
from sheepdog.wire.results import Result

MARK_OFFSET = 576  # in the part of the header that held child ids until 0.8 and is zero since
_MARK = Struct("<8sIII20s")
_MAGIC = b"newchild"
MARK_BYTES = _MARK.size
HEAD_BYTES = MARK_OFFSET + MARK_BYTES
assert ENCRYPTION_OFFSET + ENCRYPTION_BYTES <= MARK_OFFSET and HEAD_BYTES <= RECORD_OFFSET


@dataclass(frozen=True, slots=True)
class PendingChild:
    """The mark in the inode of an incomplete child."""

    base: int
    retired: int  # the volume that becomes a snapshot, 0 for none
    used: int  # map entries that the child took over
    digest: bytes  # SHA-1 of the base's references before

    def pack(self) -> bytes:
        """The mark."""
        return _MARK.pack(_MAGIC, self.base, self.retired, self.used, self.digest)


async def read_pending(objects: Objects, vid: int) -> tuple[InodeHeader, PendingChild | None]:
    """The header of an inode, and its mark if it is incomplete."""
    data = bytes(await objects.read(inode_oid(vid), 0, HEAD_BYTES))
    return InodeHeader.unpack(data), pending_in(data)


def pending_in(head: bytes | bytearray) -> PendingChild | None:
    """The mark in the first bytes of an inode, if it is incomplete."""
    magic, base, retired, used, digest = _MARK.unpack_from(head, MARK_OFFSET)
    if magic != _MAGIC or not 0 < base < 1 << 24 or retired >= 1 << 24 or used > MAP_ENTRIES:
        return None
    return PendingChild(base, retired, used, digest)


class ChildMaker:
    """Writes inodes. Always called under the lock."""

    def __init__(self, state: SheepState, objects: Objects, clock: Clock) -> None:
        self._state = state
        self._objects = objects
        self._clock = clock

    def new_header(
        self, wanted: VdiRequest, name: bytes, result: LookupResult, base: InodeHeader | None
    ) -> InodeHeader:
        """The header of the new volume, with the cluster's defaults where the request leaves something open.

        :raises InvalidParameters: numbers that no volume can have, or that do not fit the base.
        """
        state = self._state
        copies, policy = wanted.copies, wanted.copy_policy
        if not copies and not policy:
            copies, policy = state.copies or COPIES_DEFAULT, state.copy_policy
        if policy:
            copies = data_shards(policy) + parity_shards(policy)
        CopyPolicy(copies, policy)
        shift = wanted.block_size_shift or state.block_size_shift or BLOCK_SIZE_SHIFT_DEFAULT
        if base is not None:
            # Shared objects have the size that the base gave them.
            shift = base.block_size_shift
            if base.is_hypervolume or wanted.store_policy:
                raise InvalidParameters("hypervolumes count no references, so they cannot have snapshots or clones")
        if not BLOCK_SIZE_SHIFT_MIN <= shift <= BLOCK_SIZE_SHIFT_MAX:
            raise InvalidParameters(f"object size 2^{shift} ({BLOCK_SIZE_SHIFT_MIN} to {BLOCK_SIZE_SHIFT_MAX})")
        if wanted.store_policy == 0:
            size_max = flat_bytes_max(shift)
        elif wanted.store_policy == 1:
            size_max = HYPERVOLUME_BYTES_MAX
            if shift != HYPERVOLUME_SHIFT:
                raise InvalidParameters(f"a hypervolume has object size 2^{HYPERVOLUME_SHIFT}, not 2^{shift}")
        else:
            raise InvalidParameters(f"no store policy {wanted.store_policy}")
        if wanted.vdi_size > size_max:
            raise InvalidParameters(f"{wanted.vdi_size} bytes, at most {size_max} are possible")
        return InodeHeader(
            name=name,
            create_time=pack_time(self._clock.time()),
            vdi_size=wanted.vdi_size,
            copy_policy=policy,
            store_policy=wanted.store_policy,
            nr_copies=copies,
            block_size_shift=shift,
            snap_id=result.next_snap_id,
            vdi_id=result.free,
            parent_vdi_id=wanted.base_vdi_id if base is not None else 0,
        )

    def state_of(self, header: InodeHeader, disk_class: str | None = None, unit_shift: int = 0) -> VdiState:
        """Of a new child. One that continues its parent's name inherits the anchor, and a clone is its own.

        :param disk_class: as ``clone_class`` returns it.
        :param unit_shift: counts if the parent has another code. Otherwise the child inherits its stripe unit.
        """
        parent = self._state.vdis.get(header.parent_vdi_id)
        if parent is not None and parent.copy_policy == header.copy_policy:
            unit_shift = parent.unit_shift
        return replace(self._placed(header, disk_class), unit_shift=unit_shift)

    def _placed(self, header: InodeHeader, disk_class: str | None) -> VdiState:
        state, parent = self._state, header.parent_vdi_id
        if state.thin and header.snap_id > 1 and disk_class is None:
            anchor = state.vdis.anchors.get(parent, parent)
            return state_of(header.vdi_id, header, anchor, state.vdis.placing.first_class(parent))
        clone = state_of(header.vdi_id, header, 0, state.class_of(parent) if disk_class is None else disk_class)
        return replace(clone, origins=state.vdis.origins_above(parent)) if state.makes_overlays else clone

    def clone_class(self, base: int, name: bytes, wanted: str | None) -> str | None:
        """The class of a clone; ``None`` if it only continues its parent, as after a rollback by a classic client.

        A clone of another volume must not share that one's anchor even if its name has snapshots: both would be moved.
        """
        known, inherited = self._state.vdis.get(base), self._state.class_of(base)
        continues = (known is None or known.name in (b"", name)) and wanted in (None, inherited)
        return None if continues else inherited if wanted is None else wanted

    async def create_volume(self, header: InodeHeader, new: VdiState) -> None:
        """Creates the inode of a volume without a parent.

        :raises RequestError: VDI_WRITE; the inode may exist, which no lookup sees.
        """
        data = header.pack()
        if header.is_hypervolume:
            data += btree.BtreeNode().pack()
        await self._create(header, data, new)

    async def base_header(self, base: int) -> InodeHeader:
        """The header of the base volume.

        :raises RequestError: BASE_VDI_READ.
        """
        return InodeHeader.unpack(await self._read_base(base, 0, FIELDS_BYTES))

    async def create_pending(self, header: InodeHeader, base: int, retired: int) -> PendingChild:
        """Step 1: creates the child's inode, with its mark and without references.

        :raises RequestError: BASE_VDI_READ or VDI_WRITE; nothing refers to the child.
        """
        head = await self._read_base(base, 0, ENCRYPTION_OFFSET + ENCRYPTION_BYTES)
        base_header = InodeHeader.unpack(head)
        count = min(base_header.objects, MAP_ENTRIES)
        entries = memoryview(await self._read_base(base, MAP_OFFSET, count * MAP_ENTRY_BYTES)).cast("B").cast("I")
        used = used_entries(entries)
        references = await self._read_base(base, REFS_OFFSET, used * REF_BYTES)
        pending = PendingChild(base, retired, used, _digest(references))
        data = bytearray(header.pack())
        data[ENCRYPTION_OFFSET : ENCRYPTION_OFFSET + ENCRYPTION_BYTES] = encryption_record(head[ENCRYPTION_OFFSET:])
        data[MARK_OFFSET:HEAD_BYTES] = pending.pack()
        data += entries[:used].cast("B")
        await self._create(header, data)
        return pending

    async def catch_up(self, vid: int, pending: PendingChild) -> PendingChild:
        """Step 1 again, if the base has changed before the child was counted."""
        base = await self.base_header(pending.base)
        header, _ = await read_pending(self._objects, vid)
        if base.is_snapshot or base.is_deleted:
            length = pending.used * REF_BYTES
            theirs, own = [await self._read_base(one, REFS_OFFSET, length) for one in (pending.base, vid)]
            if any(own) or _digest(theirs) == pending.digest or await self._is_written(vid):
                return pending
            if await self.has_lost_base(vid, pending):
                return pending
            return await self.create_pending(header, pending.base, pending.retired)
        length = min(base.objects, MAP_ENTRIES) * MAP_ENTRY_BYTES
        theirs, own = [await self._read_base(one, MAP_OFFSET, length) for one in (pending.base, vid)]
        if theirs == own and base.vdi_size <= header.vdi_size:
            return pending
        grown = replace(header, vdi_size=max(base.vdi_size, header.vdi_size))
        return await self.create_pending(grown, pending.base, pending.retired)

    async def has_lost_base(self, vid: int, pending: PendingChild) -> bool:
        """Whether the child has nothing but entries of a snapshot whose deletion has begun."""
        length = pending.used * MAP_ENTRY_BYTES
        theirs, own = [await self._read_base(one, MAP_OFFSET, length) for one in (pending.base, vid)]
        named = memoryview(theirs).cast("I")
        cleared = any(named[index] != owner for index, owner in allocated(memoryview(own).cast("I")))
        return (cleared or pending.base in self._state.vdis.deleted) and not await self._is_written(vid)

    async def _is_written(self, vid: int) -> bool:
        """Where writes are not durable, a power loss can bring back the mark of a child that is in use."""
        length = min((await self.base_header(vid)).objects, MAP_ENTRIES) * MAP_ENTRY_BYTES
        entries = memoryview(await self._read_base(vid, MAP_OFFSET, length)).cast("I")
        return any(volume_of(owner) == vid for _, owner in allocated(entries))

    async def complete(self, vid: int, pending: PendingChild) -> InodeHeader:
        """Steps 2 to 5, whichever are left. Returns the child's header.

        :raises RequestError: BASE_VDI_READ, BASE_VDI_WRITE or VDI_WRITE; it can be called again.
        """
        if pending.retired:
            retired = await self.base_header(pending.retired)
            if not retired.is_snapshot:
                now = pack_time(self._clock.time())
                await self._write(Result.BASE_VDI_WRITE, pending.retired, SNAP_CTIME_OFFSET, now.to_bytes(8, "little"))
        references = await self._read_base(pending.base, REFS_OFFSET, pending.used * REF_BYTES)
        if pending.used and _digest(references) == pending.digest:
            entries = await self._read_base(pending.base, MAP_OFFSET, pending.used * MAP_ENTRY_BYTES)
            own, grown = derive_references(
                memoryview(entries).cast("B").cast("I"), memoryview(references).cast("B").cast("i")
            )
            await self._write(Result.VDI_WRITE, vid, REFS_OFFSET, bytes(own))
            await self._write(Result.BASE_VDI_WRITE, pending.base, REFS_OFFSET, bytes(grown))
        await self._write(Result.VDI_WRITE, vid, MARK_OFFSET, bytes(MARK_BYTES))
        with _failing_as(Result.VDI_WRITE, vid):
            header, _ = await read_pending(self._objects, vid)
        return replace(header, vdi_id=vid)

    async def _create(self, header: InodeHeader, data: bytes | bytearray, new: VdiState | None = None) -> None:
        recorded = with_record(data, 0, self._state.anchor_record(header.vdi_id, new))
        with _failing_as(Result.VDI_WRITE, header.vdi_id):
            await self._objects.create(
                inode_oid(header.vdi_id), 0, recorded, copies=header.nr_copies, policy=header.copy_policy
            )

    async def _read_base(self, base: int, offset: int, length: int) -> bytes:
        if not 0 < base < 1 << 24:
            raise InvalidParameters(f"no base vid={base:x}")
        with _failing_as(Result.BASE_VDI_READ, base):
            return bytes(await self._objects.read(inode_oid(base), offset, length)) if length else b""

    async def _write(self, failure: Result, vid: int, offset: int, data: bytes) -> None:
        with _failing_as(failure, vid):
            await self._objects.write(inode_oid(vid), offset, data)


def _digest(references: bytes) -> bytes:
    return hashlib.sha1(references, usedforsecurity=False).digest()


@contextmanager
def _failing_as(result: Result, vid: int) -> Iterator[None]:
    """Gives an error of the block the result code by which clients tell the child's inode from the base's."""
    try:
        yield
    except SheepdogError as error:
        whose = "" if result is Result.VDI_WRITE else "base "
        raise RequestError(f"{whose}vid={vid:x}: {error}", result=result) from error
