"""Who does the arithmetic: ISA-L, zfec or plain Python. All give the same bytes.

A coder multiplies strips by a matrix and is otherwise without knowledge. ISA-L is preferred: 4+2 encodes at about
11 GB/s on one core, against 0.9 for zfec and 0.2 for plain Python. It is called through ctypes, which gives up the
interpreter lock meanwhile. Each coder proves itself on a known stripe before it is used.
"""

from __future__ import annotations

import ctypes
import importlib
import importlib.util
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache
from pathlib import Path
from typing import Any

from sheepdog.api import Buffer
from sheepdog_redundancy_ec.galois import Code, Matrix, make_code, product_table
from sheepdog_redundancy_ec.memory import Pinned, new_buffer

logger = logging.getLogger(__name__)

JOINED_BYTES_MAX = 16 << 10  # of a strip: up to here copying it costs less than asking for its address


class CoderUnavailable(Exception):
    """The library is not installed or does not compute what it should."""


class Coder(ABC):
    """Makes strips out of strips. Thread-safe. Strips of one call have one length."""

    name: str

    @abstractmethod
    def encode(self, code: Code, strips: Sequence[Buffer]) -> list[Buffer]:
        """The parity strips of the d data strips, in order."""

    @abstractmethod
    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        """The wanted strips, in that order, from any d others."""


class IsalCoder(Coder):
    """Intel ISA-L through ctypes."""

    name = "isa-l"

    def __init__(self) -> None:
        library = _load_isal()
        self._init_tables = library.ec_init_tables
        self._init_tables.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p]
        self._init_tables.restype = None
        self._encode_data = library.ec_encode_data
        self._encode_data.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int] + [ctypes.c_void_p] * 3
        self._encode_data.restype = None
        self._tables = lru_cache(maxsize=256)(self._make_tables)

    def _make_tables(self, rows: Matrix) -> ctypes.Array[ctypes.c_char]:
        columns = len(rows[0])
        tables = ctypes.create_string_buffer(32 * len(rows) * columns)
        self._init_tables(columns, len(rows), b"".join(rows), tables)
        return tables

    def _combine(self, rows: Matrix, strips: Sequence[Buffer]) -> list[Buffer]:
        length = len(strips[0])
        assert set(map(len, strips)) == {length} and len(strips) == len(rows[0])
        if 0 < length <= JOINED_BYTES_MAX:
            return self._combine_joined(rows, strips, length)
        results = [new_buffer(length) for _ in rows]
        with ExitStack() as pinned:
            sources = (ctypes.c_void_p * len(strips))(*(pinned.enter_context(Pinned(s)).address for s in strips))
            targets = (ctypes.c_void_p * len(rows))(*(pinned.enter_context(Pinned(r)).address for r in results))
            self._encode_data(length, len(strips), len(rows), self._tables(rows), sources, targets)
        return list(results)

    def _combine_joined(self, rows: Matrix, strips: Sequence[Buffer], length: int) -> list[Buffer]:
        """Strips and results lie in one buffer."""
        whole = bytearray().join((*strips, bytes(length * len(rows))))
        first = ctypes.addressof(ctypes.c_char.from_buffer(whole))
        given = length * len(strips)
        sources = (ctypes.c_void_p * len(strips))(*range(first, first + given, length))
        targets = (ctypes.c_void_p * len(rows))(*range(first + given, first + len(whole), length))
        self._encode_data(length, len(strips), len(rows), self._tables(rows), sources, targets)
        return [whole[at : at + length] for at in range(given, len(whole), length)]

    def encode(self, code: Code, strips: Sequence[Buffer]) -> list[Buffer]:
        return self._combine(code.parity_rows, strips)

    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        sources = tuple(sorted(parts))[: code.data]
        return self._combine(code.recipe(sources, tuple(wanted)), [parts[index] for index in sources])


def _load_isal() -> Any:  # Any: ctypes.CDLL resolves functions dynamically
    """The library bundled with the pyeclib wheel, else the system's.

    Only a file inside the wheel is touched; pyeclib itself is not imported.
    """
    candidates = []
    spec = importlib.util.find_spec("pyeclib")
    if spec is not None and spec.origin is not None:
        bundle = Path(spec.origin).parent.parent / "pyeclib.libs"
        candidates += sorted(str(path) for path in bundle.glob("libisal*.so*"))
    candidates.append("libisal.so.2")
    reasons = []
    for candidate in candidates:
        try:
            return ctypes.CDLL(candidate)
        except OSError as error:
            reasons.append(str(error))
    raise CoderUnavailable("; ".join(reasons))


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

    def encode(self, code: Code, strips: Sequence[Buffer]) -> list[Buffer]:
        total = code.data + code.parity
        return list(self._encoder(code.data, total).encode(list(strips), list(range(code.data, total))))

    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        total = code.data + code.parity
        sources = sorted(parts)[: code.data]
        data = self._decoder(code.data, total).decode([parts[index] for index in sources], sources)
        return list(self._encoder(code.data, total).encode(data, list(wanted)))


class PythonCoder(Coder):
    """No library at all: multiplication by ``bytes.translate``, addition by XOR of long integers."""

    name = "python"

    def _combine(self, rows: Matrix, strips: Sequence[Buffer]) -> list[Buffer]:
        length = len(strips[0])
        plain = [bytes(strip) for strip in strips]
        results: list[Buffer] = []
        for row in rows:
            total = 0
            for factor, strip in zip(row, plain, strict=True):
                if factor:
                    total ^= int.from_bytes(strip.translate(product_table(factor)), "little")
            results.append(total.to_bytes(length, "little"))
        return results

    def encode(self, code: Code, strips: Sequence[Buffer]) -> list[Buffer]:
        return self._combine(code.parity_rows, strips)

    def reconstruct(self, code: Code, parts: Mapping[int, Buffer], wanted: Sequence[int]) -> list[Buffer]:
        sources = tuple(sorted(parts))[: code.data]
        return self._combine(code.recipe(sources, tuple(wanted)), [parts[index] for index in sources])


CODERS: Mapping[str, Callable[[], Coder]] = {
    coder.name: coder
    for coder in (IsalCoder, ZfecCoder, PythonCoder)  # fastest first
}


def make_coder(name: str) -> Coder:
    """A coder that has proved itself.

    :raises CoderUnavailable: it is not installed, or it computes something else (then nothing must be stored with it).
    """
    coder = CODERS[name]()
    code = make_code(4, 2)
    data = bytes(i % 251 for i in range(512))
    strips: list[Buffer] = [data[i : i + 128] for i in range(0, 512, 128)]
    reference = PythonCoder().encode(code, strips)
    parity = coder.encode(code, strips)
    if [bytes(strip) for strip in parity] != reference:
        raise CoderUnavailable(f"{name} encodes a known stripe wrongly")
    lost = coder.reconstruct(code, {0: strips[0], 2: strips[2], 4: parity[0], 5: parity[1]}, [1, 3])
    if [bytes(strip) for strip in lost] != [strips[1], strips[3]]:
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
        logger.log(level, "erasure coding by %s", name)
        return coder
    raise AssertionError("the coder in plain Python works everywhere")
