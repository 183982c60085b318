"""When the background work of the local store runs, and who learns of its errors."""

from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from sheepdog.daemon.data.storage.upkeep import UPKEEP_S, Upkeep
from sheepdog.errors import StoreDamaged, StoreDeviceError, StoreFull
from sheepdog.wire.results import Result


class Inline:
    async def run(self, work):
        return work()


@pytest.fixture
def shards():
    return Mock(store=SimpleNamespace(upkeep=Mock()))


@asynccontextmanager
async def running(shards):
    async with trio.open_nursery() as tasks:
        tasks.start_soon((upkeep := Upkeep(shards, Inline())).run)
        yield upkeep
        tasks.cancel_scope.cancel()


def run(scenario):
    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


def test_one_step_of_a_reclaim_at_a_time(shards):
    """The next step follows also after an error, and none when the engine wants no more."""
    engine = shards.store.checked = SimpleNamespace(reclaim_wanted=True, reclaim=object())

    async def scenario():
        upkeep = Upkeep(shards, Inline())
        for count in (1, 2):
            upkeep.tick()
            upkeep.tick()
            assert [call.args[0] for call in shards.submit.call_args_list] == [engine.reclaim] * count
            shards.submit.call_args.args[1](Result.EIO, None)
        engine.reclaim_wanted = False
        upkeep.tick()

    run(scenario)

    assert shards.submit.call_count == 2


def test_upkeep_follows_a_new_store(shards):
    """It runs once in each period, on the store that the node has by then."""
    first, second = shards.store, SimpleNamespace(upkeep=Mock())

    async def scenario():
        async with running(shards):
            await trio.sleep(2.5 * UPKEEP_S)
            shards.store = second
            await trio.sleep(UPKEEP_S)

    run(scenario)

    assert (first.upkeep.call_count, second.upkeep.call_count) == (2, 1)


def test_errors_do_not_end_the_upkeep(shards, caplog):
    """Damage starts a repair, a failed disk is given up, and a full one is only logged."""
    failure = StoreDeviceError("the disk is gone", path="/disk")
    shards.store.upkeep.side_effect = [StoreDamaged("a pack is missing"), failure, StoreFull("no space"), None]

    async def scenario():
        async with running(shards):
            await trio.sleep(4.5 * UPKEEP_S)

    run(scenario)

    assert shards.store.upkeep.call_count == 4
    shards.damaged.assert_called_once_with()
    shards.disk_failed.assert_called_once_with(failure)
    assert "no space" in caplog.text
