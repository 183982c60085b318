"""The implementations of the arithmetic: ISA-L, zfec and plain Python. All give the same bytes.

A coder only multiplies shards by a matrix. ISA-L is preferred: 4+2 encodes at about 11 GB/s on
one core, against 0.9 for zfec and 0.2 for plain Python. It is called through ctypes, which releases the GIL meanwhile.
Each coder is tested on a known stripe before it is used.
"""

from __future__ import annotations

import ctypes
import importlib
import logging
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

from sheepdog.api import Buffer, new_strips
from sheepdog_redundancy_ec import isal
from sheepdog_redundancy_ec.galois import Code, Matrix, make_code, product_table

logger = logging.getLogger(__name__)


class CoderUnavailable(Exception):
    """The library is not installed, or computes wrong results."""


class Coder(ABC):
    """Computes shards from other shards. Thread-safe. All shards of one call have the same length."""

    name: str

    @abstractmethod
    def encode(self, code: Code, shards: Sequence[Buffer]) -> list[Buffer]:
        """The parity shards of the d data shards, in order."""

    @abstractmethod
    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        """The wanted shards, in that order, from any d others."""

    def complete(self, code: Code, shards: memoryview, length: int, distance: int) -> None:
        """Writes the parity shards after the data shards in ``shards``, where one begins every ``distance`` bytes."""
        places = [shards[at : at + length] for at in range(0, (code.data + code.parity) * distance, distance)]
        for place, parity in zip(places[code.data :], self.encode(code, places[: code.data]), strict=True):
            place[:] = parity


class IsalCoder(Coder):
    """Intel ISA-L through ctypes."""

    name = "isa-l"

    def __init__(self) -> None:
        try:
            library = isal.load()
        except OSError as error:
            raise CoderUnavailable(str(error)) from error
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
        span = (code.data + code.parity) * distance
        assert 0 < length <= distance and span - distance + length <= len(shards), (length, distance, len(shards))
        first = _address(shards)
        self._compute(code.parity_rows, range(first, first + span, distance), length)

    def encode(self, code: Code, shards: Sequence[Buffer]) -> list[Buffer]:
        return self._combine(code.parity_rows, shards)

    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        sources = tuple(sorted(parts))[: code.data]
        return self._combine(code.recipe(sources, tuple(wanted)), [parts[index] for index in sources])


def _writable(shard: Buffer) -> memoryview:
    """A writable view or copy, because ctypes only gives the address of writable memory."""
    view = memoryview(shard)
    return memoryview(bytearray(view)) if view.readonly else view


def _address(memory: memoryview) -> int:
    """The address of the memory, which is valid for as long as the caller keeps the view."""
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


class ZfecCoder(Coder):
    """zfec, whose matrix is the same."""

    name = "zfec"

    def __init__(self) -> None:
        try:
            zfec = importlib.import_module("zfec")
        except ImportError as error:
            raise CoderUnavailable(str(error)) from error
        self._encoder = lru_cache(maxsize=64)(zfec.Encoder)
        self._decoder = lru_cache(maxsize=64)(zfec.Decoder)

    def encode(self, code: Code, shards: Sequence[Buffer]) -> list[Buffer]:
        total = code.data + code.parity
        return list(self._encoder(code.data, total).encode(list(shards), list(range(code.data, total))))

    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        total = code.data + code.parity
        sources = sorted(parts)[: code.data]
        data = self._decoder(code.data, total).decode([parts[index] for index in sources], sources)
        return list(self._encoder(code.data, total).encode(data, list(wanted)))


class PythonCoder(Coder):
    """No library at all: multiplication by ``bytes.translate``, addition by XOR of long integers."""

    name = "python"

    def _combine(self, rows: Matrix, shards: Sequence[Buffer]) -> list[Buffer]:
        length = len(shards[0])
        plain = [bytes(shard) for shard in shards]
        results: list[Buffer] = []
        for row in rows:
            total = 0
            for factor, shard in zip(row, plain, strict=True):
                if factor:
                    total ^= int.from_bytes(shard.translate(product_table(factor)), "little")
            results.append(total.to_bytes(length, "little"))
        return results

    def encode(self, code: Code, shards: Sequence[Buffer]) -> list[Buffer]:
        return self._combine(code.parity_rows, shards)

    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        sources = tuple(sorted(parts))[: code.data]
        return self._combine(code.recipe(sources, tuple(wanted)), [parts[index] for index in sources])


CODERS: Mapping[str, Callable[[], Coder]] = {
    coder.name: coder
    for coder in (IsalCoder, ZfecCoder, PythonCoder)  # fastest first
}


def make_coder(name: str) -> Coder:
    """Creates a coder and tests it on a known stripe.

    :raises CoderUnavailable: it is not installed, or computes wrong results and must not be used.
    """
    coder = CODERS[name]()
    code = make_code(4, 2)
    data = bytes(i % 251 for i in range(512))
    shards: list[Buffer] = [data[i : i + 128] for i in range(0, 512, 128)]
    reference = PythonCoder().encode(code, shards)
    parity = coder.encode(code, shards)
    completed = memoryview(bytearray(data + bytes(256)))
    coder.complete(code, completed, 128, 128)
    if [bytes(shard) for shard in parity] != reference or completed[512:] != b"".join(reference):
        raise CoderUnavailable(f"{name} encodes a known stripe wrongly")
    lost = coder.reconstruct(code, {0: shards[0], 2: shards[2], 4: parity[0], 5: parity[1]}, [1, 3])
    if [bytes(shard) for shard in lost] != [shards[1], shards[3]]:
        raise CoderUnavailable(f"{name} decodes a known stripe wrongly")
    return coder


@lru_cache(maxsize=1)
def fastest_coder() -> Coder:
    """The first of ``CODERS`` that works here."""
    for name in CODERS:
        try:
            coder = make_coder(name)
        except CoderUnavailable as error:
            logger.info("erasure coder %s not used: %s", name, error)
            continue
        level = logging.DEBUG if name == IsalCoder.name else logging.WARNING
        logger.log(level, "erasure coding uses %s", name)
        return coder
    raise AssertionError("the coder in plain Python works everywhere")
