"""Concurrent changes leave whole versions of a container's objects, and leak no block."""

from __future__ import annotations

import functools
import random

import anyio
import pytest

from sheepdog.api import SheepdogError
from sheepdog_frontend_http.accounts import BadName
from sheepdog_frontend_http.layout import BLOCK_BYTES, INLINE_BYTES_MAX, slot_of

pytestmark = pytest.mark.anyio

SIZES = (0, 1, 4096, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, BLOCK_BYTES, BLOCK_BYTES + 1, 5 * BLOCK_BYTES + 7)


@functools.lru_cache(maxsize=4)
def content(size, seed=0):
    return random.Random(seed).randbytes(size)


@pytest.mark.parametrize("size", SIZES)
async def test_what_was_put_is_got(sheep, whole, size):
    """Objects of every size around the borders come back as they were, also in parts, and leave nothing behind."""
    data = content(size)

    await sheep.put(b"one", data)

    assert await sheep.get(b"one") == data
    for start, length in ((0, min(size, 10)), (size // 2, size - size // 2), (max(size - 1, 0), min(size, 1))):
        assert await sheep.get(b"one", start, length) == data[start : start + length]
    assert await sheep.counts() == (1, size)
    assert await sheep.names() == [b"one"]
    await sheep.remove(b"one")
    await sheep.tidy()
    assert await sheep.get(b"one") is None
    assert await sheep.counts() == (0, 0)
    assert whole(sheep.hypervolumes) == []
    assert set(sheep.hypervolumes.blocks("a/c/allocator")) == {0}


async def test_a_replaced_version_is_read_to_its_end(sheep, whole):
    """Who reads an object while it is replaced and deleted, here or there, gets the old version as a whole."""
    old, new = content(3 * BLOCK_BYTES, 1), content(2 * BLOCK_BYTES, 2)
    await sheep.put(b"one", old)
    other = sheep.another()
    await other.names()
    from sheepdog_frontend_http.reader import feed

    async with sheep.bucket() as bucket:
        found = await bucket.container.find(b"one")
        got = bytearray()

        async def write(piece):
            if not got:
                await other.put(b"one", new)
                await other.remove(b"one")
                await sheep.tidy()
                await other.tidy()
            got.extend(piece)

        await feed(bucket.container, found, 0, len(old), write)

    assert bytes(got) == old
    await other.accounts.aclose()
    await sheep.tidy()
    assert whole(sheep.hypervolumes) == []


async def test_uploads_that_end_early_leave_nothing(sheep, whole):
    """Whatever had been stored of an upload that failed is free again, and the old version is there."""
    await sheep.put(b"one", b"old")
    from sheepdog_frontend_http.upload import uploading

    with pytest.raises(ZeroDivisionError):
        async with sheep.bucket() as bucket, uploading(bucket.container) as upload:
            await upload.write(bytes(3 * BLOCK_BYTES))
            await upload.write(b"x")
            raise ZeroDivisionError

    assert await sheep.get(b"one") == b"old"
    assert whole(sheep.hypervolumes) == [b"one"]


@pytest.mark.parametrize("seed", range(12))
async def test_names_that_collide(sheep, whole, seed, monkeypatch):
    """Many names that begin their search at a few neighbouring blocks are all found, whichever are deleted."""
    monkeypatch.setattr(
        "sheepdog_frontend_http.directory.slot_of",
        lambda name: (2**32 - 3 + len(name) % 4) % 2**32 if b"-" in name else slot_of(name),
    )
    rng = random.Random(seed)
    model = {}

    async def work(number):
        for _ in range(12):
            name = b"%d-" % number + b"x" * rng.randrange(6)
            if rng.random() < 0.4:
                await sheep.remove(name)
                model.pop(name, None)
            else:
                model[name] = content(rng.randrange(100), rng.random())
                await sheep.put(name, model[name])
            for one in list(model):
                if one.startswith(b"%d-" % number):
                    assert await sheep.get(one) == model[one]

    async with anyio.create_task_group() as group:
        for number in range(4):
            group.start_soon(work, number)

    assert whole(sheep.hypervolumes) == sorted(model)
    assert await sheep.names() == sorted(model)
    assert await sheep.counts() == (len(model), sum(map(len, model.values())))


@pytest.mark.parametrize(
    "left",  # all changes together take about 250 steps
    [pytest.param(left, marks=() if left % 30 == 5 else pytest.mark.slow) for left in range(5, 250, 10)],
)
async def test_a_sheep_that_dies_anywhere(sheep, whole, left):
    """Killed before any step of any change, a sheep leaves each object as one of its whole versions, nothing is lost,
    and the numbers are right, as another sheep finds them."""
    small, large = content(100, 1), content(2 * BLOCK_BYTES + 5, 2)
    await sheep.put(b"small", small)
    await sheep.put(b"large", large)
    victim = sheep.another(left + 10)

    async def count_down(method, block):
        nonlocal left
        left -= 1
        if left < 0:
            victim.hypervolumes.kill()

    sheep.hypervolumes.before(count_down)
    new = content(3 * BLOCK_BYTES, 3)
    done = []
    try:
        for name, data in ((b"small", new), (b"large", small), (b"third", new), (b"small", None), (b"third", small)):
            done.append((name, data))
            if data is None:
                await victim.remove(name)
            else:
                await victim.put(name, data)
            done.append(None)
    except Exception:
        pass
    sheep.hypervolumes.before(None)
    victim.hypervolumes.kill()

    async with sheep.bucket() as bucket, bucket.container.holding():
        pass  # it takes over
    versions = {b"small": [small], b"large": [large], b"third": [None]}
    for at, step in enumerate(done):
        if step is not None:
            acknowledged = at + 1 < len(done)
            versions[step[0]] = [step[1]] if acknowledged else [*versions[step[0]], step[1]]
    now = {name: await sheep.get(name) for name in versions}
    for name, data in now.items():
        assert data in versions[name], f"{name}: {len(data or b'')} bytes"
    await sheep.tidy()
    left_over = {name: data for name, data in now.items() if data is not None}
    assert whole(sheep.hypervolumes) == sorted(left_over)
    assert await sheep.counts() == (len(left_over), sum(map(len, left_over.values())))
    assert await sheep.names() == sorted(left_over)


async def test_objects_outlast_the_loss_of_their_container_entry(sheep):
    """Many clients create a container whenever it seems to be missing. That does not replace volumes with objects."""
    await sheep.put(b"one", b"data")
    account = sheep.hypervolumes.blocks("a")
    slot, page = account.popitem()

    with pytest.raises(BadName):
        await sheep.accounts.create_container("a", "c")

    account[slot] = page
    assert await sheep.get(b"one") == b"data"


async def test_a_name_is_free_after_an_interrupted_deletion(sheep, whole, monkeypatch):
    """The volumes that are left have garbage and no object, so they are replaced."""
    await sheep.put(b"one", content(BLOCK_BYTES))
    await sheep.remove(b"one")

    async def fail(name):
        raise SheepdogError("a planted failure")

    with monkeypatch.context() as patch, pytest.raises(SheepdogError):
        patch.setattr(sheep.hypervolumes, "delete", fail)
        await sheep.accounts.delete_container("a", "c")

    assert await sheep.accounts.create_container("a", "c")
    assert whole(sheep.hypervolumes) == []


async def test_a_put_that_cannot_begin_maps_no_block(sheep):
    """The census takes a mapped block that does not exist for a lost one, and no sheep would know of this one."""
    await sheep.put(b"first", b"data")
    before, victim = set(sheep.hypervolumes.named("a/c")), sheep.another(1)

    async def page_is_away(method, block):
        if method == "write":
            await anyio.wait_all_tasks_blocked()
            victim.hypervolumes.kill()

    sheep.hypervolumes.before(page_is_away)
    with pytest.raises(SheepdogError):
        await victim.put(b"second", b"data")
    sheep.hypervolumes.before(None)
    await sheep.put(b"first", b"again")

    assert sheep.hypervolumes.named("a/c") == before


async def test_deleting_a_name_unmaps_its_missing_block(sheep):
    """That ends the report of a lost object, and of a block that an interrupted change has never written."""
    async with sheep.bucket() as bucket, bucket.container.holding() as map_:
        await map_.add([slot_of(b"lost")])

    await sheep.remove(b"lost")

    assert slot_of(b"lost") not in sheep.hypervolumes.named("a/c")
