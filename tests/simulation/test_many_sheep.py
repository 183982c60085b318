"""What sheep ask each other when members come and go."""

from __future__ import annotations

from collections import Counter

import pytest
from tests.support.simulation.cluster import Simulation, simulate

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.repair.recovery.transfer.serve import VersionServer
from sheepdog.model.ids import inode_oid
from sheepdog.model.node import NodeId
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import Op

SHEEP = 5


def test_only_who_was_away_asks_what_was_gathered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members learn together that an epoch is clean, so only a node that was away asks for the last clean epoch."""
    asked: Counter[str] = Counter()
    point = VersionServer.point

    def counted(server: VersionServer, request: Request) -> tuple[int, bytes]:
        asked[server._state.me.id.text] += 1
        return point(server, request)

    monkeypatch.setattr(VersionServer, "point", counted)

    async def scenario(simulation: Simulation) -> None:
        def gathered() -> list[int]:
            return [node.sheep.recovery.shared.progress.clean_epoch for node in simulation.nodes if node.sheep]

        await simulation.start(SHEEP)
        await simulation.format(copies=3)
        await simulation.settled()
        asked.clear()  # by those who joined after the format
        first = simulation.nodes[0].sheep.state.epoch
        await simulation.kill(SHEEP - 1)
        await simulation.settled()
        assert not asked
        assert gathered() == [first + 1] * (SHEEP - 1)

        await simulation.restart(SHEEP - 1)
        await simulation.settled()
        assert sorted(asked.values()) == [1] * (SHEEP - 1)
        assert gathered() == [first + 2] * SHEEP

        asked.clear()
        simulation.isolate(0)
        await simulation.until(lambda: simulation.nodes[1].sheep.state.epoch == first + 3, "the others to go on")
        simulation.heal()
        await simulation.settled()
        assert sorted(asked.values()) == [1] * (SHEEP - 1), "its session was another one"
        assert gathered() == [first + 4] * SHEEP

    simulate(1, scenario)


@pytest.mark.slow
def test_few_are_asked_for_their_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """When one of many dies, the others ask those for lists that held what comes to them; when it returns, it asks all
    of them, and each of them it alone. What there is has all its copies again."""
    lists = 0
    call = PeerPool.call

    async def counted(pool: PeerPool, node: NodeId, request: Request) -> Response:
        nonlocal lists
        lists += request.opcode == Op.GET_OBJ_LIST
        return await call(pool, node, request)

    monkeypatch.setattr(PeerPool, "call", counted)

    async def scenario(simulation: Simulation) -> None:
        nonlocal lists
        count = 32
        await simulation.start(count)
        await simulation.format(copies=3)
        client = simulation.client("client")
        vids = [await client.create_volume(f"volume{number}", 4 << 20) for number in range(20)]
        await simulation.settled()

        def copies() -> list[int]:
            stores = [node.open_store() for node in simulation.nodes if node.sheep]
            return [sum(store.exists(ShardKey(inode_oid(vid), REPLICA)) for store in stores) for vid in vids]

        assert copies() == [3] * len(vids)
        lists = 0
        await simulation.kill(count - 1)
        await simulation.settled()
        assert lists < 0.6 * (count - 1) * (count - 2)  # with twice as many sheep it is a fifth
        assert copies() == [3] * len(vids)

        lists = 0
        await simulation.restart(count - 1)
        await simulation.settled()
        assert lists < 4 * count
        assert copies() == [3] * len(vids)

    simulate(1, scenario)
