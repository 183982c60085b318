"""Finds the blocks in which two replicas differ, so that only these are sent.

One node lists the SHA-1 of each block that is not zero, and the other compares its own blocks with the list. The stored
checksums cannot serve here: with 32 bits, one changed block in four billion would be taken for unchanged.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, block_count
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.errors import ProtocolError
from sheepdog.toolkit.filestore.io import nonzero_runs
from sheepdog.toolkit.held import Readable, held, size_of

SIZE_BYTES_MIN = 64 << 10  # a smaller replica is cheaper to send than to compare
SIZE_BYTES_MAX = 16 << 20  # the comparison holds a whole replica in memory
RUNS_MAX = 100  # each is a request, and more of them cost as much as the whole replica

_SIZE = Struct("<Q")
_BLOCK = Struct("<I20s")


class Plan(NamedTuple):
    """The changes that turn one replica into the other. Runs are (begin, end) in bytes."""

    runs: list[tuple[int, int]]
    """Where they differ, and the wanted content is not zero."""
    zeros: list[tuple[int, int]]
    """Where they differ, and the wanted content is zero."""


def worth_comparing(size_bytes: int) -> bool:
    return SIZE_BYTES_MIN <= size_bytes <= SIZE_BYTES_MAX


def list_bytes_max(size_bytes: int) -> int:
    return _SIZE.size + _BLOCK.size * block_count(size_bytes)


def content_of(store: LocalStore, key: ShardKey, epoch: int | None = None) -> bytearray:
    """All bytes of the live shard or of a stale version, as they are stored, even if corrupt. Reads the disk."""
    content = bytearray(size_of(store, key, epoch))
    for offset, data in held(store.unverified, key, epoch=epoch):
        content[offset : offset + len(data)] = data
    return content


def count(ours: bytearray, theirs: Buffer) -> int:
    """How many of our blocks the other content lacks."""
    view = memoryview(theirs)
    return sum(ours[at : at + BLOCK_BYTES] != view[at : at + BLOCK_BYTES] for at in range(0, len(ours), BLOCK_BYTES))


def _hashes(pieces: Iterable[tuple[int, memoryview]]) -> Iterator[tuple[int, bytes]]:
    for offset, data in pieces:
        for at in range(0, len(data), BLOCK_BYTES):
            yield (offset + at) >> 12, hashlib.sha1(data[at : at + BLOCK_BYTES], usedforsecurity=False).digest()


def list_blocks(store: Readable, key: ShardKey, epoch: int | None) -> bytes:
    """The size of the shard, and the number and hash of each block that is not zero. Reads the disk."""
    blocks = (_BLOCK.pack(*block) for block in _hashes(held(store, key, epoch=epoch)))
    return b"".join((_SIZE.pack(size_of(store, key, epoch)), *blocks))


def plan(content: Buffer, listed: Buffer, *, towards_listed: bool) -> Plan | None:
    """The difference between a content and a list of blocks; ``None`` if sending everything is cheaper.

    :param towards_listed: the listed replica is the wanted one, and not ``content``.
    :raises ProtocolError: that is no list of blocks.
    """
    view = memoryview(content)
    try:
        (size,), theirs = _SIZE.unpack_from(listed), dict(_BLOCK.iter_unpack(memoryview(listed)[_SIZE.size :]))
    except StructError as error:
        raise ProtocolError(f"{len(listed)} bytes are not a list of blocks") from error
    if size != len(view) or max(theirs, default=0) >= block_count(size):
        return None
    ours = dict(_hashes((begin, view[begin:end]) for begin, end in nonzero_runs(view, 0)))
    wanted, present = (theirs, ours) if towards_listed else (ours, theirs)
    runs = runs_of((block for block, digest in wanted.items() if present.get(block) != digest), size)
    zeros = runs_of(present.keys() - wanted.keys(), size)
    return Plan(runs, zeros) if len(runs) + (0 if towards_listed else len(zeros)) <= RUNS_MAX else None


def runs_of(blocks: Iterable[int], size: int) -> list[tuple[int, int]]:
    """The ranges (begin, end) in bytes that these blocks of a shard of ``size`` bytes cover."""
    runs: list[tuple[int, int]] = []
    for block in sorted(blocks):
        begin = runs.pop()[0] if runs and runs[-1][1] == block << 12 else block << 12
        runs.append((begin, min((block + 1) << 12, size)))
    return runs
