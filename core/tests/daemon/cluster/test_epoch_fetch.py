"""A member that cannot answer now may know an epoch, so a search for data must not skip that epoch."""

from types import SimpleNamespace

import anyio
import pytest

from sheepdog.daemon.control.cluster.epoch_log import EpochLog
from sheepdog.errors import TransportError
from sheepdog.model.node import NodeId
from sheepdog.wire.header import Response
from sheepdog.wire.results import Result


def fetch(result):
    async def call(*_):
        return Response(result)

    log = SimpleNamespace(_peers=SimpleNamespace(call=call))
    return anyio.run(lambda: EpochLog.fetch(log, [NodeId.of("10.0.0.1", 7000)], 12, strict=True))


@pytest.mark.parametrize("result", [Result.KILLED, Result.SHUTDOWN, Result.WAIT_FOR_JOIN])
def test_a_member_that_stops_or_joins_may_know(result):
    """Its refusal says nothing about its log."""
    with pytest.raises(TransportError, match="may know the members of epoch 12"):
        fetch(result)


def test_a_member_lacks_the_epoch():
    """That answer is final."""
    assert fetch(Result.NO_TAG) is None
