"""The arithmetic of the code, which multiplies shards by a matrix.

ISA-L encodes 4+2 at about 11 GB/s on one core. It is called through ctypes, which releases the GIL meanwhile.
"""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache

from sheepdog.api import Buffer, ConfigError, new_strips
from sheepdog_redundancy_ec import isal
from sheepdog_redundancy_ec.galois import Code, Matrix, make_code, multiply_matrices


class Coder:
    """Computes shards from other shards. Thread-safe. All shards of one call have the same length."""

    def __init__(self) -> None:
        """:raises ConfigError: ISA-L is missing."""
        try:
            library = isal.load()
        except OSError as error:
            raise ConfigError(f"erasure coding needs ISA-L ({error}); try: apt-get install libisal2") from error
        self._init_tables, self._encode_data = library.ec_init_tables, library.ec_encode_data
        self._tables = lru_cache(maxsize=256)(self._make_tables)

    def _make_tables(self, rows: Matrix) -> ctypes.Array[ctypes.c_char]:
        columns = len(rows[0])
        tables = ctypes.create_string_buffer(32 * len(rows) * columns)
        self._init_tables(columns, len(rows), b"".join(rows), tables)
        return tables

    def _compute(self, rows: Matrix, addresses: Sequence[int], length: int) -> None:
        """:param addresses: of the source shards, and then of the results."""
        pointers = array("L", addresses)  # a long is as wide as an address
        sources, given = pointers.buffer_info()[0], len(rows[0])
        self._encode_data(length, given, len(rows), self._tables(rows), sources, sources + given * pointers.itemsize)

    def _combine(self, rows: Matrix, shards: Sequence[Buffer]) -> list[Buffer]:
        length = len(shards[0])
        assert set(map(len, shards)) == {length} and len(shards) == len(rows[0])
        results = [new_strips(length) for _ in rows]
        if length:
            views = [_writable(shard) for shard in shards]
            self._compute(rows, [_address(view) for view in (*views, *results)], length)
        return list(results)

    def complete(self, code: Code, shards: memoryview, length: int, distance: int) -> None:
        """Writes the parity shards after the data shards in ``shards``, where one begins every ``distance`` bytes."""
        span = (code.data + code.parity) * distance
        assert 0 < length <= distance and span - distance + length <= len(shards), (length, distance, len(shards))
        first = _address(shards)
        self._compute(code.parity_rows, range(first, first + span, distance), length)

    def encode(self, code: Code, shards: Sequence[Buffer]) -> list[Buffer]:
        """The parity shards of the d data shards, in order."""
        return self._combine(code.parity_rows, shards)

    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        """The wanted shards, in that order, from any d others."""
        sources = tuple(sorted(parts))[: code.data]
        return self._combine(code.recipe(sources, tuple(wanted)), [parts[index] for index in sources])


def _writable(shard: Buffer) -> memoryview:
    """A writable view or copy, because ctypes only gives the address of writable memory."""
    view = memoryview(shard)
    return memoryview(bytearray(view)) if view.readonly else view


def _address(memory: memoryview) -> int:
    """The address of the memory, which is valid for as long as the caller keeps the view."""
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


@cache
def tested_coder() -> Coder:
    """The coder, after a test on a known stripe.

    :raises ConfigError: ISA-L is missing, or computes wrong results and must not be used.
    """
    coder, code = Coder(), make_code(4, 2)
    shards = [bytes(at % 251 for at in range(first, first + 128)) for first in range(0, 512, 128)]
    if list(map(bytes, coder.encode(code, shards))) != list(multiply_matrices(code.parity_rows, shards)):
        raise ConfigError("ISA-L encodes a known stripe wrongly; install pyeclib or libisal2 again")
    return coder
