"""Erasure-coded volumes under the faults of ``test_faults``, with the same seeds: shards are always consistent."""

import pytest
import trio
from tests.support.simulation.cluster import simulate
from tests.support.simulation.workload import Workload

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import leases
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import seeds, slow_except
from .reaching import reaching
from .test_faults import FAULTS, judge, mixed

POLICY, STRIPS, STRIP_BYTES = 0x11, 3, 256  # 2:1
SECTOR_BYTES = 512


@pytest.fixture(autouse=True)
def _eager(monkeypatch):
    monkeypatch.setattr(leases, "FORWARDED_MAX", 1)
    monkeypatch.setattr(leases, "LARGE_BYTES", 8192)
    monkeypatch.setattr(leases, "SHARED", 0)


class StripedWorkload(Workload):
    """Checks erasure-coded shards in place of replicas."""

    unit_bytes = 0

    async def prepare(self, copies):
        """Without a unit, a read concurrent with a write of a sector may get one shard from before it and one after."""
        await super().prepare(copies)
        state = self.simulation.running()[0].sheep.state
        self.unit_bytes = 4096 if state.thin and "stripe-units" in state.features.on else 0
        self._verifier.atomic_bytes = SECTOR_BYTES if self.unit_bytes else STRIP_BYTES

    def check_disks(self):
        self._verifier.atomic_bytes = SECTOR_BYTES  # no write is in flight any more
        super().check_disks()

    def _stored(self, oid):
        scheme = sheepdog_redundancy().scheme(POLICY, STRIPS)
        scheme = scheme.with_unit(self.unit_bytes) if self.unit_bytes else scheme
        size = 1 << self.shift
        strips = {place: bytearray(scheme.shard_bytes(size)) for place in range(STRIPS)}
        for place, number in enumerate(self.simulation.copies_of(oid, STRIPS)):
            store = self.simulation.nodes[number].open_store()
            store.read_into(ShardKey(oid, place), memoryview(strips[place]), offset_bytes=0)
        fit = scheme.verify(strips)
        assert fit, f"the parity of oid={oid:016x} differs from its data"
        parts = {part: strips[part.index] for part in scheme.plan_read(0, size, range(STRIPS))}
        return bytes(scheme.join(parts, offset_bytes=0, length_bytes=size))


def run(seed, faults, guests, **options):
    """Guests write the same blocks of two objects while ``faults`` strikes; afterwards everything is whole."""

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.start(1, gateways=True)
        await simulation.format(copies=STRIPS, shift=20, policy=POLICY)
        workload = StripedWorkload(simulation, guests=guests, rate=200, shared=1.0, objects=2, discards=1)
        await workload.prepare(STRIPS)
        rng = simulation.fork_random()
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            for _ in range(2):
                await trio.sleep(rng.uniform(0.1, 0.5))
                await faults(simulation, rng)
            await trio.sleep(0.1)
            workload.finish()
        await judge(simulation, workload)

    with reaching(leases.Leases, "_grant"):
        simulate(seed, scenario, redundancies=(sheepdog_redundancy(),), **options)


@pytest.mark.parametrize("seed", seeds("1"))
@pytest.mark.parametrize("guests", slow_except([1, 3], 3))
@pytest.mark.parametrize("faults", slow_except(FAULTS, mixed), ids=lambda faults: faults.__name__)
def test_order_that_is_lent(faults, guests, seed):
    """With one guest faults strike during long leases, with three while the order goes back and forth."""
    run(seed, faults, guests)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-2"))
@pytest.mark.parametrize("guests", [1, 3])
def test_classic_stripes(guests, seed):
    """The same with stripes of 512 bytes, where a write of whole sectors reads nothing and changes every shard."""
    run(seed, mixed, guests, setup="classic")
