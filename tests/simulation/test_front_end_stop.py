"""The order in which a stopping node ends its parts."""

from functools import partial

import trio
from tests.support.simulation import cluster
from tests.support.simulation.cluster import simulate

from sheepdog.contracts.frontend import FrontEnd

from .outages import survive_ends


def test_front_ends_stop_first(monkeypatch):
    """A front end knows of the stop before a waiting request fails, so that it does not give its guest an error."""
    ended = []

    async def wait(name):
        try:
            await trio.sleep_forever()
        finally:
            ended.append((name, trio.current_time()))

    class Idle(FrontEnd):
        async def serve(self, context, *, task_status):
            task_status.started(())
            await wait("front end")

    async def scenario(simulation):
        await simulation.start(1)
        sheep = simulation.nodes[0].sheep
        sheep.spawn(wait, "request")
        await trio.sleep(1)
        sheep.stop(0, "stopping")
        await simulation.until(lambda: len(ended) == 2, "the stop")

    survive_ends(monkeypatch)
    monkeypatch.setattr(cluster, "SheepParts", partial(cluster.SheepParts, front_ends=[Idle()]))
    simulate(1, scenario)

    assert dict(ended)["front end"] < dict(ended)["request"]
