"""Several sheep serve one container: clients cannot tell which one they talk to."""

from __future__ import annotations

import random

import anyio
import pytest

from sheepdog.api import SheepdogError
from sheepdog_frontend_http.container import Changed
from sheepdog_frontend_http.layout import BLOCK_BYTES

pytestmark = pytest.mark.anyio

SIZES = (0, 50, 5000, BLOCK_BYTES - 100, BLOCK_BYTES + 9, 2 * BLOCK_BYTES)


def version(number, size):
    """Content that tells by each of its bytes which version it is."""
    return bytes([number % 251]) * size


@pytest.mark.parametrize("seed", range(3))
async def test_each_reader_sees_one_whole_version(sheep, whole, seed):
    """Sheep that write, read and delete the same objects at once, and one that dies among them: each answer is one
    version as a whole and no older than what was acknowledged before, and at the end nothing is lost or left."""
    rng = random.Random(seed)
    gateways = [sheep, sheep.another(seed + 2), sheep.another(seed + 3)]
    names = [b"a", b"b", b"c"]
    issued = dict.fromkeys(names, 0)  # number of the last version whose write has begun
    settled = dict.fromkeys(names, 0)  # nothing older can be seen any more
    running = {name: set() for name in names}
    sizes = {}
    doomed = rng.randrange(10, 60)

    async def client(gateway, steps):
        nonlocal doomed
        for _ in range(steps):
            name = rng.choice(names)
            doomed -= 1
            if not doomed:
                gateways[2].hypervolumes.kill()
            if rng.random() < 0.5:
                least = settled[name]
                data = await gateway.get(name)
                if data:
                    assert data.count(data[0]) == len(data), "bytes of several versions"
                    seen = [number for number in range(1, issued[name] + 1) if number % 251 == data[0]]
                    assert seen and sizes[name, seen[-1]] == len(data)
                    assert seen[-1] >= least, "an old version"
                continue
            alone = not running[name]
            issued[name] += 1
            number = issued[name]
            running[name].add(number)
            size = rng.choice(SIZES)
            sizes[name, number] = size
            if rng.random() < 0.25:
                await gateway.remove(name)
            else:
                await gateway.put(name, version(number, size))
            running[name].discard(number)
            if alone and issued[name] == number:
                settled[name] = number  # else any of those that were under way at once may be the last

    async def tolerant(gateway):
        try:
            await client(gateway, 12)
        except* SheepdogError, Changed:
            assert gateway.hypervolumes.dead

    with anyio.fail_after(100):
        async with anyio.create_task_group() as group:
            for gateway in gateways:
                for _ in range(2):
                    group.start_soon(tolerant, gateway)
        gateways[2].hypervolumes.kill()
        await gateways[1].accounts.aclose()
        async with sheep.bucket() as bucket, bucket.container.holding():
            pass
        await sheep.tidy()

    contents = {name: await sheep.get(name) for name in names}
    left = {name: data for name, data in contents.items() if data is not None}
    assert whole(sheep.hypervolumes) == sorted(left)
    assert await sheep.names() == sorted(left)
    assert await sheep.counts() == (len(left), sum(map(len, left.values())))
