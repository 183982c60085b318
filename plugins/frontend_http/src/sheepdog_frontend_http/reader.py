"""Reads one version of an object, even if the object is replaced or deleted meanwhile."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterator

import anyio

from sheepdog.api import Buffer, SheepdogError
from sheepdog_frontend_http.container import Changed, Container, Found
from sheepdog_frontend_http.hidden import garbage_name, version
from sheepdog_frontend_http.layout import BLOCK_BYTES, Onode
from sheepdog_frontend_http.tasks import one_error

PIECE_BYTES = 1024 * 1024
AHEAD = 3  # pieces that are read while others are sent
CHECK_S = 1.0  # the blocks of a version stay for this long after ``keep`` began; at most ``collector.FREE_DELAY_S``


class Vanished(Exception):
    """The version was freed while it was read. The data that was sent is correct."""


def pieces(onode: Onode, start: int, length: int) -> Iterator[tuple[int, int, int]]:
    """(block, offset, bytes) of each piece of the range."""
    before = 0  # bytes of the object in front of the extent
    end = start + length
    for extent in onode.extents:
        at = max(start, before)
        while at < min(end, before + extent.length):
            block, offset = divmod(at - before, BLOCK_BYTES)
            count = min(PIECE_BYTES - offset % PIECE_BYTES, min(end, before + extent.length) - at)
            yield extent.start + block, offset, count
            at += count
        before += extent.length


class _Piece:
    """A read in flight."""

    def __init__(self) -> None:
        self.data: Buffer | None = None
        self.there = anyio.Event()

    async def read(self, container: Container, block: int, offset: int, count: int) -> None:
        self.data = await container.data.read(block, offset, count, still=True)
        self.there.set()


async def feed(
    container: Container, found: Found, start: int, length: int, write: Callable[[Buffer], Awaitable[None]]
) -> None:
    """Reads the range and passes its bytes to ``write``.

    :param found: as ``Container.whole`` gives it. No await since it was found, or inside ``Container.reads``.
    :raises Vanished: the version's blocks were freed.
    """
    onode = found.onode
    if onode.inline:
        if length:
            await write(found.data[start : start + length])
        return
    clock = container.services.clock
    with container.reads(onode), one_error():
        async with container.data.using(), anyio.create_task_group() as tasks:
            left = pieces(onode, start, length)
            waiting: deque[_Piece] = deque()

            def begin() -> None:
                wanted = next(left, None)
                if wanted is not None:
                    piece = _Piece()
                    waiting.append(piece)
                    tasks.start_soon(piece.read, container, *wanted)

            for _ in range(AHEAD):
                begin()
            checked = float("-inf")
            while waiting:
                piece = waiting.popleft()
                await piece.there.wait()
                now = clock.monotonic()
                if now - checked >= CHECK_S and await keep(container, onode):
                    checked = now
                if piece.data is None:
                    raise Vanished(f"an object of {container.name} was deleted while it was read")
                begin()
                await write(piece.data)


async def keep(container: Container, onode: Onode) -> bool:
    """Checks that this version still owns its blocks. Returns whether it will keep them for ``CHECK_S``.

    :raises Vanished: it has lost them.
    """
    now = await container.find(onode.name)
    if now is not None and (now.onode.extents, version(now.onode)) == (onode.extents, version(onode)):
        return True
    name = garbage_name(onode.extents)
    waste = await container.find(name)
    if waste is None or waste.onode.metadata.get("of") != version(onode):  # also when it is condemned
        raise Vanished(f"an object of {container.name} was deleted while it was read")
    try:
        await container.touch(waste)
    except Changed:
        raise Vanished(f"an object of {container.name} was deleted while it was read") from None
    except SheepdogError:
        return False
    return True
