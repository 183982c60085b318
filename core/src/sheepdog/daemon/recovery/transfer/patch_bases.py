"""The content to which a node applies a patch for an erasure-coded shard that it lacks.

That is a stale version of the shard, or else the same shard of a related snapshot or clone, or else zeros. A relative
may change before the patch arrives, so the patch names the fingerprints that it was made for.
"""

from __future__ import annotations

import hashlib
from struct import Struct
from typing import NamedTuple

from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey
from sheepdog.daemon.recovery.transfer.fingerprints import Fingerprinter
from sheepdog.daemon.recovery.transfer.patch import Patch
from sheepdog.errors import InvalidParameters, ObjectNotFound
from sheepdog.wire.without_zeros import Held, pack, unpack

RELATIVE = 0xFFFFFFFE  # in place of the epoch of a stale version
_HEAD = Struct("<QI16s")  # before the extents: the relative's oid or 0, the field, and the digest of its fingerprints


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
