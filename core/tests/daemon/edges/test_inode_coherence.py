"""Classic clients that share a volume never use an outdated map."""

from contextlib import nullcontext

import anyio
import pytest
from tests.support.simulation.virtual_time import VirtualClock

from sheepdog.daemon.edges.classic_clients.inode_coherence import Coherence
from sheepdog.model.ids import inode_oid

from ..control.test_locks_and_attributes import (
    FRESH,
    INVALID,
    MODIFIED,
    SHARED,
    TEST,
    freshness,
    sheep_with_locks,
)
from ..control.world import machines

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "trio", {"clock": VirtualClock()}


@pytest.mark.parametrize("seed", range(2))
async def test_a_map_write_waits_until_the_others_are_invalidated(seed):
    """So does a second write that comes when only this sheep has applied the first one's announcement."""
    async with machines(seed=seed, delay_s_max=0.2) as world:
        sheep = one, two, three = await sheep_with_locks(world, 3)
        seen, announced = [], []

        def announce(vid, *, validate):
            announced.append(vid)
            return one.control.locks.coherence(vid, validate=validate)

        coherence = Coherence(one.state, announce, world.tasks.start_soon, nullcontext(), {})
        for each in sheep:
            assert await each.lock(b"test", SHARED) == 0

        def write():
            seen.append([freshness(two), freshness(three)])

        for each in (two, three):
            await each.control.locks.coherence(TEST, validate=True)
        assert freshness(one) == [FRESH, FRESH, FRESH]
        coherence.invalidate_others(inode_oid(TEST), write)
        while freshness(one)[0] is not MODIFIED:
            await anyio.sleep(0.001)
        coherence.invalidate_others(inode_oid(TEST), write)
        await world.until(lambda: len(seen) == 2)

        assert seen == [[[MODIFIED, INVALID, INVALID]] * 2] * 2
        assert announced == [TEST]
