"""What front ends order and see of a cluster, and the fake that stands for it in their tests."""

from contextlib import asynccontextmanager

import pytest
from tests.support.kits.orders import OrdersCase, OrdersKit

from sheepdog.api import FrontEndContext, Overview
from sheepdog.errors import ClusterUnavailable, RequestError
from sheepdog.testing.fakes.orders import MemoryOrders
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.toolkit.volume_info import info_of

from .test_volumes import one_sheep
from .world import InlineExecutor, machines

MiB = 1 << 20


@pytest.fixture(autouse=True)
def _submit(monkeypatch):
    """Disks are looked at by way of ``submit``."""
    monkeypatch.setattr(InlineExecutor, "submit", lambda self, work, done: done(None, work()), raising=False)


class MemoryCase(OrdersCase):
    def __init__(self):
        self.volumes = MemoryVolumes()
        self.orders = MemoryOrders(self.volumes)

    async def list(self):
        return await self.volumes.list()

    @asynccontextmanager
    async def opened(self, name, user):
        volume = await self.volumes.open(name, user=user)
        yield
        await volume.aclose()


class ControlCase(OrdersCase):
    def __init__(self, sheep):
        self.sheep = sheep
        self.orders = sheep.control.front_end_orders

    async def list(self):
        return [info_of(header, own) for _, header, own, *_ in await self.sheep.control.volumes.list_vdis()]

    @asynccontextmanager
    async def opened(self, name, user):
        vid = await self.sheep.control.volumes.lookup(name.encode(), b"", 0)
        self.sheep.control.vdis.steps.opened.users = lambda asked: (user,) if asked == vid else ()
        yield
        self.sheep.control.vdis.steps.opened.users = lambda asked: ()


class TestMemoryOrders(OrdersKit):
    @pytest.fixture
    def case(self):
        return MemoryCase()


class TestGatewayOrders(OrdersKit):
    @pytest.fixture
    async def case(self):
        async with machines() as world:
            yield ControlCase(await one_sheep(world))


@pytest.mark.anyio
async def test_no_cluster_takes_no_orders():
    """Before the format, management commands are refused with the reason, and the health is broken."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        with pytest.raises(RequestError, match="Waiting for cluster to be formatted"):
            await sheep.control.front_end_orders.create("disk", MiB)
        state = await sheep.control.overview.look()

    assert (state.health, state.epoch, state.copies) == ("broken", 0, "")
    assert [problem.about for problem in state.problems] == ["unformatted"]
    alone = FrontEndContext(None, None)
    with pytest.raises(ClusterUnavailable):
        await alone.orders.create("disk", MiB)
    assert (await Overview().look()).health == "broken"


@pytest.mark.anyio
async def test_overview():
    """Every member says how it is; who went is named, and what the epochs were."""
    async with machines() as world:
        one, two, three = await world.start_all(0, 1, 2)
        await one.format(copies=2)
        await one.control.front_end_orders.create("disk", 8 * MiB)
        before = await one.control.overview.look()
        await world.kill(three)
        await world.agreed(one, two, epoch=2)
        world.cut.add(two.node.id)
        after = await one.control.overview.look()
        epochs = await two.control.overview.history(5)

    assert [member.name for member in before.members] == [sheep.node.id.text for sheep in (one, two, three)]
    assert all(member.answers and member.serving for member in before.members)
    assert (before.copies, before.epoch) == ("2", 1)
    assert [problem.about for problem in before.problems] == ["census"]  # these nodes keep no inventory
    assert [problem.about for problem in after.problems] == ["silent", "gone"]
    assert [member.answers for member in after.members] == [True, False]
    assert [(epoch.epoch, len(epoch.members)) for epoch in epochs] == [(2, 2), (1, 3)]
