"""Another server takes the place of a voter, while members talk."""

from __future__ import annotations

import math
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import anyio
import pytest

from sheepdog.api import ClusterUnavailable, ConfigError
from sheepdog.testing.kits.cluster import PATIENCE_S, assert_one_order, assert_sound, kit_node, payloads, settle
from sheepdog.testing.kits.cluster_worker import SessionMember
from sheepdog.testing.processes.services import hold_ports
from sheepdog_cluster_raft.asking import _command, ask
from sheepdog_cluster_raft.driver import RaftDriver
from sheepdog_cluster_raft.keyring import Keyring
from sheepdog_cluster_raft.options import RaftOptions

SECRET = "for tests"
TIMEOUT_S = 4.0


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


class Sheep:
    """Members with the same command line, each with an address and a directory of its own. The first ones vote."""

    def __init__(self, tasks, base: Path, addresses: list[str], voters: int = 3) -> None:
        self.tasks = tasks
        self.base = base
        self.addresses = addresses
        self.voters = tuple(addresses[:voters])
        self.members = {}

    async def start(self, index: int) -> None:
        address = self.addresses[index]
        listed = address in self.voters
        options = RaftOptions(
            self.voters,
            SECRET,
            address if listed else "none",
            str(self.base / str(index)),
            TIMEOUT_S,
            listen=None if listed else address,
        )
        driver = RaftDriver(options)
        while index not in self.members:
            member = SessionMember(kit_node(index))
            with suppress(ClusterUnavailable):  # as a sheep does, which waits for as long as it takes
                await member.start(self.tasks, driver, b"")
                self.members[index] = member

    async def all(self, *indexes: int) -> None:
        async with anyio.create_task_group() as starting:
            for index in indexes:
                starting.start_soon(self.start, index)

    async def crash(self, index: int) -> None:
        """Its server ends without a word."""
        session = self.members.pop(index).session
        await anyio.to_thread.run_sync(session._running.stop)

    async def replace(self, by: int, old: int | None, new: int) -> str:
        replaced = None if old is None else self.addresses[old]
        return await self.members[by].session.replace_server(replaced, self.addresses[new])

    async def leader(self) -> int:
        """Waits out an election, which a busy machine can start at any time."""
        with anyio.fail_after(PATIENCE_S):
            while (leads := (await next(iter(self.members.values())).status())["leader"]) is None:
                await anyio.sleep(0.05)
        return self.addresses.index(leads)

    def said(self, index: int):
        return ask(self.addresses[index], Keyring(SECRET))


@pytest.fixture
def herd(tmp_path, ports):
    @asynccontextmanager
    async def herd(count: int, voters: int = 3):
        addresses = [f"127.0.0.1:{port}" for port in hold_ports(count, ports)]
        async with anyio.create_task_group() as tasks:
            yield Sheep(tasks, tmp_path, addresses, voters)
            tasks.cancel_scope.cancel()

    return herd


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("which", ["leader", "other"])
async def test_replace_a_living_voter(herd, which):
    """The old and the new voter stay members, and no member misses or repeats a message meanwhile."""
    async with herd(4) as sheep:
        await sheep.all(0, 1, 2)
        await sheep.start(3)
        leader = await sheep.leader()
        old = leader if which == "leader" else (leader + 1) % 3
        stop = anyio.Event()
        said = []

        async def talk() -> None:
            while not stop.is_set():
                said.append(b"%d" % len(said))
                await sheep.members[old].broadcast(said[-1])

        async with anyio.create_task_group() as talking:
            talking.start_soon(talk)
            voters = await sheep.replace(old, old, 3)
            stop.set()
        members = list(sheep.members.values())
        await settle(members, b"mark")
        roles = [(await sheep.members[index].status())["role"] for index in range(4)]
        alive = [await member.alive() for member in members]

        assert set(voters.split(", ")) == {sheep.addresses[index] for index in range(4) if index != old}
        assert roles == ["follower" if index == old else "voter" for index in range(4)]
        assert [member.lost for member in members] == [None] * 4 and alive == [True] * 4
        assert payloads(sheep.members[3]) == [*said, b"mark"]
        assert_one_order(members, b"mark")


@pytest.mark.slow
@pytest.mark.anyio
async def test_replace_a_dead_voter(herd):
    """The new one counts: with it the cluster survives the loss of yet another. The dead one comes back and follows,
    whatever its command line says, also after all were off."""
    async with herd(4) as sheep:
        await sheep.all(0, 1, 2)
        await sheep.start(3)
        dead = (await sheep.leader() + 1) % 3
        others = [index for index in range(3) if index != dead]
        await sheep.crash(dead)
        await sheep.replace(3, dead, 3)
        again = await sheep.replace(others[0], dead, 3)  # says that it is done
        await sheep.crash(others[1])
        await settle([sheep.members[others[0]], sheep.members[3]], b"two of three")
        with anyio.fail_after(PATIENCE_S):
            await sheep.start(dead)
        await settle(list(sheep.members.values()), b"mark")
        role = (await sheep.members[dead].status())["role"]
        for index in list(sheep.members):
            await sheep.members.pop(index).leave()
        await sheep.all(*others, 3, dead)
        await settle(list(sheep.members.values()), b"after the night")
        roles = {index: (await member.status())["role"] for index, member in sheep.members.items()}

        assert sheep.addresses[dead] not in again and role == "follower"
        assert roles == {**dict.fromkeys((*others, 3), "voter"), dead: "follower"}
        for member in sheep.members.values():
            assert_sound(member.seen)


