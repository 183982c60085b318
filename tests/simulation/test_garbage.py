"""A request's data is freed when the request ends, without the help of the garbage collector.

The collector counts objects, not bytes. A reference cycle that holds a buffer lets a node grow by gigabytes.
"""

import gc
from contextlib import contextmanager

import pytest
from tests.support.simulation.cluster import simulate

from sheepdog_redundancy_ec import sheepdog_redundancy

from .managing import MiB, read, write

PAYLOAD_BYTES_MIN = 4096


def _payloads(holder):
    """The sizes of the buffers that ``holder`` refers to, directly or through containers that the collector ignores."""
    for referent in gc.get_referents(holder):
        if isinstance(referent, bytes | bytearray):
            if len(referent) >= PAYLOAD_BYTES_MIN:
                yield len(referent)
        elif not gc.is_tracked(referent):
            yield from _payloads(referent)


@pytest.fixture(autouse=True)
def young_objects():
    """All objects of the test stay in the two young generations, so no collection has to search the whole process."""
    gc.collect(1)
    gc.disable()
    yield
    gc.enable()


@contextmanager
def no_data_in_cycles():
    gc.collect(0)
    try:
        yield
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect(1)
        held = [size for garbage in gc.garbage for size in _payloads(garbage)]
        names = {getattr(garbage, "__qualname__", type(garbage).__name__) for garbage in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    assert not held, f"{sum(held)} bytes wait for the collector, beside {sorted(names)}"


def test_a_cycle_is_noticed():
    """Also one that is older than the block."""
    cycle = [bytes(PAYLOAD_BYTES_MIN)]
    cycle.append(cycle)
    with pytest.raises(AssertionError, match="wait for the collector"), no_data_in_cycles():
        del cycle


@pytest.mark.parametrize(("thin", "policy"), [(True, 0), (True, 0x11), (False, 0)], ids=["thin", "erasure", "classic"])
def test_no_data_waits_for_the_collector(thin, policy):
    """Creations, overwrites, copies after a snapshot and reads, small and large, of volumes and of buckets."""

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=3, shift=22, policy=policy)
        await simulation.client("client").create_volume("disk", 32 * MiB)
        sheep = simulation.nodes[0].sheep
        await sheep.hypervolumes.create("bucket")
        bucket = await sheep.hypervolumes.open("bucket")

        with no_data_in_cycles():
            for generation in range(3):
                for number, size in enumerate([4096, 4096, 4096, 256 << 10, 3 * MiB]):
                    await write(simulation, "disk", number * 2 * MiB, bytes([generation + 1]) * size)
                    assert await read(simulation, "disk", number * 2 * MiB, size) == bytes([generation + 1]) * size
                if generation == 1:
                    await sheep.control.front_end_orders.snapshot_together(["disk"], "before")
            for block, size in enumerate([4096, MiB]):
                await bucket.create(block, b"a" * size)
                await bucket.write(block, 0, b"b" * size)
                assert await bucket.read(block, 0, size) == b"b" * size
            await simulation.idle()
        await bucket.aclose()

    simulate(1, scenario, thin=thin, redundancies=(sheepdog_redundancy(),))
