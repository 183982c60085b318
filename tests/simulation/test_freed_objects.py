"""A write that is under way while a discard frees its object, and another write creates the object again."""

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.data.objects.changes import Changes
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.volume_io.object_requests import Write
from sheepdog.model.ids import is_data
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from .guests import BLOCK, Guest, make_disk
from .outages import POLICY_2_1

SLOW, OTHER = b"s" * BLOCK, b"o" * BLOCK
STEP_S = 0.4


def later(sheep, seconds, action):
    async def run():
        await trio.sleep(seconds)
        with sheep.batcher:
            action()

    trio.lowlevel.spawn_system_task(run)


def delay_steps(monkeypatch, sheep, *, lost):
    """The write of SLOW lands between a creation and its repetition, and is verified after the map has the object.

    :param lost: its first attempt fails, and the gateway repeats it.
    """
    apply, create, verify, delayed = Changes.apply, Gateway.submit_create, Write._verify, []

    def apply_later(changes, batch):
        if delayed or not batch or batch[0].data != SLOW:
            apply(changes, batch)
            return
        delayed.append(change := batch[0])
        later(sheep, STEP_S, lambda: change.applied(Result.NETWORK_ERROR) if lost else apply(changes, batch))

    def create_twice(gateway, oid, offset, data, done, **options):
        def again(*_):
            later(sheep, 2 * STEP_S, lambda: create(gateway, oid, offset, data, done, **options))

        create(gateway, oid, offset, data, again if is_data(oid) else done, **options)

    monkeypatch.setattr(Changes, "apply", apply_later)
    monkeypatch.setattr(Gateway, "submit_create", create_twice)
    monkeypatch.setattr(Write, "_verify", lambda write: later(sheep, 3 * STEP_S, lambda: verify(write)))
    return delayed


@pytest.mark.parametrize("policy", [0, POLICY_2_1], ids=["replicas", "erasure code"])
@pytest.mark.parametrize(
    ("writes_on", "frees_on", "lost"),
    [(1, 0, False), (0, 1, False), (0, 0, True)],
    ids=["without the lease", "the lease passes on", "a retry on the same gateway"],
)
def test_the_write_survives(monkeypatch, policy, writes_on, frees_on, lost):
    """Node 0 has the map lease at first. The two guests never touch the same bytes."""

    async def scenario(simulation):
        await make_disk(simulation, 3, 1, policy=policy)
        lessee = await Guest.open(simulation.nodes[0])
        await lessee.write(BLOCK, OTHER)
        writer, other = [await Guest.open(simulation.nodes[number]) for number in (writes_on, frees_on)]
        for guest in (writer, other):
            await guest.write(BLOCK, OTHER)
        delayed = delay_steps(monkeypatch, writer.sheep, lost=lost)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(writer.write, 0, SLOW)
            await trio.sleep(STEP_S / 8)
            await other.zero(BLOCK, BLOCK)
            await other.write(2 * BLOCK, OTHER)

        assert delayed and (await other.read(0), await writer.read(2 * BLOCK)) == (SLOW, OTHER)

    simulate(1, scenario, redundancies=[sheepdog_redundancy()])
