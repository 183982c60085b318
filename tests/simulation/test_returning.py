"""A returning sheep marks its objects stale before it joins, because afterwards all nodes would wait for that."""

from __future__ import annotations

from typing import Any

import pytest
from tests.support.fakes.cluster import MemoryDriver
from tests.support.simulation.cluster import Simulation, simulate

from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import map_offset

OBJECTS = 20


@pytest.mark.parametrize("missed", [True, False], ids=["cluster went on", "all were away"])
def test_set_aside_before_the_join(monkeypatch: pytest.MonkeyPatch, missed: bool) -> None:
    """If the cluster continued without it, no recently written object is live when it joins; if not, everything is."""

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        client = simulation.client("client")
        vid = await client.create_volume("disk", OBJECTS << 20)
        for index in range(OBJECTS):
            await client.create(data_oid(vid, index), b"x" * 4096)
            await client.write(inode_oid(vid), map_offset(index), vid.to_bytes(4, "little"))
        await simulation.settled()
        away = simulation.nodes[2]
        live: list[int] = []
        join = MemoryDriver.join

        def joining(driver: MemoryDriver, me: Any, greeting: bytes) -> Any:
            if me.id == away.node.id:
                live.append(len(list(away.open_store().keys())))
            return join(driver, me, greeting)

        monkeypatch.setattr(MemoryDriver, "join", joining)
        if missed:
            await away.kill()
            await simulation.settled()
            await client.write(data_oid(vid, 0), 0, b"y")
        else:
            for node in simulation.nodes:
                await node.kill()
            for node in simulation.nodes[:2]:
                await node.start()
        await away.start()
        await simulation.settled()
        assert live == [0] if missed else live[0] > OBJECTS
        assert len(list(away.open_store().keys())) > OBJECTS
        assert await client.read(data_oid(vid, 0), 0, 2) == (b"yx" if missed else b"xx")
        await simulation.idle()

    simulate(1, scenario)
