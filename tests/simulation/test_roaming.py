"""A guest changes its node whenever a request stalls, while links between the nodes fail. It often frees objects."""

from functools import partial

import pytest
import trio
from tests.support.verifying import guest as verifying

from sheepdog.errors import SheepdogError

from .cases import seeds
from .guests import BLOCK, Guest, MiB, make_disk
from .operations import run

OBJECTS, BLOCKS = 2, 2  # in the history, block number n stands for block n % BLOCKS of object n // BLOCKS
PATIENCE_S, FAULTS = 3.0, 20


class Roamer:
    """Leaves its requests behind as an NBD client does when it closes its connection."""

    def __init__(self, simulation, nursery):
        self.simulation, self.nursery, self.random = simulation, nursery, simulation.random
        self.verifier = verifying.Guest(name="roamer", atomic_bytes=256)
        self.faults, self.faulty, self.given_up = 0, False, 0

    async def run(self):
        while self.faults < FAULTS:
            try:
                guest = await Guest.open(self.random.choice(self.simulation.nodes))
            except SheepdogError:
                await trio.sleep(0.3)
                continue
            for _ in range(self.random.randrange(3, 20)):
                if not await self._burst(guest):
                    break
                await trio.sleep(self.random.uniform(0, 0.2))
            guest.volume.stop_waiting()
            self.nursery.start_soon(guest.volume.aclose)

    async def _burst(self, guest):
        """Whether all requests were answered in time."""
        if not self.faulty and self.random.random() < 0.2:
            self.faults, self.faulty = self.faults + 1, True
            self.nursery.start_soon(self._fail_link, guest.sheep.state.me.id.host)
        with trio.move_on_after(PATIENCE_S) as patience:
            async with trio.open_nursery() as nursery:
                for _ in range(self.random.choice((1, 1, 3))):
                    request = self.random.choice([self._write, self._free, self.check] * 2 + [self._write, self._zero])
                    nursery.start_soon(self._try, partial(request, guest, self.random.randrange(OBJECTS * BLOCKS)))
        self.given_up += patience.cancelled_caught
        return not patience.cancelled_caught

    async def _fail_link(self, host):
        """Cuts a link of the guest's node, or of another one, between two steps of a request."""
        network, rng = self.simulation.network, self.random
        await trio.sleep(rng.choice((0, rng.uniform(0, 0.02))))
        one, other = rng.sample([host, host, *(node.host for node in self.simulation.nodes)], 2)
        network.cut(one, other)
        await trio.sleep(rng.uniform(3, 6))
        if one != other and rng.random() < 0.3:
            network.break_connections(one, other)
        self.simulation.heal()
        await trio.sleep(2)
        self.faulty = False

    async def _try(self, request):
        try:
            await request()
        except SheepdogError:
            await trio.sleep_forever()

    async def _write(self, guest, block):
        with self.verifier.write(block, BLOCK) as data:
            await guest.write(offset_of(block), data)

    async def _zero(self, guest, block):
        with self.verifier.write(block, BLOCK, zeros=True):
            await guest.zero(offset_of(block), BLOCK)

    async def _free(self, guest, block):
        first = block - block % BLOCKS
        with self.verifier.write(first, BLOCKS * BLOCK, zeros=True):
            await guest.zero(offset_of(first), MiB)

    async def check(self, guest, block):
        began = self.verifier.history.now()
        self.verifier.check(block, await guest.read(offset_of(block)), began)


def offset_of(block):
    return block // BLOCKS * MiB + block % BLOCKS * BLOCK


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-4"))
@pytest.mark.parametrize("policy", [0, 0x11], ids=["copies", "erasure"])
def test_roaming_guest(policy, seed):
    """No change that the guest has given up replaces one of its later writes."""

    async def scenario(simulation):
        await make_disk(simulation, 4, OBJECTS, policy=policy)
        async with trio.open_nursery() as nursery:
            roamer = Roamer(simulation, nursery)
            await roamer.run()
        assert roamer.given_up
        await simulation.idle()
        roamer.verifier.history.settle(roamer.verifier.history.now())
        for node in simulation.nodes:
            guest = await Guest.open(node)
            for block in range(OBJECTS * BLOCKS):
                await roamer.check(guest, block)

    run(scenario, seed, thin=bool(seed % 2))