@pytest.mark.anyio
async def test_add_voters(herd):
    """A cluster that began with one voter gets two more, one after the other, while members talk. Then it survives the
    loss of the first, and after all were off it begins with those three."""
    async with herd(3, voters=1) as sheep:
        await sheep.all(0)
        await sheep.all(1, 2)
        await sheep.replace(2, None, 1)
        voters = await sheep.replace(0, None, 2)
        again = await sheep.replace(1, None, 2)  # says that it is done
        members = list(sheep.members.values())
        await settle(members, b"mark")
        lost = [member.lost for member in members]
        assert_one_order(members, b"mark")
        await sheep.crash(0)
        await settle(list(sheep.members.values()), b"two of three")
        for index in list(sheep.members):
            await sheep.members.pop(index).leave()
        await sheep.all(1, 2)
        await settle(list(sheep.members.values()), b"after the night")
        roles = [(await member.status())["role"] for member in sheep.members.values()]

        assert voters == again == ", ".join(sheep.addresses)
        assert lost == [None] * 3 and roles == ["voter"] * 2


@pytest.mark.slow
@pytest.mark.anyio
async def test_no_two_majorities(herd):
    """A new list on the command line of one voter does not make it vote with others than before."""
    async with herd(4) as sheep:
        await sheep.all(0, 1, 2)
        await settle(list(sheep.members.values()), b"before")
        for index in (2, 1, 0):
            await sheep.members.pop(index).leave()
        sheep.voters = (sheep.addresses[0], sheep.addresses[1], sheep.addresses[3])
        async with anyio.create_task_group() as starting:
            starting.start_soon(sheep.start, 0)
            starting.start_soon(sheep.start, 3)
            await anyio.sleep(5)
            early = dict(sheep.members)
            sheep.voters = tuple(sheep.addresses[:3])
            starting.start_soon(sheep.start, 1)
        await settle(list(sheep.members.values()), b"mark")
        answer = await anyio.to_thread.run_sync(sheep.said, 0)

        assert not early, "a voter of the old list and one of the new list took themselves for a majority"
        assert answer.voters.addresses == tuple(sheep.addresses[:3])


@pytest.mark.anyio
async def test_cannot_replace(herd, monkeypatch):
    """What cannot be is refused before anything is changed, in words that say what to do."""
    monkeypatch.setattr("sheepdog_cluster_raft.replacing.ROLE_S", 0.3)  # the sheep that is waited for never starts
    async with herd(3, voters=1) as sheep:
        await sheep.start(0)
        await sheep.start(1)
        for old, new, words in (
            (0, 2, "no sheep answers at.*start it there first"),
            (1, 2, "is not one of the raft voters"),
            (0, 0, "replace itself"),
            (None, 2, "no sheep answers at.*start it there first"),
        ):
            with pytest.raises(ConfigError, match=words):
                await sheep.replace(1, old, new)
        answer = await anyio.to_thread.run_sync(sheep.said, 0)

        assert answer.voters.addresses == (sheep.addresses[0],)


@pytest.mark.anyio
async def test_two_at_once(herd):
    """Two operators who replace two voters at the same moment, by different sheep, both get what they want."""
    async with herd(5) as sheep:
        await sheep.all(0, 1, 2)
        await sheep.all(3, 4)
        async with anyio.create_task_group() as replacing:
            replacing.start_soon(sheep.replace, 2, 0, 3)
            replacing.start_soon(sheep.replace, 4, 1, 4)
        members = list(sheep.members.values())
        await settle(members, b"mark")
        roles = {index: (await member.status())["role"] for index, member in sheep.members.items()}

        assert roles == {0: "follower", 1: "follower", 2: "voter", 3: "voter", 4: "voter"}
        assert [member.lost for member in members] == [None] * 5
        assert_one_order(members, b"mark")


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("newcomer", ["connects", "is connected to"])
@pytest.mark.parametrize("role", ["voter", "follower"])
async def test_leader_that_one_has_not_heard_of(herd, monkeypatch, role, newcomer):
    """A member misses that another one becomes a voter, and that one leads: it catches up and stays a member."""
    monkeypatch.setitem(globals(), "TIMEOUT_S", 300.0)  # no heartbeats or expired sessions hide the fault
    async with herd(5) as sheep:
        # Of two voters the one with the greater address connects.
        sheep.addresses.sort(reverse=newcomer != "connects")
        sheep.voters = tuple(sheep.addresses[:3])
        await sheep.all(0, 1, 2)
        await sheep.all(3, 4)
        members = list(sheep.members.values())
        leader = await sheep.leader()
        deaf = (leader + 1) % 3 if role == "voter" else 3
        log = sheep.members[deaf].session._running._log
        transport = log._SyncObj__transport
        hear = transport._onMessageReceivedCallback
        log._SyncObj__generateRaftTimeout = lambda: math.inf  # an election might choose another leader
        await settle(members, b"all have all")  # of what was before, a new voter can give only a snapshot
        transport.setOnMessageReceivedCallback(lambda *_: None)

        await sheep.replace(leader, None, 4)
        with anyio.fail_after(PATIENCE_S):
            while (leads := (await sheep.members[4].status())["leader"]) != sheep.addresses[4]:
                if leads is not None:
                    await anyio.to_thread.run_sync(_command, leads, Keyring(SECRET), ["transfer", sheep.addresses[4]])
                await anyio.sleep(0.2)
        assert sheep.addresses[4] not in log.voters.addresses
        transport.setOnMessageReceivedCallback(hear)

        with anyio.fail_after(PATIENCE_S):
            while sheep.addresses[4] not in log.voters.addresses:
                await anyio.sleep(0.05)
        await settle(members, b"mark")
        assert [member.lost for member in members] == [None] * 5
        assert_one_order(members, b"mark")
        assert not log._guests and sheep.addresses[4] in {node.id for node in log.otherNodes}
