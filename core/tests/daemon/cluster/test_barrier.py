"""A barrier confirms a volume's writes only after its fence and its flush have succeeded."""

from itertools import chain, repeat
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.transfer import BARRIER
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.errors import ClusterUnavailable, RequestError
from sheepdog.model.ids import inode_oid
from sheepdog.wire.header import Request
from sheepdog.wire.results import Result

VID = 7


def barrier_with(*, flush=(), fence=()):
    """A real gateway with an unanswered map write. Its flushes and fences have these results, and then succeed."""
    flushes, fences = chain(flush, repeat(0)), chain(fence, repeat(0))
    state = Mock()
    gateway = Gateway(state, *[Mock()] * 7, Batcher(), Mock(), Mock())
    gateway.flushes.flush = lambda vid, done, report: done(next(flushes), None)
    gateway.submit_fence = lambda oid, done: done(next(fences))
    gateway.primary.divergent = Mock(oids={}, hopeless=set())
    gateway.unanswered.add(inode_oid(VID))
    membership = Mock(other_members=list, metadata=AsyncMock(), reached=AsyncMock(), event_handled=AsyncMock())
    return Barrier(membership, Mock(), gateway, Mock(monotonic=trio.current_time))


def run(work):
    return trio.run(work, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("step", ["flush", "fence"])
def test_lasting_failure(step):
    """The snapshot fails, and the error names the cause."""
    barrier = barrier_with(**{step: repeat(Result.NO_SPACE)})

    with pytest.raises(RequestError, match="space"):
        run(lambda: barrier.confirm(drain_vid=VID))


@pytest.mark.parametrize("step", ["flush", "fence"])
def test_passing_failure(step):
    """A node whose disk has just failed answers EIO until it has left. The barrier repeats the step."""
    results = iter([Result.EIO, Result.EIO, Result.SUCCESS])
    barrier = barrier_with(**{step: results})

    run(lambda: barrier.confirm(drain_vid=VID))

    assert list(results) == []


def test_member_whose_fence_fails():
    """It lets the other node ask again, and then repeats the fence."""
    barrier = barrier_with(fence=[Result.EIO, Result.EIO])

    async def ask():
        return [(await barrier.answer(Request(BARRIER, cow_oid=VID))).result for _ in range(3)]

    assert run(ask) == [Result.AGAIN, Result.AGAIN, Result.SUCCESS]


@pytest.mark.parametrize("method", ["wait", "confirm"])
def test_a_rejoin_confirms_nothing(method):
    """Without a membership the node knows no other members, so it has stopped waiting for them."""
    barrier = barrier_with()

    async def leave_and_rejoin():
        barrier._membership.term = object()

    barrier._membership.metadata.ensure_stored = leave_and_rejoin

    with pytest.raises(ClusterUnavailable, match="left the cluster"):
        run(getattr(barrier, method))
