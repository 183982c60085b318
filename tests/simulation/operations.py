"""A simulated cluster whose operator takes hosts away, for the tests of maintenance, draining and removal."""

from __future__ import annotations

import cbor2
import pytest
import trio
from tests.support.fakes.cluster import MemorySession
from tests.support.simulation.cluster import Simulation, simulate
from tests.support.simulation.workload import Workload

from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.hosts import NodeState
from sheepdog.model.ids import data_oid, inode_oid, is_data
from sheepdog.model.inode import map_offset
from sheepdog.wire.extensions import VOLUME_ORDER
from sheepdog.wire.header import Request
from sheepdog_redundancy_ec import sheepdog_redundancy

from .outages import POLICY_2_1
from .test_strips import StripedWorkload

OBJECTS = 30
OBJECT_BYTES = 64 << 10  # that are written of each
KINDS = {
    "thin": (0, {}),
    "classic": (0, {"setup": "classic"}),
    "2:1": (POLICY_2_1, {}),
}


def run(scenario, seed=1, **options):
    simulate(seed, scenario, redundancies=[sheepdog_redundancy()], **options)


def vote(monkeypatch: pytest.MonkeyPatch, *numbers: int) -> list[str]:
    """The cluster driver reports these hosts as its voters, and lets them be replaced. Returns the live list."""
    voters = [f"10.0.0.{number + 1}:7100" for number in numbers]

    async def status(session):
        return {"voters": ",".join(voters), "answers_at": f"{session.node.id.host}:7100"}

    async def replace_server(session, old, new):
        assert old != new
        voters[:] = dict.fromkeys(voter for voter in (*voters, new) if voter != old)
        return ", ".join(voters)

    monkeypatch.setattr(MemorySession, "status", status)
    monkeypatch.setattr(MemorySession, "replace_server", replace_server)
    return voters


class Refused(Exception):
    """The sheep's reason is the message."""

    def __init__(self, answer):
        super().__init__(answer["why"])
        self.result = answer["result"]


class Site:
    """The cluster, a volume that is written only when the test says so, and its operator."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.nodes = simulation.nodes
        self.content: dict[int, bytes] = {}
        self.vid = self.policy = 0

    async def build(self, hosts=5, copies=3, policy=0, flags=ClusterFlag.AUTO_VNODES, objects=OBJECTS) -> Site:
        self.policy = policy
        await self.simulation.start(hosts)
        await self.simulation.format(copies=copies, shift=20, policy=policy, flags=flags)
        client = self.simulation.client("writer")
        self.vid = await client.create_volume("still", OBJECTS << 20)
        for index in range(objects):
            self.content[index] = self.simulation.random.randbytes(OBJECT_BYTES)
            await client.create(data_oid(self.vid, index), self.content[index])
            await client.write(inode_oid(self.vid), map_offset(index), self.vid.to_bytes(4, "little"))
        await trio.sleep(2)
        return self

    async def workload(self) -> Workload:
        """Guests on a second volume, who check what they read."""
        workload = (StripedWorkload if self.policy else Workload)(self.simulation, rate=3)
        await workload.prepare(3)
        return workload

    async def write(self, index: int) -> None:
        new = self.simulation.random.randbytes(4096)
        await self.simulation.client("writer").write(data_oid(self.vid, index), 0, new)
        self.content[index] = new + self.content[index][len(new) :]

    async def check(self) -> None:
        """The volume reads as it was written."""
        client = self.simulation.client("reader")
        for index, content in self.content.items():
            assert await client.read(data_oid(self.vid, index), 0, OBJECT_BYTES) == content, f"object {index}"

    def stored(self, number: int) -> set[int]:
        """The indexes of the volume's objects of which the host has a live replica or shard."""
        keys = self.nodes[number].open_store().keys()
        return {key.oid & 0xFFFFFFFF for key in keys if is_data(key.oid) and key.oid >> 32 == self.vid}

    def replicas(self) -> int:
        """The number of live replicas or shards on the running hosts."""
        return sum(len(self.stored(node.number)) for node in self.simulation.running())

    async def down(self, *numbers: int) -> None:
        """The hosts are dead, and the others have noticed."""
        for number in numbers:
            await self.simulation.kill(number)
        await self.members()

    async def up(self, number: int) -> None:
        await self.simulation.restart(number)
        await self.members()

    async def members(self) -> None:
        """The running hosts are the members, and have had time for a recovery."""
        running = self.simulation.running

        def agreed():
            return all(len(node.sheep.state.ring.nodes) == len(running()) for node in running())

        await self.simulation.until(agreed, "the members to agree")
        await trio.sleep(5)

    async def ask(self, do: str, via: int | None = None, **fields):
        """The answer to a management command, sent through any running sheep."""
        dog = self.simulation.client("dog")
        dog.gateway = via
        body = cbor2.dumps({"do": do, **fields, "room": bytes(8192)})
        answer = cbor2.loads((await dog.succeed(Request(VOLUME_ORDER, body=body))).body)
        if "result" in answer:
            raise Refused(answer)
        return answer

    async def command(self, do: str, number: int, via: int | None = None, **fields) -> NodeState:
        """The state of the host after a command about it."""
        (state,) = (await self.ask(do, via, host=self.nodes[number].host, **fields))["nodes"]
        return NodeState(**state)

    async def health(self) -> dict[str, int]:
        """The text and the severity of each finding."""
        sheep = self.simulation.running()[0].sheep
        return {problem.text: problem.severity for problem in (await sheep.control.overview.look()).problems}
