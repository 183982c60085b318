"""Dataset Management: deallocates its ranges piece by piece.

One command of 4 KiB can name 256 ranges of 2 TiB each. The limits that the controller announces are only advice, so it
accepts such a command. Deallocation is a hint too, so what is not begun in time is left out.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from struct import Struct

import anyio

from sheepdog.api import Done, Volume
from sheepdog_frontend_nvme.protocol import BLOCK_SHIFT, DEALLOCATE, Command, Refusal, Status

PIECE_BYTES = 2 << 30  # a multiple of every object size, so that pieces split no object
PIECES_MAX = 16  # in flight
PATIENCE_S = 10.0  # hosts reset a path when a command takes 30 s

_RANGE = Struct("<4xIQ")  # blocks, first block


def ranges(command: Command, data: bytes | bytearray) -> list[tuple[int, int]]:
    """The number of blocks and the first block of each range that the command deallocates."""
    length = ((command.dword10 & 0xFF) + 1) * _RANGE.size
    if len(data) < length:  # some hosts always send room for all 256 ranges
        raise Refusal(Status.SGL_LENGTH_INVALID)
    return [one for one in _RANGE.iter_unpack(data[:length]) if one[0]] if command.dword11 & DEALLOCATE else []


def start(
    volume: Volume,
    wanted: Sequence[tuple[int, int]],
    spawn: Callable[[Callable[[], Awaitable[None]]], None],
    done: Done,
) -> None:
    """Deallocates the ranges. ``done`` gets the first error when all pieces that have begun have ended."""
    blocks, first = wanted[0]
    if len(wanted) == 1 and blocks << BLOCK_SHIFT <= PIECE_BYTES:
        volume.discard(first << BLOCK_SHIFT, blocks << BLOCK_SHIFT, done)
    else:
        spawn(partial(_run, volume, _pieces(wanted), done))


def _pieces(wanted: Sequence[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Offsets and lengths that cover each byte of the ranges once."""
    at = 0
    for blocks, first in sorted(wanted, key=lambda one: one[1]):
        at, end = max(at, first << BLOCK_SHIFT), (first + blocks) << BLOCK_SHIFT
        while at < end:
            length = min(end - at, PIECE_BYTES - at % PIECE_BYTES)
            yield at, length
            at += length


async def _run(volume: Volume, pieces: Iterator[tuple[int, int]], done: Done) -> None:
    places, errors = anyio.Semaphore(PIECES_MAX), []

    def ended(error: Exception | None, _: object) -> None:
        if error is not None:
            errors.append(error)
        places.release()

    with anyio.move_on_after(PATIENCE_S):
        for offset, length in pieces:
            await places.acquire()  # also gives the event loop back
            volume.discard(offset, length, ended)
            if errors:
                break
    for _ in range(PIECES_MAX):
        await places.acquire()
    done(next(iter(errors), None), None)
