"""A hypervolume that is open only while it is used.

A sheep has a container's data volume open only while it reads or uploads large objects, and briefly afterwards. So a
sheep can check whether others may be reading blocks that it is about to free.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager

import anyio

from sheepdog.api import Buffer, Clock, HeldMap, Hypervolume, Hypervolumes, VdiNotFound


class OnDemand:
    """Offers the methods of ``Hypervolume``, and opens the volume for them if it has been closed."""

    def __init__(self, hypervolumes: Hypervolumes, volume: Hypervolume, clock: Clock, user: str) -> None:
        self.name = volume.name
        self.vid = volume.vid
        self._hypervolumes = hypervolumes
        self._volume: Hypervolume | None = volume
        self._clock = clock
        self._user = user
        self._users = 0
        self._used_at = clock.monotonic()
        self._lock = anyio.Lock()

    @asynccontextmanager
    async def using(self) -> AsyncIterator[Hypervolume]:
        """Keeps the volume open during the block.

        :raises VdiNotFound: it was deleted.
        """
        self._users += 1
        try:
            volume = self._volume
            if volume is None:
                async with self._lock:
                    if self._volume is None:
                        fresh = await self._hypervolumes.open(self.name, user=self._user)
                        if fresh.vid != self.vid:
                            await fresh.aclose()
                            raise VdiNotFound(f"volume {self.name} was deleted")
                        self._volume = fresh
                    volume = self._volume
            yield volume
        finally:
            self._users -= 1
            self._used_at = self._clock.monotonic()

    async def rest(self, seconds: float) -> None:
        """Closes the volume if it has been unused for this long."""
        async with self._lock:
            if self._volume is not None and not self._users and self._clock.monotonic() - self._used_at >= seconds:
                volume, self._volume = self._volume, None
                await volume.aclose()

    async def elsewhere(self) -> bool:
        """Whether another sheep may have the volume open."""
        return await self._hypervolumes.elsewhere(self.vid)

    async def read(self, block: int, offset: int, length: int, *, still: bool = False) -> Buffer | None:
        async with self.using() as volume:
            return await volume.read(block, offset, length, still=still)

    async def create(self, block: int, data: Buffer) -> None:
        async with self.using() as volume:
            await volume.create(block, data)

    async def write(self, block: int, offset: int, data: Buffer) -> None:
        async with self.using() as volume:
            await volume.write(block, offset, data)

    async def remove(self, blocks: Collection[int]) -> None:
        async with self.using() as volume:
            await volume.remove(blocks)

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[HeldMap]:
        async with self.using() as volume, volume.hold() as map_:
            yield map_

    async def aclose(self) -> None:
        """Closes the volume, even if it is in use."""
        volume, self._volume = self._volume, None
        if volume is not None:
            await volume.aclose()
