"""A rebuild of erasure-coded snapshots moves the blocks that are stored, not each generation as a whole."""

import random

import pytest
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.repair.census.service import Censuses
from sheepdog.daemon.repair.recovery.transfer import batches
from sheepdog.errors import InvalidParameters
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import slow_except
from .managing import MiB, api, read, write
from .real_stores import real_stores

SNAPSHOTS, SIZE = 6, MiB


async def rebuilt(simulation):
    """Returns the bytes that the loss of the first shard's node has moved. Every generation is intact afterwards."""
    await simulation.start(4)
    await simulation.format(copies=3, shift=20, policy=0x11)
    one, rng = api(simulation, 0), random.Random(1)
    await one.create_volume("disk", SIZE)
    content, contents = bytearray(rng.randbytes(SIZE)), {}
    await write(simulation, "disk", 0, bytes(content))
    for number in range(SNAPSHOTS):
        await one.take_snapshot("disk", f"s{number}")
        contents[f"s{number}"] = bytes(content)
        offset = number * 100_000
        content[offset : offset + 9000] = data = rng.randbytes(9000)
        await write(simulation, "disk", offset, data)
    contents[None] = bytes(content)
    before = simulation.network.sent_bytes
    await simulation.kill(next(node.number for node in simulation.nodes if shard_indexes(node) == {0}))
    await simulation.settled()
    moved = simulation.network.sent_bytes - before
    for _ in range(2):  # the second time without a data shard, so that the parity counts
        for tag, expected in contents.items():
            assert await read(simulation, "disk", 0, SIZE, tag) == expected, tag
        first = next((node for node in simulation.running() if shard_indexes(node) == {0}), None)
        if len(simulation.running()) == 3:
            await simulation.kill(first.number)
    return moved


def shard_indexes(node):
    return {key.index for key in list(node.sheep.backend.store.keys()) if key.index >= 0}


@pytest.mark.parametrize("trouble", slow_except([None, "refusal", "the relative changes"], None))
def test_generations(monkeypatch, tmp_path, trouble):
    """Where a node cannot name or keep a base, it gets whole shards."""
    ask, closest = Censuses.ask, batches.closest

    async def old(censuses, node, question):
        if question["do"] == "relative":
            raise InvalidParameters("unknown question of a census")
        return await ask(censuses, node, question)

    def outdated(*given):
        found = closest(*given)
        return found._replace(fingerprints=found.fingerprints[:-16] + bytes(16)) if found.oid else found

    if trouble == "refusal":
        monkeypatch.setattr(Censuses, "ask", old)
    elif trouble:
        monkeypatch.setattr("sheepdog.daemon.repair.recovery.transfer.batches.closest", outdated)
    with real_stores(monkeypatch, tmp_path):
        moved = simulate(1, rebuilt, setup="init", redundancies=[sheepdog_redundancy()])

    assert moved > SNAPSHOTS * SIZE if trouble else moved < 3 * SIZE
