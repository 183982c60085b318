"""Replaces an erasure-coded object atomically (docs/internals/erasure-coding.md#replacing-an-object)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from sheepdog.contracts.store import Buffer
from sheepdog.errors import StoreError, StoreFull
from sheepdog.toolkit.filestore.io import nonzero_runs

KEPT_BYTES_MAX = 16 << 10  # of zeros behind the new content; freeing them costs another flush


async def replace_coded(
    data: Buffer,
    read: Callable[[], Awaitable[Buffer | None]],
    write: Callable[[Buffer], Awaitable[None]],
    create: Callable[[], Awaitable[None]],
) -> None:
    """Makes ``data``, followed by zeros, the content of an object that no other client changes meanwhile.

    A creation has no undo records, so one that misses a node would leave shards of two versions. An object that
    exists is therefore written. Only then is it created again with the same content, if that frees space.

    :param read: gives the whole object.
    """
    try:
        old = await read()
    except StoreFull:
        raise
    except StoreError:  # it is missing, absent or corrupt, so there is nothing to keep
        old = None
    if old is not None:
        used = max((stop for _, stop in nonzero_runs(memoryview(old), 0)), default=1)
        await write(bytes(data).ljust(used, b"\0"))
        if used <= len(data) + KEPT_BYTES_MAX:
            return
    await create()
