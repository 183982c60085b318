"""A sheep that has left and lives on never sees later epochs, and lets what is asked under them wait."""

from __future__ import annotations

from functools import partial

import anyio
import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import StoreOptions
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.wire.peer_messages import ShardRead
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from ..recovery_world import world

pytestmark = pytest.mark.anyio
TWO_ONE = 0x11


def make_store(number):
    return MemoryStore(StoreOptions((f"/d{number}",)), MemoryMedium())


async def test_not_asked_until_it_is_back():
    """A request to a node that has left fails at once, even if the sender knows that node from an older ring."""
    async with world(3, make_store, copies=3) as made:
        asking, oid = made.sheep[0], made.object_on(0, 1, 2, copies=3)
        await asking.objects.create(oid, 0, b"x")

        def read(done):
            asking.peers.link(made.sheep[2].node.id).request(
                ShardRead(oid, 0, 1), asking.state.epoch, lambda response: done(response.result)
            )

        with anyio.fail_after(15):
            await made.change(0, 1)
            assert await result_of(asking.batcher, read) == Result.NETWORK_ERROR
            await made.change(0, 1, 2)
            await made.recovered()
            assert await result_of(asking.batcher, read) == 0


async def test_leaves_while_strips_are_collected():
    """A resync that began under the older ring does not block the object."""
    async with world(4, make_store, copies=3, factories=(sheepdog_redundancy(),), policy=TWO_ONE) as made:
        primary, oid = made.sheep[0], made.object_on(0, 1, 2, copies=3)
        await primary.objects.create(oid, 0, b"x" * 512)
        finder = primary.recovery.finder
        ask = finder.ask

        async def change_and_ask(*arguments, **options):
            finder.ask = ask
            await made.change(0, 1, 3)
            return await ask(*arguments, **options)

        finder.ask = change_and_ask
        with anyio.fail_after(15):
            assert await result_of(primary.batcher, partial(primary.recovery.request_resync, oid)) != 0
            await made.recovered()
            assert bytes(await primary.objects.read(oid, 0, 512)) == b"x" * 512
