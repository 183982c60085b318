"""Streams data of any length into a container, with bounded memory.

Small objects stay in memory until their onode is written. Larger ones are written to blocks of the data volume as they
arrive, and a hidden onode (``UPLOAD``) owns the blocks meanwhile. An upload that fails frees them. If its sheep dies,
another sheep's ``collector`` frees them once the hidden onode has not been touched for a while.

A touch is thus a lease on the blocks. The upload starts a write only while the write is sure to end within the lease.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from hashlib import md5
from typing import Any

import anyio
from anyio.abc import TaskGroup

from sheepdog.api import Buffer, HeldMap, SheepdogError
from sheepdog_frontend_http.checksums import Checksum
from sheepdog_frontend_http.container import Container, Found, Gone, insist
from sheepdog_frontend_http.hidden import UPLOAD
from sheepdog_frontend_http.layout import BLOCK_BYTES, INLINE_BYTES_MAX, Extent, Onode
from sheepdog_frontend_http.tasks import one_error

BLOCKS_FIRST = 4  # in the first allocation; each later one is twice as large
BLOCKS_MORE_MAX = 256
WRITES_MAX = 2  # block writes in flight for one upload
HASH_HERE_BYTES = 64 * 1024  # less is hashed at once, without a worker thread
STORE_S = 25.0  # for one block
TOUCH_S = 8.0  # the interval of touches, which show other sheep that the upload is alive
LEASE_S = 30.0  # a write may start this long after a touch; with STORE_S that is less than ``collector.SILENCE_S``
CLEANUP_S = 30.0


class Content:
    """What was uploaded: ``data`` of a small object, else ``extents``, which ``sources`` own until an object does."""

    def __init__(self, size: int, md5_: bytes, data: Buffer, extents: tuple[Extent, ...], source: Found | None) -> None:
        self.size = size
        self.md5 = md5_
        self.data = data
        self.extents = extents
        self.sources: Sequence[Found] = [source] if source else []

    def onode(self, container: Container, name: bytes, **more: Any) -> Onode:  # Any: fields of an onode
        """A complete object with this content, modified now."""
        now = container.now()
        made = Onode(
            name, self.size, now // 10**9, now, container.data.vid, self.extents, inline=not self.extents, md5=self.md5
        )
        return replace(made, **more)


class Upload:
    """Receives data piece by piece. Made by ``uploading``."""

    def __init__(
        self,
        container: Container,
        tasks: TaskGroup,
        digests: Sequence[Checksum],
        *,
        inline: bool,
        claim: Found | None,
        expected: int,
    ) -> None:
        self.source = claim  # the hidden onode
        self._container = container
        self._tasks = tasks
        self._md5 = md5(usedforsecurity=False)
        self._digests = [self._md5, *digests]
        self._inline = inline
        self._expected = expected
        self._buffer = bytearray()
        self._size = 0
        self._free: list[int] = []  # allocated blocks that are not written yet, the next one last
        self._extents: list[Extent] = []  # allocated for this upload
        self._used = 0  # how many of their blocks have data
        self._more = BLOCKS_FIRST
        self._writes = anyio.Semaphore(WRITES_MAX)
        self._hashing = anyio.Lock()
        self._owning = anyio.Lock()  # for changes of the hidden onode
        self._touched = float("-inf")  # when the last successful touch began
        self._finished = False

    async def write(self, data: Buffer) -> None:
        """Adds data. The caller may reuse the buffer after the call."""
        view = memoryview(data)
        self._size += len(view)
        while len(view):
            if len(self._buffer) == BLOCK_BYTES:
                await self._send()
            room = BLOCK_BYTES - len(self._buffer)
            self._buffer += view[:room]
            view = view[room:]

    async def finish(self) -> Content:
        """Hashes the remaining data, stores it unless it fits into an onode, and waits for all writes."""
        if self._inline and not self._extents and len(self._buffer) <= INLINE_BYTES_MAX:
            await self._hash(self._buffer)
        elif self._buffer:
            await self._send()
        for _ in range(WRITES_MAX):  # waits for the writes in flight
            await self._writes.acquire()
        async with self._owning:
            self._finished = True  # from here on only the commit changes the hidden onode
        extents: list[Extent] = []
        blocks, size = self._used, self._size
        for one in self._extents:
            count = min(one.count, blocks)
            if count:
                extents.append(Extent(one.start, count, min(count * BLOCK_BYTES, size)))
                blocks -= count
                size -= extents[-1].length
        return Content(self._size, self._md5.digest(), b"" if extents else self._buffer, tuple(extents), self.source)

    async def _send(self) -> None:
        """Starts to write the buffer to the next block."""
        block, self._buffer = self._buffer, bytearray()
        if not self._free:
            await self._take()
        number = self._free.pop()
        self._used += 1
        await self._writes.acquire()
        self._tasks.start_soon(self._store, number, block)

    async def _store(self, number: int, block: bytearray) -> None:
        async with anyio.create_task_group() as both:
            both.start_soon(self._hash, block)
            while self._container.services.clock.monotonic() - self._touched > LEASE_S:
                async with self._owning:
                    await self._renew()
            # The write is shielded, because a failed upload frees its blocks, and no write may then be in flight.
            with anyio.fail_after(STORE_S, shield=True):
                await insist(lambda: self._container.data.create(number, block))
        self._writes.release()

    async def _hash(self, data: Buffer) -> None:
        async with self._hashing:  # in the order in which they came
            if len(data) <= HASH_HERE_BYTES:
                self._update(data)
            else:
                await self._container.services.executor.run(partial(self._update, data))

    def _update(self, data: Buffer) -> None:
        for digest in self._digests:
            digest.update(data)

    # ---- the hidden onode

    async def _take(self) -> None:
        """Allocates more blocks."""
        container = self._container
        async with self._owning:
            if self.source is None:
                self.source = await claim(container, UPLOAD + b"%016x" % container.new_number())
            last = self._extents[-1] if self._extents else None
            wanted = self._more
            if self._expected:
                wanted = min(max(-(-self._expected // BLOCK_BYTES) - self._used, 1), BLOCKS_MORE_MAX)
            first, count = await container.space.take(
                wanted, last.start + last.count if last else 0, self.source.slot, self.source.onode.change, self._own
            )
        self._free = list(range(first + count - 1, first - 1, -1))
        self._more = min(self._more * 2, BLOCKS_MORE_MAX)

    async def _own(self, first: int, count: int, allocator: HeldMap) -> None:
        extents = list(self._extents)
        last = extents[-1] if extents else None
        if last and last.start + last.count == first:
            extents[-1] = Extent(last.start, last.count + count, (last.count + count) * BLOCK_BYTES)
        else:
            extents.append(Extent(first, count, count * BLOCK_BYTES))
        await self._renew(tuple(extents), allocator)
        self._extents = extents

    async def _renew(self, extents: tuple[Extent, ...] | None = None, allocator: HeldMap | None = None) -> None:
        assert self.source is not None, "blocks belong to an onode"
        began = self._container.services.clock.monotonic()
        self.source = await self._container.touch(self.source, extents, allocator)
        self._touched = began

    async def touch(self) -> None:
        """Renews the lease until the upload is finished.

        :raises Changed: the upload was given up.
        """
        while True:
            await anyio.sleep(TOUCH_S)
            async with self._owning:
                if self._finished:
                    return
                if self.source is not None:
                    with suppress(SheepdogError, TimeoutError):  # the next write notices if the lease has run out
                        await self._renew()


@asynccontextmanager
async def uploading(
    container: Container,
    digests: Sequence[Checksum] = (),
    *,
    inline: bool = True,
    claim: Found | None = None,
    expected: int = 0,
) -> AsyncIterator[Upload]:
    """Yields an upload. At the end, the blocks that no object has taken over are freed.

    :param digests: get all data, too.
    :param inline: small objects may be kept in their onode.
    :param claim: a hidden onode that was made for this upload.
    :param expected: the length of the data, or 0 if it is unknown.
    """
    upload: Upload | None = None
    try:
        with one_error():
            async with anyio.create_task_group() as tasks:
                upload = Upload(container, tasks, digests, inline=inline, claim=claim, expected=expected)
                tasks.start_soon(upload.touch)
                yield upload
                tasks.cancel_scope.cancel()
    finally:
        source = upload.source if upload is not None else claim
        if source is not None:
            await discard(container, source)


@asynccontextmanager
async def received(
    container: Container,
    pieces: AsyncIterator[Buffer],
    digests: Sequence[Checksum] = (),
    *,
    inline: bool = True,
    claim: Found | None = None,
    expected: int | None = None,
) -> AsyncIterator[Content]:
    """Uploads all the pieces and yields the content. Like ``uploading``, but a small body needs no tasks.

    :param expected: the length of the data, or ``None`` if it is unknown.
    """
    if inline and claim is None and expected is not None and expected <= HASH_HERE_BYTES:
        data = bytearray()
        async for piece in pieces:
            data += piece
        known = md5(data, usedforsecurity=False)
        for digest in digests:
            digest.update(data)
        yield Content(len(data), known.digest(), data, (), None)
        return
    async with uploading(container, digests, inline=inline, claim=claim, expected=expected or 0) as upload:
        async for piece in pieces:
            await upload.write(piece)
        yield await upload.finish()


async def claim(container: Container, name: bytes, check: Callable[[Found | None], None] | None = None) -> Found:
    """Creates a hidden onode of that name, without blocks.

    :param check: gets the existing onode, if any, and raises to forbid replacing it.
    """

    def decide(old: Found | None) -> tuple[Onode, Buffer]:
        if check is not None:
            check(old)
        return Onode(name, modified=container.now(), allocator=container.data.vid, complete=False), b""

    found = await container.change(name, decide)
    assert found is not None, "a version was decided on"
    return found


async def discard(container: Container, found: Found) -> None:
    """Removes a hidden onode and frees its blocks. If that fails, the collector does it later."""
    with anyio.move_on_after(CLEANUP_S, shield=True), suppress(SheepdogError, TimeoutError, Gone):
        if await container.at(found.slot) is not None:  # usually a commit has taken it
            await container.release(found)
