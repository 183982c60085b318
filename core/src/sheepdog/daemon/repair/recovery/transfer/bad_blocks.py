"""Lists the bad blocks of a local shard, and creates shards that have bad blocks. All functions use the disk.

If no node has a block intact, a rebuilt shard gets a *placeholder* there, which fails its checksum like the block that
it stands for. So reads of it fail, the rest of the shard works, and a write of the whole block replaces it.

The right content may turn up later, on a node that returns, and is then recognized by its checksum. A replica's
placeholder has that checksum as its own. That of a rebuilt erasure-coded block is unknown, so its placeholder lists the
checksums of the same block in the other shards, which determine it.

After a torn log, a block may be bad only because the lost record had its new checksum. The checksum of its content is
then listed too (``as_found``).
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from contextlib import suppress
from struct import Struct
from struct import error as StructError

import cbor2

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, block_count, sum_of
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.repair.recovery.decide.answers import BadBlocks, Checksums
from sheepdog.errors import InvalidParameters, ObjectNotFound

WITH_BAD_BLOCKS = 0xFFFFFFFD  # in place of the base of a patch (``patch``)

_MAGIC = b"sheepdog: this block is lost\n"
_INVERSE = 0xFFFFFFFF
_COUNT, _PAIR = Struct("<H"), Struct("<bI")


def read_block(store: LocalStore, key: ShardKey, epoch: int | None, block: int) -> bytes:
    """The block as it is stored, even if it is bad."""
    buffer = memoryview(bytearray(BLOCK_BYTES))
    return bytes(buffer[: store.checked.read_unverified(key, epoch, buffer, offset_bytes=block << 12)])


def read_blocks(
    store: LocalStore, key: ShardKey, epoch: int | None, blocks: Sequence[int], *, only_good: bool = False
) -> list[bytes]:
    """As ``read_block``; the list is empty if there is no such version.

    :param only_good: a bad block is empty.
    """
    try:
        bad = store.checked.bad_blocks(key, epoch=epoch) if only_good else {}
        return [b"" if block in bad else read_block(store, key, epoch, block) for block in blocks]
    except ObjectNotFound:
        return []


def find(store: LocalStore, key: ShardKey, epoch: int | None, *, was_torn: bool) -> BadBlocks:
    """The bad blocks of the live shard, or of a stale version.

    :param was_torn: a record that this node has lost may have had the checksums of some blocks.
    """
    return {
        block: _checksums(key.index, read_block(store, key, epoch, block), stored, was_torn)
        for block, stored in store.checked.bad_blocks(key, epoch=epoch).items()
    }


def as_found(data: Buffer) -> Checksums:
    """Stands for this content among the checksums of a block, in the form of such checksums.

    Neither entry matches the content, so they prove nothing by themselves. Each is the inverse of the other.
    """
    half = sum_of(data) ^ 0xFFFF
    return frozenset([(REPLICA, half), (REPLICA, half ^ _INVERSE)])


def _checksums(index: int, data: bytes, stored: int, was_torn: bool) -> Checksums:
    """What a bad block with that content and that stored checksum says about the right content."""
    if data.startswith(_MAGIC):
        with suppress(StructError):
            at, (count,) = len(_MAGIC) + _COUNT.size, _COUNT.unpack_from(data, len(_MAGIC))
            listed = frozenset(_PAIR.iter_unpack(data[at : at + count * _PAIR.size]))
            if _placeholder(index, listed, len(data)) == (data, stored):  # any write changes the checksum
                return listed
    if not stored:
        return frozenset()
    may_be_newer = was_torn and index == REPLICA and any(data)  # zeros are also what a damaged file has
    return frozenset([(index, stored), *(as_found(data) if may_be_newer else ())])


def _placeholder(index: int, checksums: Checksums, length: int) -> tuple[bytes, int]:
    """Its content, and the checksum that it gets."""
    listed = b"".join(_PAIR.pack(*pair) for pair in sorted(checksums))
    data = (_MAGIC + _COUNT.pack(len(checksums)) + listed).ljust(length, b"\0")[:length]
    own = (one for its, one in checksums if its == index and (its, one ^ _INVERSE) not in checksums)
    return data, min(own, default=sum_of(data) ^ 0x55555555)


def pack(content: Buffer, bad: BadBlocks, *, verified: bool, reserved: bool) -> bytes:
    """The body of a request that creates a shard with these bad blocks.

    :param verified: checksums have verified the other blocks.
    """
    return cbor2.dumps([bytes(content), pack_list(bad), verified, reserved])


def pack_list(bad: BadBlocks) -> list[object]:
    """For CBOR."""
    return [[block, sorted(checksums)] for block, checksums in bad.items()]


def unpack_list(packed: object, size: int) -> BadBlocks:
    """:raises InvalidParameters: it is not what ``pack_list`` makes for a shard of that size."""
    try:
        assert isinstance(packed, list)
        bad = {block: frozenset(_PAIR.unpack(_PAIR.pack(*pair)) for pair in pairs) for block, pairs in packed}
        if all(block in range(block_count(size)) for block in bad):
            return bad
    except (AssertionError, StructError, TypeError, ValueError):
        pass
    raise InvalidParameters("a list of bad blocks is malformed")


def create(store: LocalStore, key: ShardKey, body: Buffer, *, durable: bool) -> BadBlocks:
    """Creates or replaces the live shard from what ``pack`` has made, and returns its bad blocks.

    :raises InvalidParameters: the body is malformed, or the store cannot keep a block bad.
    """
    try:
        packed, listed, verified, reserved = cbor2.loads(body)
        content = memoryview(bytearray(memoryview(packed)))
    except (cbor2.CBORDecodeError, TypeError, ValueError):
        raise InvalidParameters(f"the new shard of oid={key.oid:016x} is malformed") from None
    bad, sums = unpack_list(listed, len(content)), array("I")
    for number in range(block_count(len(content))):
        block = content[number << 12 :][:BLOCK_BYTES]
        if number in bad:
            block[:], checksum = _placeholder(key.index, bad[number], len(block))
        else:
            checksum = sum_of(block) if verified else 0
        sums.append(checksum)
    incoming = store.receive(key, len(content), sparse=not reserved)
    try:
        if not incoming.write_with_checksums(content, sums):
            raise InvalidParameters("this store cannot keep a block bad")
        incoming.finish(durable=durable)
    finally:
        incoming.discard()
    return bad
