"""The stored index: listings are right and cost the same at any size, whichever sheep has written."""

from __future__ import annotations

import random

import pytest

from sheepdog.api import StoreFull
from sheepdog_frontend_http.index import CHECKPOINT_EVERY, SCAN_BATCH, listing
from sheepdog_frontend_http.layout import LOG_MAX, PRIVATE, Onode
from sheepdog_frontend_http.stored_index import ROOT

from .test_stored_form import original_reads

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def small_leaves(monkeypatch):
    monkeypatch.setattr("sheepdog_frontend_http.stored_index.LEAF_BYTES", 8000)


async def store(sheep, names):
    async with sheep.bucket() as bucket:
        for name in names:
            await bucket.container.change(name, lambda old, name=name: (Onode(name), b""))


async def page_and_reads(sheep, start, limit=50):
    """(names of one page, how many blocks were read for it)"""
    before = sheep.hypervolumes.calls.count("read")
    async with sheep.bucket() as bucket:
        await bucket.index.refresh()
        rows, _ = await listing(bucket.index, prefix=b"", delimiter=b"", start=start, limit=limit)
    return [row.name for row in rows], sheep.hypervolumes.calls.count("read") - before


def records(sheep):
    """Slots of the private records, by name."""
    blocks = sheep.hypervolumes.blocks("a/c")
    return {block[:64].rstrip(b"\0"): slot for slot, block in blocks.items() if block.startswith(PRIVATE)}


@pytest.mark.slow
async def test_a_page_costs_the_same_at_any_size(sheep):
    """A cold sheep, and one that has missed more changes than the log holds, read a bounded number of blocks."""
    rng = random.Random(1)
    writers, behind, names = [sheep.another(2), sheep.another(3)], sheep, []
    for more in (700, 2300):
        fresh = [b"%08x" % rng.getrandbits(32) for _ in range(more)]
        for at in range(0, more, 50):
            await store(writers[at // 50 % 2], fresh[at : at + 50])
        names = sorted(names + fresh)

        for reader in (sheep.another(more), behind):
            page, reads = await page_and_reads(reader, names[300])
            assert page == names[301:351]
            assert reads < CHECKPOINT_EVERY + 20
            assert (await page_and_reads(reader, names[600]))[1] < 8
    assert await behind.names() == names


async def test_deleted_names_leave_the_index(sheep, monkeypatch):
    """After most objects are deleted, their leaves are merged and removed."""
    monkeypatch.setattr("sheepdog_frontend_http.index.CHECKPOINT_EVERY", 32)
    names = [b"%04d" % number for number in range(600)]
    await store(sheep, names)
    assert len(records(sheep)) > 8

    for name in set(names) - set(names[::100]):
        await sheep.remove(name)
    await store(sheep, [names[0]] * 100)

    assert await sheep.another().names() == names[::100]
    assert len(records(sheep)) <= 3
    assert set(original_reads(sheep.hypervolumes, "a", "c")) == set(names[::100])


async def store_without_index(sheep, names):
    """As in a bucket that was stored with a log alone."""
    old = sheep.another(9)
    async with old.bucket() as bucket:
        bucket.container.follower = None
    await store(old, names)


async def test_a_bucket_without_an_index_gets_one(sheep):
    """The first listing reads every onode, and spares the other sheep that."""
    names = [b"%04d" % number for number in range(LOG_MAX + 100)]
    await store_without_index(sheep, names)
    assert not records(sheep)

    assert await sheep.names() == names

    page, reads = await page_and_reads(sheep.another(), names[100])
    assert (page, reads < 10) == (names[101:151], True)


async def test_an_index_is_built_while_others_write(sheep):
    """More changes than the log holds, made during the scan, are not lost."""
    names = [b"%04d" % number for number in range(LOG_MAX + 100)]
    await store_without_index(sheep, names)
    writer = sheep.another(5)
    async with sheep.bucket() as bucket:
        read = bucket.index._read

    async def read_and_write(slots, generation):
        changes = await read(slots, generation)
        if len(slots) == SCAN_BATCH:
            names.extend([b"new%04d-%03d" % (len(names), number) for number in range(180)])
            await store(writer, names[-180:])
            await writer.remove(names.pop(0))
        return changes

    bucket.index._read = read_and_write

    assert await sheep.names() == names
    assert len(names) > 2 * LOG_MAX + 100
    assert await sheep.another().names() == names


async def test_a_full_cluster_lists(sheep):
    """An index that cannot be stored serves from memory, so that clients can find what to delete."""
    names = [b"%04d" % number for number in range(LOG_MAX + 100)]
    await store_without_index(sheep, names)

    async def full(method, block):
        if method == "create":
            raise StoreFull("no space")

    sheep.hypervolumes.before(full)

    assert await sheep.names() == names
    assert (await page_and_reads(sheep, b""))[1] < 5


@pytest.mark.parametrize("victim", ["root", "leaves"])
@pytest.mark.parametrize("damage", ["overwritten", "garbled"])
async def test_a_damaged_index_is_built_anew(sheep, victim, damage):
    """The original may take a block of the index for an object; no listing lacks a name for that."""
    names = [b"%04d" % number for number in range(LOG_MAX + 100)]
    await store(sheep, names)
    blocks = sheep.hypervolumes.blocks("a/c")
    for name, slot in records(sheep).items():
        if (name == ROOT) == (victim == "root"):
            blocks[slot] = bytes(4096) if damage == "overwritten" else blocks[slot][:80] + b"?" * 99

    assert await sheep.another().names() == names
    assert (await page_and_reads(sheep.another(3), b""))[1] < 10
