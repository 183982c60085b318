"""The members change between the creation of objects and their entries in the map."""

import pytest
from tests.support.simulation.cluster import simulate

from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog_redundancy_ec import sheepdog_redundancy

OBJECTS = 16


@pytest.mark.parametrize(
    ("shards", "policy", "change"),
    [
        pytest.param(3, 0x11, "death", marks=pytest.mark.slow),
        pytest.param(3, 0x11, "join", marks=pytest.mark.slow),
        (1, 0, "join"),
        (2, 0, "death"),
    ],
)
def test_not_named_yet(shards, policy, change):
    """Recovery brings the objects to their new replica nodes, although no block map refers to them."""

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=shards, shift=20, policy=policy)
        client = simulation.client("guest")
        vid = await client.create_volume("disk", OBJECTS << 20)
        for index in range(OBJECTS):
            await client.create(data_oid(vid, index), b"wool")
        await (simulation.nodes[3].kill() if change == "death" else simulation.start(2))
        await simulation.settled()
        await client.write(inode_oid(vid), MAP_OFFSET, vid.to_bytes(4, "little") * OBJECTS)

        reads = [Request(Op.READ_OBJ, oid=data_oid(vid, index), data_length=4) for index in range(OBJECTS)]
        assert [bytes((await client.request(read)).body) for read in reads] == [b"wool"] * OBJECTS

    simulate(1, scenario, redundancies=(sheepdog_redundancy(),))
