"""Data shards and one parity shard, which is their exclusive or: ``dog vdi create -c 4:1 --redundancy sample``.

Objects are cut into blocks, which go to the data shards in turn. Any one shard may be lost. The meaning of a shard's
bytes must never change under one ``RedundancyFactory.form``, because volumes are read for years.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from sheepdog.api import Buffer, ConfigError, RedundancyFactory, RedundancyScheme, ShardRange, ShardWrite, hookimpl

SHEEPDOG_API = (1, 0)

BLOCK_BYTES = 512


def xor(shards: Iterable[Buffer]) -> bytes:
    """The exclusive or of shards that have the same length."""
    result = length = 0
    for shard in shards:
        result ^= int.from_bytes(shard, "little")
        length = len(shard)
    return result.to_bytes(length, "little")


class Parity(RedundancyScheme):
    """A code with several data shards and one parity shard."""

    policy = 0
    shards = 0
    shards_to_read = 0
    identical = False

    def __init__(self, policy: int, shards: int) -> None:
        self.policy = policy
        self.shards = shards
        self.shards_to_read = shards - 1
        self._row_bytes = self.shards_to_read * BLOCK_BYTES  # one block of each data shard

    def _bytes_before(self, offset: int, index: int) -> int:
        """How many of the object's first ``offset`` bytes are in a data shard."""
        rows, rest = divmod(offset, self._row_bytes)
        return rows * BLOCK_BYTES + min(max(rest - index * BLOCK_BYTES, 0), BLOCK_BYTES)

    def _ranges(self, offset: int, length: int) -> list[ShardRange]:
        """Where the bytes are, if nothing is lost."""
        found = []
        for index in range(self.shards_to_read):
            start, end = self._bytes_before(offset, index), self._bytes_before(offset + length, index)
            if start < end:
                found.append(ShardRange(index, start, end - start))
        return found

    def shard_bytes(self, object_bytes: int) -> int:
        return object_bytes // self.shards_to_read

    def widen(self, offset_bytes: int, length_bytes: int) -> tuple[int, int]:
        start = offset_bytes // self._row_bytes * self._row_bytes
        end = -(-(offset_bytes + length_bytes) // self._row_bytes) * self._row_bytes
        return start, end - start

    def split(self, data: Buffer, *, offset_bytes: int) -> Sequence[ShardWrite]:
        view = memoryview(data)
        shards = [
            b"".join(view[at : at + BLOCK_BYTES] for at in range(index * BLOCK_BYTES, len(view), self._row_bytes))
            for index in range(self.shards_to_read)
        ]
        return [
            ShardWrite(index, offset_bytes // self.shards_to_read, shard)
            for index, shard in enumerate([*shards, xor(shards)])
        ]

    def plan_read(self, offset_bytes: int, length_bytes: int, available: Sequence[int]) -> Sequence[ShardRange] | None:
        ranges = self._ranges(offset_bytes, length_bytes)
        if all(part.index in available for part in ranges):
            return ranges
        if len(available) < self.shards_to_read:
            return None
        start, length = self.widen(offset_bytes, length_bytes)
        rows = (start // self.shards_to_read, length // self.shards_to_read)
        return [ShardRange(index, *rows) for index in available[: self.shards_to_read]]

    def join(self, parts: Mapping[ShardRange, Buffer], *, offset_bytes: int, length_bytes: int) -> Buffer:
        shards = {part.index: (part.offset_bytes, memoryview(data)) for part, data in parts.items()}
        for index, _, _ in self._ranges(offset_bytes, length_bytes):
            if index not in shards:  # the others are whole rows then, and the parity is among them
                shards[index] = next(iter(parts)).offset_bytes, memoryview(xor(parts.values()))
        pieces = []
        at, end = offset_bytes, offset_bytes + length_bytes
        while at < end:
            block = at // BLOCK_BYTES
            after = min(end, (block + 1) * BLOCK_BYTES)
            index = block % self.shards_to_read
            start, shard = shards[index]
            place = self._bytes_before(at, index) - start
            pieces.append(shard[place : place + after - at])
            at = after
        return b"".join(pieces)

    def rebuild(self, index: int, parts: Mapping[int, Buffer]) -> Buffer:
        return xor(parts.values())

    def verify(self, parts: Mapping[int, Buffer]) -> bool:
        return not any(xor(parts.values()))


class ParityFactory(RedundancyFactory):
    """Knows the policies of 2:1, 4:1, 8:1 and 16:1."""

    def accepts(self, policy: int) -> bool:
        return policy in (0x11, 0x21, 0x41, 0x81)

    def scheme(self, policy: int, shards: int) -> RedundancyScheme:
        if shards != (policy >> 4) * 2 + 1:
            raise ConfigError(f"{shards} shards do not fit the policy 0x{policy:02x}")
        return Parity(policy, shards)


@hookimpl
def sheepdog_redundancy() -> RedundancyFactory:
    """The maker of schemes."""
    return ParityFactory()
