"""A release that does not know thin clusters never becomes a member of one."""

from dataclasses import replace

import pytest
import trio

from sheepdog.daemon.cluster.membership import Membership
from sheepdog.testing.simulation import simulate

from .outages import Scene, survive_ends


@pytest.mark.parametrize("thin", [True, False])
def test_an_old_sheep_joins_only_a_classic_cluster(monkeypatch, thin):
    """It would drop the anchors, and look for objects on the wrong nodes."""
    refusals, greeting = survive_ends(monkeypatch), Membership._greeting

    def old_greeting(*arguments, **options):
        return replace(greeting(*arguments, **options), knows_thin=False)

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 2)
        await simulation.kill(2)
        await trio.sleep(10)
        monkeypatch.setattr(Membership, "_greeting", old_greeting)
        await scene.start(2)

        assert len(scene.sheep(0).state.ring.nodes) == (2 if thin else 3)
        assert ["upgrade the sheep" in refusal for refusal in refusals] == [True] * thin
        assert await scene.read() == {b"1"}

    simulate(1, scenario, thin=thin)
