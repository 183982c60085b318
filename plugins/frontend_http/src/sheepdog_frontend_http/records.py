"""Private records: what a container keeps in its directory besides objects, namely its index and its settings.

The original takes their blocks for deleted entries. It neither lists nor counts them, and overwrites
one only if the name of a new object hashes to its block.
"""

from __future__ import annotations

import anyio

from sheepdog.api import HeldMap
from sheepdog_frontend_http.container import COMMIT_S, Container, insist
from sheepdog_frontend_http.directory import named
from sheepdog_frontend_http.layout import pack_record, record_bytes, unpack_record
from sheepdog_frontend_http.tasks import NamedLocks


class Records:
    """The private records of one container, by names that begin with ``layout.PRIVATE``."""

    def __init__(self, container: Container) -> None:
        self._container = container
        self._volume = container.volume
        self._directory = container.directory
        self._names = NamedLocks()

    async def read(self, name: bytes) -> bytes | None:
        """The content of the record; ``None`` if there is none.

        :raises Damaged: it does not match its checksum.
        """
        while (found := await self._directory.find(name)) is not None:
            slot, data = found
            if record_bytes(data) > len(data):
                data = await self._volume.read(slot, 0, record_bytes(data)) or bytes(len(data))
            if named(data, name) and record_bytes(data) <= len(data):  # else it was replaced between the two reads
                return unpack_record(data)
        return None

    async def set(self, name: bytes, content: bytes | None) -> None:
        """``write``, or ``remove`` for ``None``, by a task that does not hold the directory yet."""
        with anyio.fail_after(COMMIT_S, shield=True):
            async with self._container.holding() as map_:
                await (self.remove(map_, name) if content is None else self.write(map_, name, content))

    async def write(self, map_: HeldMap, name: bytes, content: bytes) -> None:
        """Writes the record. After a failure it may still have its old content."""
        block = pack_record(name, content)
        async with self._names.all([name]):
            search = await self._directory.search(name)
            slot = search.found[0] if search.found else await self._directory.place(name, search)
            self._directory.pin(slot)  # no journal would bridge this block for an onode after it
            try:
                await map_.add([slot])
                await insist(lambda: self._volume.create(slot, block), map_)
            finally:
                self._directory.placed(slot)
            await self._directory.reachable(slot)

    async def remove(self, map_: HeldMap, name: bytes) -> None:
        """Removes the record if it exists."""
        async with self._names.all([name]):
            search = await self._directory.search(name)
            if (found := search.found) is None:
                await self._directory.drop_unwritten(search, map_)
            else:
                try:
                    await self._directory.remove(found[0], map_)
                finally:
                    self._directory.placed(found[0])
