"""A node refuses a request of a rebuild for a reason that passes by itself."""

import pytest

from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.daemon.repair.recovery.transfer.resyncer import Resyncer
from sheepdog.wire.results import Result

from .cases import slow_except
from .operations import Site, run
from .outages import POLICY_2_1


@pytest.mark.parametrize("result", slow_except(sorted(RETRYABLE), Result.WAIT_FOR_JOIN), ids=lambda one: one.name)
def test_rebuild_after_a_passing_error(monkeypatch, result):
    """A node that has lost touch with the cluster for a moment refuses a request. The rebuild is repeated."""
    refused, settle = set(), Resyncer._resync

    async def refuse_once(resyncer, oid):
        if oid in refused:
            return await settle(resyncer, oid)
        refused.add(oid)
        return result

    async def scenario(simulation):
        site = await Site(simulation).build(hosts=4, policy=POLICY_2_1, objects=4)
        monkeypatch.setattr(Resyncer, "_resync", refuse_once)
        await site.down(0)
        await simulation.settled()

        assert refused and site.replicas() == 4 * 3

    run(scenario)
