"""Limits of volumes hold for every protocol, change under running guests, and affect no other volume."""

from contextlib import suppress

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.contracts.services import completed
from sheepdog.errors import Throttled
from sheepdog.model.ids import data_oid
from sheepdog.model.rates import Rate
from sheepdog.model.settings import LIMIT, Change

from .managing import on_cluster

KiB = 1024


@pytest.mark.slow
def test_requests_per_second():
    """A guest at full speed gets its rate, then another one, then none; its neighbour never waits."""

    async def scenario(simulation):
        await simulation.start(2)
        await simulation.format(copies=2, shift=20)
        sheep = simulation.nodes[0].sheep
        for name in ("limited", "free"):
            await simulation.client("dog").create_volume(name, 1 << 20)
        limited, free = [await sheep.volumes.open(name) for name in ("limited", "free")]
        counts = {"read": 0, "write": 0, "free": 0}

        async def guest(volume, kind, *arguments):
            what = "read" if kind == "free" else kind
            while True:

                def start(done):
                    with sheep.batcher:
                        getattr(volume, what)(*arguments, done)

                await completed(start)
                counts[kind] += 1
                await trio.sleep(0.003)

        async def rate(seconds):
            before = dict(counts)
            await trio.sleep(seconds)
            return {kind: (counts[kind] - before[kind]) / seconds for kind in counts}

        async def limit(rate):
            await simulation.nodes[1].sheep.control.settings.change([Change(LIMIT, b"limited", rate.pack())])
            await trio.sleep(1)

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(guest, limited, "read", 0, 4 * KiB)
                nursery.start_soon(guest, limited, "write", 4 * KiB, bytes(4 * KiB))
            nursery.start_soon(guest, free, "free", 0, 4 * KiB)
            unlimited = await rate(1)
            await limit(Rate(iops=200))
            first = await rate(5)
            await limit(Rate(bandwidth=40 * 4 * KiB))
            second = await rate(5)
            await limit(Rate())
            third = await rate(1)
            nursery.cancel_scope.cancel()

        assert first["read"] + first["write"] == pytest.approx(200, rel=0.05)
        assert second["read"] + second["write"] == pytest.approx(40, rel=0.05)
        for speeds in (first, second, third):
            assert speeds["free"] == pytest.approx(unlimited["free"], rel=0.2)
        assert third["read"] == pytest.approx(unlimited["read"], rel=0.3)

    simulate(3, scenario)


def test_saved_up():
    """What a volume did not use for a while, it may use at once; a classic client is held to it as well."""

    async def scenario(simulation):
        await simulation.start(1)
        await simulation.format(copies=1, shift=20)
        client = simulation.client("qemu")
        oid = data_oid(await client.create_volume("v", 1 << 20), 0)
        await client.create(oid)
        settings = simulation.nodes[0].sheep.control.settings
        await settings.change([Change(LIMIT, b"v", Rate(iops=10, burst_s=5).pack())])
        await trio.sleep(10)
        times = []
        for _ in range(80):
            await client.write(oid, 0, b"x" * 512)
            times.append(trio.current_time())
        took = times[-1] - times[0]
        assert times[45] - times[0] < 0.5, "fifty were saved up"
        assert 2.5 < took < 3.5, "then ten each second"

    simulate(4, scenario)


def test_a_host_with_a_timeout():
    """An NVMe host gets each request back in time, and each is served in its turn, at the limit's rate."""

    async def scenario(simulation, one, two):
        sheep = simulation.nodes[0].sheep
        await one.create_volume("v", 8 * KiB * KiB)
        await one.set_limits("v", bandwidth=4 * KiB)
        volume = await sheep.volumes.open("v")
        volume.identify_client("nqn.2014-08.org.example:host", "")
        waits, served, began = [], [], trio.current_time()

        async def write(number):
            while number not in served:
                sent = trio.current_time()
                with suppress(Throttled):
                    await completed(lambda done: volume.write(number * 4 * KiB, bytes(4 * KiB), done))
                    served.append(number)
                waits.append(trio.current_time() - sent)

        async with trio.open_nursery() as nursery:
            for number in range(60):
                nursery.start_soon(write, number)
                await trio.sleep(0.01)

        assert max(waits) < 15 and 58 < trio.current_time() - began < 62
        assert max(at - number for at, number in enumerate(served)) <= 5  # none falls behind

    on_cluster(scenario)


def test_no_charge_for_a_client_that_has_gone():
    """What a lost connection has left in the queue does not hold up the next one, nor does a former limit."""

    async def scenario(simulation, one, two):
        sheep = simulation.nodes[0].sheep
        await one.create_volume("v", 8 * KiB * KiB)
        await one.set_limits("v", bandwidth=KiB)
        lost, new = await sheep.volumes.open("v"), await sheep.volumes.open("v")
        for _ in range(100):
            lost.write(0, bytes(512 * KiB), lambda *_: None)
        lost.abandon()
        await one.set_limits("v", bandwidth=512 * KiB)

        with trio.fail_after(3):
            await completed(lambda done: new.read(0, 512, done))

    on_cluster(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("zeroes", [False, True])
def test_a_huge_range_takes_many_steps(zeroes):
    """A discard or zeroing of a terabyte gives the event loop back often, and frees what lies at its end."""

    async def scenario(simulation, one, two):
        size = (await one.create_volume("v", 1 << 40)).size_bytes
        volume, ended, turns = await simulation.nodes[0].sheep.volumes.open("v"), [], 0
        await completed(lambda done: volume.write(size - 4, b"data", done))
        if zeroes:
            volume.write_zeroes(0, size, True, lambda error, _: ended.append(error))
        else:
            volume.discard(0, size, lambda error, _: ended.append(error))
        while not volume.shared.device.busy and not ended and turns < 30:
            turns += 1
            await trio.lowlevel.checkpoint()
        assert turns == 30

        await simulation.until(lambda: ended, "the request ends")
        assert (ended, volume.extents(size - 4, 4)) == ([None], [(4, False)])

    on_cluster(scenario)
