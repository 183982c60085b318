"""Containers over hypervolumes in memory, as one or several sheep serve them."""

from __future__ import annotations

import random

import pytest

from sheepdog.api import Services
from sheepdog.testing.fakes.hypervolumes import MemoryHypervolumes
from sheepdog.testing.kits.frontend import SystemClock, ThreadExecutor
from sheepdog_frontend_http import upload as uploads
from sheepdog_frontend_http.accounts import Accounts
from sheepdog_frontend_http.collector import Collector
from sheepdog_frontend_http.index import listing
from sheepdog_frontend_http.layout import FreeTable, unpack_onode
from sheepdog_frontend_http.reader import feed


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Sheep:
    """One sheep's part of the service, without HTTP."""

    def __init__(self, hypervolumes, seed=1):
        self.hypervolumes = hypervolumes
        self.services = Services(SystemClock(), random.Random(seed), ThreadExecutor(), None)
        self.accounts = Accounts(hypervolumes, self.services)
        self.where = ("a", "c")
        self.collector = Collector(self.accounts, self.services.clock)

    def another(self, seed=2):
        return Sheep(self.hypervolumes.gateway(), seed)

    def bucket(self):
        return self.accounts.bucket(*self.where)

    async def put(self, name, data, *, pieces=65536, **options):
        async with self.bucket() as bucket, uploads.uploading(bucket.container, **options) as upload:
            for at in range(0, len(data), pieces):
                await upload.write(data[at : at + pieces])
            content = await upload.finish()
            await bucket.container.change(
                name, lambda old: (content.onode(bucket.container, name), content.data), sources=content.sources
            )

    async def get(self, name, start=0, length=None):
        async with self.bucket() as bucket:
            while True:
                found = await bucket.container.find(name)
                if found is None:
                    return None
                found = await bucket.container.whole(found)
                if found is not None:
                    break
            data = bytearray()

            async def write(piece):
                data.extend(piece)

            length = found.onode.size - start if length is None else length
            await feed(bucket.container, found, start, length, write)
            return bytes(data)

    async def remove(self, name):
        async with self.bucket() as bucket:
            return await bucket.container.change(name, lambda old: None)

    async def names(self):
        async with self.bucket() as bucket:
            await bucket.index.refresh()
            return [
                row.name for row in (await listing(bucket.index, prefix=b"", delimiter=b"", start=b"", limit=10**6))[0]
            ]

    async def counts(self):
        async with self.bucket() as bucket:
            page = await bucket.container.totals()
            return page.count, page.used

    async def tidy(self):
        """Everything that may go has gone."""
        for _ in range(2):
            async with self.bucket() as bucket:
                await self.collector.collect(bucket)


def check_whole(hypervolumes, name="a/c", *, strict=True):
    """Each block in use belongs to one onode; table, map and blocks agree. Returns the names of the onodes.

    :param strict: off while changes are being made: then only the names are looked at.
    """
    names = []
    owned = set()
    for slot, block in list(hypervolumes.blocks(name).items()):
        assert not strict or slot in hypervolumes.named(name), "an onode that the map does not name"
        onode = unpack_onode(bytes(block).ljust(4096, b"\0"))
        if onode is None:
            continue
        names.append(onode.name)
        if not strict:
            continue
        for extent in onode.extents:
            blocks = set(range(extent.start, extent.start + extent.count))
            assert not blocks & owned, f"two onodes own {blocks & owned}"
            owned |= blocks
    if not strict:
        return sorted(names)
    assert len(names) == len(set(names))
    data = f"{name}/allocator"
    table = FreeTable.unpack(hypervolumes.blocks(data)[0])
    free = sum(length for _, length in table.runs)
    assert 2**32 - 1 - free == len(owned), "blocks that nobody owns"
    assert hypervolumes.named(data) == owned | {0}
    assert set(hypervolumes.blocks(data)) <= owned | {0}
    return sorted(names)


@pytest.fixture
def whole():
    return check_whole


@pytest.fixture
async def sheep(monkeypatch):
    monkeypatch.setattr("sheepdog_frontend_http.collector.FREE_DELAY_S", 0)
    monkeypatch.setattr("sheepdog_frontend_http.collector._written_to", lambda onode: False)  # no lease is waited for
    monkeypatch.setattr("sheepdog_frontend_http.container.INSIST_S", 0.1)
    made = Sheep(MemoryHypervolumes())
    await made.accounts.create_account("a")
    await made.accounts.create_container("a", "c")
    return made
