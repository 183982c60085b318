"""What a sheep does and says while the service behind its cluster driver does not answer."""

import pytest

from sheepdog.errors import ClusterUnavailable
from sheepdog.model.limits import VDI_BITMAP_BYTES
from sheepdog.wire.opcodes import Op
from sheepdog.wire.payloads import ClusterRequest
from sheepdog.wire.results import Result

from .world import machines

pytestmark = pytest.mark.anyio


async def test_first_join_waits(caplog):
    """A sheep that is there before the service joins as soon as it can, and says for whom it waits meanwhile."""
    async with machines() as world:
        world.hub.outage(True)
        sheep = world.start(0)
        await world.until(lambda: "cannot join yet, waiting: " in caplog.text, "the message")
        world.hub.outage(False)
        await world.until(lambda: sheep.control.membership.admitted, "the join")

        assert sheep.error is None


async def test_doubt():
    """While its membership is in doubt a sheep serves nothing, so it neither says that the cluster runs nor lists
    volumes which could not be read."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()

        async def results():
            status = await sheep.ask(Op.STAT_CLUSTER, ClusterRequest(nodes_nr=1), data_length=4096)
            volumes = await sheep.ask(Op.READ_VDIS, data_length=VDI_BITMAP_BYTES)
            return status.result, volumes.result

        before = await results()
        alive, sheep.state.alive = sheep.state.alive, lambda: False
        doubtful = await results()
        sheep.state.alive = alive

        assert before == await results() == (Result.SUCCESS, Result.SUCCESS)
        assert doubtful == (Result.WAIT_FOR_JOIN, Result.WAIT_FOR_JOIN)


async def test_no_volume_is_missing_while_the_cluster_waits():
    """After an outage a witness has no volume table. S3 would answer 404, and a mount would hide the volume."""
    async with machines() as world:
        sheep = [*await world.start_all(0, 1), *await world.start_all(2, gateway=True)]
        await sheep[0].format(copies=2)
        await sheep[0].new_vdi(b"disk")
        await world.kill(*sheep)
        control = world.start(2, gateway=True).control
        await world.until(lambda: control.membership.admitted, "the join")

        with pytest.raises(ClusterUnavailable, match="waiting for members"):
            await control.volumes.lookup(b"disk", b"", 0)
        with pytest.raises(ClusterUnavailable, match="waiting for members"):
            await control.volumes.list_vdis()
