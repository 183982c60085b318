"""The verifying guest: it makes the data of writes, records their outcome, and checks the data of reads.

It does no I/O, so the caller can send its requests over any protocol, from a thread or a task. A block repeats a record
of its write's number and its own index. The record's length divides no shard size, so swapped shards do not decode.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from struct import Struct

from tests.support.verifying.history import NEVER, History, Written

GARBAGE = -1  # stands for bytes that no write put into this block
_RECORD = Struct("<QI")
_NUMBERS = itertools.count(1)  # unique in the process, so that a block of another volume is found; 0 means zeros


@dataclass(slots=True)
class Change:
    """A pending write. As a context manager it gives its data, and counts as failed if the block raises."""

    history: History
    number: int
    data: bytes
    writes: list[Written]

    def end(self, *, acknowledged: bool) -> None:
        """The write has succeeded or failed."""
        for written in self.writes:
            (self.history.acknowledged if acknowledged else self.history.failed)(written)

    def __enter__(self) -> bytes:
        return self.data

    def __exit__(self, failure: object, *_: object) -> None:
        self.end(acknowledged=failure is None)


@dataclass(slots=True)
class Guest:
    """One user of a disk. The guests of a shared disk share its history.

    :param name: None if the object stands for several clients, whose failed writes may overtake each other.
    :param atomic_bytes: a block may be torn at multiples of this only.
    """

    history: History = field(default_factory=History)
    name: str | None = None
    block_bytes: int = 4096
    atomic_bytes: int = 512
    numbers: Iterator[int] = _NUMBERS

    def write(self, first: int, length: int, *, zeros: bool = False, advisory: bool = False) -> Change:
        """Begins a write from block ``first`` on, whose last block may be short. A trim is advisory, with zeros."""
        number = 0 if zeros else next(self.numbers)
        blocks = list(enumerate(range(0, length, self.block_bytes), first))
        data = b"".join(_content(number, block, min(self.block_bytes, length - at)) for block, at in blocks)
        writes = [self.history.begin(block, number, guest=self.name, advisory=advisory) for block, _ in blocks]
        return Change(self.history, number, data, writes)

    def check(self, first: int, data: bytes, began: int, ended: int = NEVER) -> None:
        """Checks what a read or a snapshot has found from block ``first`` on, as ``History.check`` does."""
        for block, numbers in self._decode(first, data):
            self.history.check(block, numbers, began, ended)

    def inherit(self, image: bytes, first: int = 0) -> None:
        """From block ``first`` on, the disk begins as a clone of this image, which another guest has checked."""
        for block, numbers in self._decode(first, image):
            for written in [self.history.begin(block, number) for number in numbers]:
                self.history.acknowledged(written)

    def _decode(self, first: int, data: bytes) -> Iterator[tuple[int, set[int]]]:
        for block, at in enumerate(range(0, len(data), self.block_bytes), first):
            part, step = data[at : at + self.block_bytes], self.atomic_bytes
            if (whole := _writer(block, part, 0, len(part))) != GARBAGE:
                yield block, {whole}
            else:
                yield block, {_writer(block, part, at, min(at + step, len(part))) for at in range(0, len(part), step)}


def _content(number: int, block: int, length: int) -> bytes:
    return (_RECORD.pack(number, block) * (length // _RECORD.size + 1))[:length] if number else bytes(length)


def _writer(block: int, data: bytes, start: int, end: int) -> int:
    number: int = _RECORD.unpack_from(data, start + -start % _RECORD.size)[0]
    return number if data[start:end] == _content(number, block, end)[start:] else GARBAGE
