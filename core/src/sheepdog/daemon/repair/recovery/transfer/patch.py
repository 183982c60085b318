"""The form in which every transfer ends, and the one function that stores it.

Records, hashes and fingerprints only find the blocks of a patch. These rules hold for all of them:

* Blocks of zeros take no space in a thin cluster, unless the shard is reserved.
* A reserved shard keeps its space. A discard would end the reservation, so its zeros are written.
* Content that no checksum has verified is marked so. The new shard must not look better than its source.

On the wire, the base of an erasure-coded shard is a stale version, or else the same shard of a related snapshot or
clone, or else zeros. A relative may change before the patch arrives, so the patch names its fingerprints.
"""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from struct import Struct
from typing import NamedTuple, TypeAlias

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.repair.recovery.transfer.fingerprints import Fingerprinter
from sheepdog.errors import InvalidParameters, ObjectNotFound
from sheepdog.toolkit.filestore.io import nonzero_runs
from sheepdog.wire.without_zeros import Held, pack, unpack

ZEROS_BYTES_MAX = 64 << 10  # that another node is sent in place of holes

Run: TypeAlias = tuple[int, int]
"""The begin and the end of a range, in bytes."""
RELATIVE = 0xFFFFFFFE  # in place of the epoch of a stale version
_HEAD = Struct("<QI16s")  # before the extents: the relative's oid or 0, the field, and the digest of its fingerprints


@dataclass(slots=True)
class Patch:
    """The blocks in which a shard differs from a base.

    :param size: of a new shard. With 0, the base is the live shard, which is changed in place.
    :param blocks: the offset and the data of each run.
    :param base: reads the content from which a new shard is made; ``None`` for zeros.
    :param incoming: a new shard is stored through this, and bypasses the journal. It may have the data already.
    :param sums: the block checksums of the whole content, if they are known.
    """

    size: int
    blocks: list[tuple[int, Buffer]] = field(default_factory=list)
    holes: Sequence[Run] = ()
    base: Callable[[], bytearray] | None = None
    reserved: bool = False
    verified: bool = True
    incoming: Incoming | None = None
    sums: array[int] | None = None

    @classmethod
    def in_place(cls, runs: Iterable[tuple[int, Buffer]], *, reserved: bool) -> Patch:
        """Separates the zeros of these runs from their data."""
        blocks, holes = list[tuple[int, Buffer]](), list[Run]()
        for offset, data in runs:
            view, done = memoryview(data), 0
            for begin, end in (*([(0, len(view))] if reserved else nonzero_runs(view, 0)), (len(view), len(view))):
                holes += [(offset + done, offset + begin)] * (done < begin)
                blocks += [(offset + begin, view[begin:end])] * (begin < end)
                done = end
        return cls(0, blocks, holes, reserved=reserved)

    def as_writes(self) -> list[tuple[int, Buffer]] | None:
        """For another node, which takes no holes; ``None`` if they would take much space, unlike in a new replica."""
        if sum(end - begin for begin, end in self.holes) > ZEROS_BYTES_MAX:
            return None
        return sorted(
            [*self.blocks, *((begin, bytes(end - begin)) for begin, end in self.holes)], key=lambda one: one[0]
        )

    def content(self) -> Buffer:
        """The bytes of the new shard, which may lack zeros at the end. It may read the disk."""
        if self.base is None and len(self.blocks) == 1 and not self.blocks[0][0]:
            return self.blocks[0][1]
        whole = memoryview(bytearray(self.size) if self.base is None else self.base())
        for offset, data in (*self.blocks, *((begin, bytes(end - begin)) for begin, end in self.holes)):
            whole[offset : offset + len(data)] = data
        return whole

    def apply(self, store: LocalStore, key: ShardKey, *, sparse: bool, durable: bool) -> None:
        """Stores the shard. The caller is in its queue, on a worker thread.

        :param sparse: as ``SheepState.sparse`` says for ``reserved``.
        """
        if not self.size and self.incoming is None:
            for begin, end in self.holes:
                store.discard(key, offset_bytes=begin, length_bytes=end - begin, durable=durable)
            for offset, data in self.blocks:
                store.write(key, data, offset_bytes=offset, durable=durable)
        elif self.incoming is None:
            data = self.content()
            store.create(
                key, data, offset_bytes=0, size_bytes=max(self.size, len(data)), sparse=sparse, durable=durable
            )
        else:
            try:
                if self.blocks and self.sums is not None:
                    self.incoming.write_summed(self.content(), self.sums)
                elif self.blocks:
                    self.incoming.write(self.content(), offset_bytes=0)
                self.incoming.finish(durable=durable)
            except BaseException:
                self.incoming.discard()
                raise
        if not self.verified:
            store.doubt(key)


def placed(data: Buffer, runs: Iterable[Run]) -> list[tuple[int, Buffer]]:
    """The offset and the data of each run, from their concatenation."""
    view, blocks = memoryview(data), list[tuple[int, Buffer]]()
    for begin, end in runs:
        blocks.append((begin, view[: end - begin]))
        view = view[end - begin :]
    return blocks


class Relative(NamedTuple):
    """The closest live shard that a node has. The oid 0 stands for zeros."""

    oid: int
    fingerprints: bytes


def closest(store: ObjectStore, key: ShardKey, printer: Fingerprinter) -> Relative:
    """The closest relative of the shard, or zeros, which have no fingerprints. Reads the disk."""
    found = store.closest(key)
    return Relative(0, b"") if found is None else Relative(found.oid, printer.of_shard(store, found, None))


def for_relative(relative: Relative, field: int, extents: Held) -> bytes:
    """The body of a patch whose base is ``RELATIVE``."""
    return _HEAD.pack(relative.oid, field, _digest(relative.fingerprints)) + pack(extents)


def unpack_patch(store: ObjectStore, key: ShardKey, base: int, patch: Buffer, *, size: int, ctime: int) -> Patch:
    """The patch that a primary has sent for a shard of ``size`` bytes. Reads its base from the disk.

    :raises ObjectNotFound: the base is gone, or has changed.
    """
    whole = memoryview(content := bytearray(size))
    if base != RELATIVE:
        if store.stale_size(key, base) != size:
            raise InvalidParameters(f"the stale version of oid={key.oid:016x} does not have {size} bytes")
        store.read_stale_into(key, base, whole, offset_bytes=0)
    elif len(patch) < _HEAD.size:
        raise InvalidParameters(f"the patch for oid={key.oid:016x} names no base")
    else:
        (oid, field, digest), patch = _HEAD.unpack_from(patch), memoryview(patch)[_HEAD.size :]
        if oid:
            store.read_into(ShardKey(oid, key.index), whole, offset_bytes=0)
            if _digest(Fingerprinter(key.oid, ctime, field).of(whole)) != digest:
                raise ObjectNotFound(f"oid={oid:016x} has changed since the patch for oid={key.oid:016x} was made")
    extents = unpack(patch)
    if extents.size != size:
        raise InvalidParameters(f"a patch for {extents.size} bytes does not fit oid={key.oid:016x}")
    return Patch(size, list(extents.pieces), base=lambda: content)


def _digest(fingerprints: bytes) -> bytes:
    return hashlib.blake2b(fingerprints, digest_size=16).digest()
