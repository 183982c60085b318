"""The d:p scheme: where each byte of an object lies in the shards.

A stripe is d units of w bytes of the object; p parity units of w bytes are computed from them. In the classic layout a
stripe has 512 bytes, and ``with_unit`` sets w instead. Shard k holds unit k of stripe 0, 1, 2, ... in a row. So byte b
of the object is byte ``b // (d * w) * w + b % w`` of shard ``b // w % d``, and parity at one place of a shard depends
on the same place of the others only: any range of shards can be decoded by itself.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sheepdog.api import (
    Buffer,
    ConfigError,
    RedundancyFactory,
    RedundancyScheme,
    ShardRange,
    ShardWrite,
    gather_strips,
    new_strips,
    scatter_strip,
)
from sheepdog_redundancy_ec.coders import Coder, tested_coder
from sheepdog_redundancy_ec.galois import POLYNOMIAL, make_code

STRIPE_BYTES = 512  # of the classic layout
PART_BYTES = 256 << 10  # encoded right after they are split, while they are still in the CPU's cache
DATA_SHARDS = (2, 4, 8, 16)
PARITY_MAX = 15


def unpack_policy(policy: int) -> tuple[int, int]:
    """(data, parity) of a policy byte.

    :raises ConfigError: it is not an erasure code.
    """
    data, parity = (policy >> 4) * 2, policy & 15
    if not 0 <= policy <= 0xFF or data not in DATA_SHARDS or not 1 <= parity <= PARITY_MAX:
        raise ConfigError(
            f"policy {policy:#04x} is not an erasure code; use 2, 4, 8 or 16 data shards and 1 to 15 parity shards"
        )
    return data, parity


class ErasureScheme(RedundancyScheme):
    """An erasure code with ``data`` + ``parity`` shards.

    :param unit_bytes: 0 for the classic layout.
    """

    __slots__ = ("_code", "_coder", "_data", "_shards", "_stripe_bytes", "_unit_bytes", "_with_units")

    def __init__(self, data: int, parity: int, coder: Coder, unit_bytes: int = 0) -> None:
        self._code = make_code(data, parity)
        self._coder = coder
        self._data = data
        self._shards = data + parity
        self._unit_bytes = unit_bytes or STRIPE_BYTES // data
        self._stripe_bytes = self._unit_bytes * data
        self._with_units: dict[int, ErasureScheme] = {}

    def __repr__(self) -> str:
        return f"ErasureScheme({self._data}:{self._code.parity}, unit_bytes={self._unit_bytes})"

    @property
    def policy(self) -> int:
        return self._data // 2 << 4 | self._code.parity

    @property
    def shards(self) -> int:
        return self._shards

    @property
    def shards_to_read(self) -> int:
        return self._data

    @property
    def identical(self) -> bool:
        return False

    @property
    def field_polynomial(self) -> int:
        return POLYNOMIAL

    def with_unit(self, unit_bytes: int) -> RedundancyScheme | None:
        if unit_bytes <= 0 or PART_BYTES % (unit_bytes * self._data):
            return None
        if unit_bytes not in self._with_units:
            self._with_units[unit_bytes] = ErasureScheme(self._data, self._code.parity, self._coder, unit_bytes)
        return self._with_units[unit_bytes]

    def shard_bytes(self, object_bytes: int) -> int:
        return -(-object_bytes // self._stripe_bytes) * self._unit_bytes

    def widen(self, offset_bytes: int, length_bytes: int) -> tuple[int, int]:
        start = offset_bytes // self._stripe_bytes * self._stripe_bytes
        end = -(-(offset_bytes + length_bytes) // self._stripe_bytes) * self._stripe_bytes
        return start, end - start

    def split(self, data: Buffer, *, offset_bytes: int) -> Sequence[ShardWrite]:
        assert offset_bytes % self._stripe_bytes == 0 and len(data) % self._stripe_bytes == 0 and len(data), (
            offset_bytes,
            len(data),
        )
        count, stripes = self._data, memoryview(data)
        length = len(data) // count
        shards = new_strips(length * self._shards)
        for at in range(0, len(data), PART_BYTES):
            part, target = stripes[at : at + PART_BYTES], shards[at // count :]
            gather_strips(target, part, count, self._unit_bytes, length)
            self._coder.complete(self._code, target, len(part) // count, length)
        offset = offset_bytes // count
        return [ShardWrite(k, offset, shards[k * length : (k + 1) * length]) for k in range(self._shards)]

    def _needed(self, offset: int, length: int) -> dict[int, tuple[int, int]]:
        """Data shard -> (first byte, byte after the last) of its file that the range covers."""
        width = self._unit_bytes
        unit, inside = divmod(offset, width)
        if inside + length <= width:
            start = unit // self._data * width + inside
            return {unit % self._data: (start, start + length)}
        first_stripe, first_byte = divmod(offset, self._stripe_bytes)
        last_stripe, last_byte = divmod(offset + length - 1, self._stripe_bytes)
        first_shard, first_inside = divmod(first_byte, width)
        last_shard, last_inside = divmod(last_byte, width)
        needed = {}
        for index in range(self._data):
            start = first_stripe * width
            if index == first_shard:
                start += first_inside
            elif index < first_shard:
                start += width
            end = last_stripe * width
            if index == last_shard:
                end += last_inside + 1
            elif index < last_shard:
                end += width
            if start < end:
                needed[index] = (start, end)
        return needed

    def plan_read(self, offset_bytes: int, length_bytes: int, available: Sequence[int]) -> Sequence[ShardRange] | None:
        if length_bytes <= 0:
            return []
        needed = self._needed(offset_bytes, length_bytes)
        if all(index in available for index in needed):
            return [ShardRange(index, start, end - start) for index, (start, end) in needed.items()]
        # A shard is missing. The same range of any d shards can rebuild it. Data shards come first, because their bytes
        # need not be computed.
        usable = sorted(index for index in set(available) if 0 <= index < self._shards)
        if len(usable) < self._data:
            return None
        start = min(start for start, _ in needed.values())
        end = max(end for _, end in needed.values())
        return [ShardRange(index, start, end - start) for index in usable[: self._data]]

    def join(self, parts: Mapping[ShardRange, Buffer], *, offset_bytes: int, length_bytes: int) -> Buffer:
        if length_bytes <= 0:
            return b""
        needed = self._needed(offset_bytes, length_bytes)
        got = {source.index: (source.offset_bytes, data) for source, data in parts.items()}
        missing = [index for index in needed if index not in got]
        if missing:
            ((start, length),) = {(start, len(data)) for start, data in got.values()}  # plan_read asked for one range
            decoded = self._coder.reconstruct(self._code, {index: data for index, (_, data) in got.items()}, missing)
            got.update({index: (start, data) for index, data in zip(missing, decoded, strict=True)})
            assert all(start <= low and high <= start + length for low, high in needed.values()), (
                needed,
                start,
                length,
            )
        if len(needed) == 1:
            ((index, (low, high)),) = needed.items()
            if high - low == length_bytes:  # inside one unit
                start, data = got[index]
                return memoryview(data)[low - start : high - start]
        first_stripe = offset_bytes // self._stripe_bytes
        last_stripe = (offset_bytes + length_bytes - 1) // self._stripe_bytes
        result = memoryview(bytearray((last_stripe - first_stripe + 1) * self._stripe_bytes))
        for index, (low, high) in needed.items():
            start, data = got[index]
            self._place(
                result, memoryview(data)[low - start : high - start], index, low - first_stripe * self._unit_bytes
            )
        skip = offset_bytes - first_stripe * self._stripe_bytes
        return result[skip : skip + length_bytes]

    def _place(self, result: memoryview, data: memoryview, index: int, position: int) -> None:
        """Copies ``data``, which starts at ``position`` of shard ``index``, into the whole stripes in ``result``."""
        width = self._unit_bytes
        head = min(-position % width, len(data))
        tail = (len(data) - head) % width
        if head:
            stripe, inside = divmod(position, width)
            target = stripe * self._stripe_bytes + index * width + inside
            result[target : target + head] = data[:head]
        whole = len(data) - head - tail
        if whole:
            first = (position + head) // width
            stripes = result[first * self._stripe_bytes : (first + whole // width) * self._stripe_bytes]
            scatter_strip(stripes, data[head : head + whole], index, self._data, width)
        if tail:
            target = (position + head + whole) // width * self._stripe_bytes + index * width
            result[target : target + tail] = data[head + whole :]

    def rebuild(self, index: int, parts: Mapping[int, Buffer]) -> Buffer:
        others = {source: data for source, data in parts.items() if source != index}
        assert len(others) >= self._data and 0 <= index < self._shards, (index, sorted(parts))
        (rebuilt,) = self._coder.reconstruct(self._code, others, [index])
        return rebuilt

    def verify(self, parts: Mapping[int, Buffer]) -> bool:
        parity = self._coder.encode(self._code, [parts[index] for index in range(self._data)])
        return all(bytes(shard) == bytes(parts[self._data + number]) for number, shard in enumerate(parity))


class ErasureFactory(RedundancyFactory):
    """Makes d:p schemes."""

    def accepts(self, policy: int) -> bool:
        try:
            unpack_policy(policy)
        except ConfigError:
            return False
        return True

    def scheme(self, policy: int, shards: int) -> RedundancyScheme:
        data, parity = unpack_policy(policy)
        if shards != data + parity:
            raise ConfigError(f"policy {data}:{parity} has {data + parity} shards, not {shards}")
        return ErasureScheme(data, parity, tested_coder())
