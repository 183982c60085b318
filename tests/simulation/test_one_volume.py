"""Guests of several sheep write and free neighbouring blocks of one object: each has a disk of its own in them.

SHEEPDOG_SEEDS chooses the seeds, as in ``test_faults``.
"""

import random

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.contracts.services import completed
from sheepdog.daemon.data.volume_io.object_requests import Write
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import seeds, slow_except
from .reaching import reaching

GUESTS, BLOCK = 5, 4096
ANSWER_S = 20.0  # virtual
COPIES, TWO_ONE = 0, 0x11


@pytest.mark.parametrize("seed", slow_except(seeds("104-105"), 104))
@pytest.mark.parametrize("policy", slow_except([COPIES, TWO_ONE], COPIES), ids=["copies", "strips"])
def test_neighbouring_blocks(seed, policy):
    """Every request is answered in time, and every sheep reads what was acknowledged last."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3, shift=20, policy=policy)
        await simulation.client("dog").create_volume("disk", 1 << 20)
        sheep = [simulation.nodes[number % 3].sheep for number in range(GUESTS)]
        volumes = [await one.volumes.open("disk") for one in sheep]

        async def ask(number, what, *arguments):
            def start(done):
                with sheep[number].batcher:
                    getattr(volumes[number], what)(*arguments, done)

            with trio.fail_after(ANSWER_S):
                return await completed(start)

        async def guest(number, rng):
            at, value = number * BLOCK, 0
            for _ in range(40):
                for _ in range(rng.randrange(4)):
                    value = 0 if rng.random() < 0.75 else rng.randrange(1, 255)
                    if value:
                        await ask(number, "write", at, bytes([value]) * BLOCK)
                    else:
                        await ask(number, "write_zeroes", at, BLOCK, True)
                    if rng.random() < 0.3:
                        await trio.sleep(rng.random() / 20)
                reader = rng.randrange(GUESTS)
                found = bytes(await ask(reader, "read", at, BLOCK))
                assert found == bytes([value]) * BLOCK, f"guest {number} wrote {value}, guest {reader} reads {found[0]}"

        async with trio.open_nursery() as nursery:
            for number in range(GUESTS):
                nursery.start_soon(guest, number, random.Random(seed * 100 + number))
        await simulation.settled()
        await simulation.idle()

    with reaching(Write, "_submit_create") as creations:
        simulate(seed, scenario, redundancies=(sheepdog_redundancy(),))

    assert len(creations) > 1, "the object was never freed and created again"
