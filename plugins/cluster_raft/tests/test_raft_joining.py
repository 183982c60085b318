"""Who is asked which sheep vote, by those who come, and what else is at such an address."""

from __future__ import annotations

import logging
import socket
import struct
import threading
from contextlib import ExitStack
from dataclasses import replace

import anyio
import pytest

from sheepdog.api import ClusterUnavailable, ConfigError, Node, NodeId
from sheepdog.testing.kits.cluster import PATIENCE_S, assert_one_order, kit_node, payloads, settle
from sheepdog.testing.kits.cluster_worker import SessionMember
from sheepdog.testing.processes.services import hold_ports
from sheepdog_cluster_raft.asking import Answer, ask, ask_voters, placed_among
from sheepdog_cluster_raft.driver import RaftDriver
from sheepdog_cluster_raft.followed import read_followed
from sheepdog_cluster_raft.keyring import Keyring
from sheepdog_cluster_raft.options import RaftOptions
from sheepdog_cluster_raft.server import Server
from sheepdog_cluster_raft.voters import Voters

SECRET = "for tests"
ABC = ["a:1", "b:1", "c:1"]


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def voter(tmp_path, make_voters):
    """A cluster with a single voter, which stands in for all where their number does not matter."""
    return make_voters(tmp_path / "voter", 1)


def listed(voters, address: str) -> RaftDriver:
    """A sheep that is in the list behind the voters, with that address."""
    peers = (*voters.addresses, address)
    return RaftDriver(RaftOptions(peers, SECRET, address, voters_max=len(voters.addresses), timeout_s=10))


def newcomer(*peers: str, secret: str = SECRET, connect_s: float = 10.0) -> RaftDriver:
    return RaftDriver(RaftOptions(peers, secret, "none", timeout_s=10, connect_timeout_s=connect_s))


async def until_answers(address: str) -> list[str]:
    """What the member there knows, as soon as one answers."""
    with anyio.fail_after(PATIENCE_S):
        while (answer := await anyio.to_thread.run_sync(ask, address, Keyring(SECRET))) is None:
            await anyio.sleep(0.02)
    return list(answer.voters.addresses)


# -- joining by any member --


@pytest.mark.anyio
async def test_by_a_voter(voters):
    """Who knows one voter of a running cluster learns the others from it, and does not need that one any more."""
    async with anyio.create_task_group() as tasks:
        member = SessionMember(kit_node(0))
        await member.start(tasks, newcomer(voters.addresses[1]), b"")
        await anyio.to_thread.run_sync(voters.stop, 1)
        await settle([member], b"mark")
        status = await member.status()
        tasks.cancel_scope.cancel()

    assert set(status["voters"].split(",")) == set(voters.addresses)


@pytest.mark.anyio
async def test_a_follower_remembers_the_voters(voters, tmp_path):
    """It joins after a restart, although the only server on its command line is gone."""
    given = RaftOptions((voters.addresses[1],), SECRET, "none", str(tmp_path / "follower"), timeout_s=10)
    for number in range(2):
        async with anyio.create_task_group() as tasks:
            member = SessionMember(kit_node(number))
            await member.start(tasks, RaftDriver(given), b"")
            await settle([member], b"mark")
            with anyio.fail_after(PATIENCE_S):
                while not read_followed(given):
                    await anyio.sleep(0.02)
            await member.leave()
            tasks.cancel_scope.cancel()
        if not number:
            await anyio.to_thread.run_sync(voters.stop, 1)

    assert set(read_followed(given)) == set(voters.addresses)
    assert read_followed(replace(given, peers=("other:1",))) == []
    path = tmp_path / "follower" / "followed"
    path.write_bytes(path.read_bytes().replace(b"127", b"128"))
    assert read_followed(given) == []


@pytest.mark.anyio
@pytest.mark.parametrize("mixed", [False, True])
async def test_by_a_follower(voters, ports, mixed):
    """Who knows only sheep that do not vote, or these among others that may be dead, learns from them who votes.

    What it learned it remembers: when its session ends it joins again, though that sheep is gone.
    """
    address, dead = (f"127.0.0.1:{port}" for port in hold_ports(2, ports))
    driver = newcomer(*((dead, address, voters.addresses[2]) if mixed else (address,)))
    async with anyio.create_task_group() as tasks:
        first, second = SessionMember(kit_node(0)), SessionMember(kit_node(1))
        await first.start(tasks, listed(voters, address), b"")
        await second.start(tasks, driver, b"")
        await settle([first, second], b"both")
        status = await second.status()
        await first.leave()
        if mixed:
            await anyio.to_thread.run_sync(voters.stop, 2)  # none of its configured servers is left
        await second.leave()
        again = SessionMember(kit_node(1))
        await again.start(tasks, driver, b"")
        await settle([again], b"mark")
        tasks.cancel_scope.cancel()

    assert payloads(first) == payloads(second) == [b"both"] and payloads(again) == [b"mark"]
    assert status["role"] == "follower" and set(status["voters"].split(",")) == set(voters.addresses)


@pytest.mark.anyio
async def test_not_in_the_list(voter, ports):
    """A sheep that is not in the list can be asked as well: at its own address, and the port of the others."""
    (port,) = hold_ports(1, ports)
    driver = RaftDriver(RaftOptions((f"127.0.0.9:{port}", *voter.addresses), SECRET, timeout_s=10))
    async with anyio.create_task_group() as tasks:
        first = SessionMember(Node(NodeId.of("127.0.0.2", 7000), 128, 0, 0))
        await first.start(tasks, driver, b"")
        second = SessionMember(kit_node(1))
        await second.start(tasks, newcomer(f"127.0.0.2:{port}"), b"")
        await settle([first, second], b"mark")
        status = await first.status()
        tasks.cancel_scope.cancel()

    assert (status["role"], status["answers_at"]) == ("follower", f"127.0.0.2:{port}")
    assert_one_order([first, second], b"mark")


@pytest.mark.anyio
async def test_ipv6(tmp_path, ports):
    """Addresses may be of IPv6, in brackets."""
    try:
        (port,) = hold_ports(1, ports, "::1")
    except OSError as error:
        pytest.skip(f"no IPv6 here: {error}")
    (tmp_path / "secret").write_text(SECRET)
    options = f"[::1]:{port},password-file={tmp_path}/secret"
    async with anyio.create_task_group() as tasks:
        first = SessionMember(Node(NodeId.of("::1", 7000), 128, 0, 0))
        await first.start(tasks, RaftDriver(RaftOptions.parse(options, str(tmp_path / "raft"))), b"")
        second = SessionMember(kit_node(1))
        await second.start(tasks, RaftDriver(RaftOptions.parse(options)), b"")
        await settle([first, second], b"mark")
        status = await first.status()
        tasks.cancel_scope.cancel()

    assert (status["role"], status["leader"]) == ("voter", f"::1:{port}")
    assert_one_order([first, second], b"mark")


@pytest.mark.anyio
async def test_follower_that_is_not_ready(voter, ports):
    """Who comes before the only sheep that it knows waits for it, as at a restart of all."""
    address = f"127.0.0.1:{hold_ports(1, ports)[0]}"
    async with anyio.create_task_group() as tasks:
        first, second = SessionMember(kit_node(0)), SessionMember(kit_node(1))
        async with anyio.create_task_group() as starting:
            starting.start_soon(second.start, tasks, newcomer(address), b"")
            await anyio.sleep(0.3)
            await first.start(tasks, listed(voter, address), b"")
        await settle([first, second], b"mark")
        tasks.cancel_scope.cancel()

    assert_one_order([first, second], b"mark")


@pytest.mark.anyio
async def test_wrong_secret(voter, ports):
    """A follower says nothing to who has another secret."""
    address = f"127.0.0.1:{hold_ports(1, ports)[0]}"
    async with anyio.create_task_group() as tasks:
        member = SessionMember(kit_node(0))
        await member.start(tasks, listed(voter, address), b"")
        assert await until_answers(address) == list(voter.addresses)
        with anyio.fail_after(PATIENCE_S), pytest.raises(ClusterUnavailable, match="same secret"):
            await SessionMember(kit_node(1)).start(tasks, newcomer(address, secret="guess", connect_s=1.0), b"")
        tasks.cancel_scope.cancel()

    assert len(member.seen) == 1


@pytest.mark.anyio
async def test_no_server(voter, ports):
    """A follower only answers who votes, and disconnects a server that treats it as a voter."""
    address = f"127.0.0.1:{hold_ports(1, ports)[0]}"
    async with anyio.create_task_group() as tasks:
        member = SessionMember(kit_node(0))
        await member.start(tasks, listed(voter, address), b"")
        await until_answers(address)
        mistaken = Server(RaftOptions((address,), SECRET, "none"))
        await anyio.to_thread.run_sync(mistaken.start)
        for _ in range(20):
            transport = member.session._server._log._SyncObj__transport
            assert not transport._readonlyNodes, "it has followers"
            await anyio.sleep(0.02)
        leader = mistaken.status()["leader"]
        await anyio.to_thread.run_sync(mistaken.stop)
        await settle([member], b"mark")
        tasks.cancel_scope.cancel()

    assert leader is None


@pytest.mark.anyio
async def test_taken_port(voter, ports, caplog):
    """A follower whose port is in use joins anyway, logs a warning, and answers as soon as the port is free."""
    (port,) = hold_ports(1, ports)
    with caplog.at_level(logging.WARNING), socket.create_server(("127.0.0.1", port)) as taken:
        address = f"127.0.0.1:{port}"
        async with anyio.create_task_group() as tasks:
            member = SessionMember(kit_node(0))
            await member.start(tasks, listed(voter, address), b"")
            await settle([member], b"mark")
            taken.close()
            answer = await until_answers(address)
            tasks.cancel_scope.cancel()

    assert f"cannot listen at {address}" in caplog.text
    assert answer == list(voter.addresses)


@pytest.mark.anyio
async def test_listens_again(voter):
    """The library closes its port when it cannot accept a connection, as without free descriptors; it comes back."""
    voter.servers[0]._log._SyncObj__transport._server.unbind()

    assert await until_answers(voter.addresses[0]) == list(voter.addresses)


# -- who votes, by hearsay --


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("known", "says", "lists"),
    [
        (["a:1"], {"a:1": ABC}, [ABC]),
        (["f:1"], {"f:1": ABC, "a:1": ABC, "c:1": ABC}, [ABC, ABC]),
        # what a follower knows may be old; voters know better
        (["f:1"], {"f:1": ABC, "b:1": ["a:2", "b:1", "c:1"]}, [["a:2", "b:1", "c:1"]]),
        # by another name
        (["10.0.0.1:1"], {"10.0.0.1:1": ABC, "a:1": ABC}, [ABC]),
        # a follower of a follower
        (["g:1"], {"g:1": ["f:1"], "f:1": ABC, "b:1": ABC}, [ABC]),
        # no voter is found
        (["f:1", "g:1"], {"f:1": ["g:1"], "g:1": ["f:1"]}, []),
        (["f:1"], {}, []),
    ],
)
async def test_hearsay(known, says, lists):
    """Only what voters say of themselves counts; what others say leads to them."""
    options = RaftOptions(tuple(known), SECRET, "none")

    def asked(address: str, _: str) -> Answer | None:
        return Answer(Voters(0, tuple(says[address]))) if address in says else None

    assert [list(answer.voters.addresses) for answer in await ask_voters(known, options, asked)] == lists


ABC_, ABD = Voters(0, ("10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1")), Voters(9, ("10.0.0.1:1", "10.0.0.2:1", "10.0.0.4:1"))


@pytest.mark.parametrize(
    ("own", "stored", "answers", "expected"),
    [
        # a cluster begins
        ("10.0.0.3:1", None, [], (True, ABC_)),
        ("10.0.0.3:1", None, [Answer(ABC_)], (True, ABC_)),
        ("10.0.0.5:1", None, [], None),
        ("10.0.0.5:1", None, [Answer(ABC_)], (False, ABC_)),
        # the power was off everywhere: what the log says counts, not the command line
        ("10.0.0.3:1", ABD, [], (False, ABD)),
        ("10.0.0.4:1", ABD, [], (True, ABD)),
        ("10.0.0.4:1", ABD, [Answer(ABC_)], (True, ABD)),
        ("10.0.0.3:1", ABC_, [Answer(ABD)], (False, ABD)),
        # who was replaced while it was away believes those who have a leader
        ("10.0.0.3:1", ABC_, [Answer(ABD, "10.0.0.1:1")], (False, ABD)),
        ("10.0.0.3:1", None, [Answer(ABD, "10.0.0.1:1")], (False, ABD)),
        ("10.0.0.3:1", ABC_, [Answer(ABC_), Answer(ABD, "10.0.0.1:1")], (False, ABD)),
        # and who took its place votes, with its disk or without
        ("10.0.0.4:1", ABD, [Answer(ABD, "10.0.0.1:1")], (True, ABD)),
        ("10.0.0.4:1", None, [Answer(ABD, "10.0.0.1:1")], (True, ABD)),
        # it was to take a place, but the others never agreed
        ("10.0.0.4:1", ABD, [Answer(ABC_, "10.0.0.1:1")], (False, ABC_)),
    ],
)
def test_place(own, stored, answers, expected):
    """Whether a sheep votes, and with whom, does not depend on what its command line says once a cluster has begun."""
    listed = own in ABC_.addresses
    options = RaftOptions(ABC_.addresses, SECRET, own if listed else "none", "/store", listen=None if listed else own)
    placed = placed_among(options, stored, answers)

    assert placed is None if expected is None else (placed.votes, placed.voters) == (expected[0], expected[1].addresses)
    assert placed is None or placed.answers_at == own


def test_different_lists():
    """A cluster that begins with different lists would be two, so it does not begin."""
    options = RaftOptions(("10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"), SECRET, "10.0.0.3:1", "/store")
    with pytest.raises(
        ClusterUnavailable,
        match=r"use 10\.0\.0\.1:1,10\.0\.0\.2:1,10\.0\.0\.4:1.*needs the same list on every sheep",
    ):
        placed_among(options, None, [Answer(Voters(0, ("10.0.0.1:1", "10.0.0.2:1", "10.0.0.4:1")))])


def test_no_place_for_a_vote():
    """Who is counted on and has nowhere to keep its vote does not join: the cluster would miss it unnoticed."""
    options = RaftOptions(("10.0.0.1:1",), SECRET, "none", listen="10.0.0.4:1")
    with pytest.raises(ConfigError, match=r"10\.0\.0\.4:1 is one of the raft voters and needs a directory"):
        placed_among(options, None, [Answer(ABD, "10.0.0.1:1")])


# -- an impostor --


class Impostor:
    """A server without the secret that sends endlessly to each client, and counts the bytes."""

    def __init__(self, stack: ExitStack) -> None:
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        stack.callback(self.listener.shutdown, socket.SHUT_RDWR)
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.sent: list[int] = []  # by each connection that has ended
        threading.Thread(target=self._serve, daemon=True).start()

    async def ended(self, count: int) -> None:
        """So many connections have ended."""
        with anyio.fail_after(PATIENCE_S):
            while len(self.sent) < count:
                await anyio.sleep(0.02)

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:
                return
            with connection:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 14)
                sent = 0
                try:
                    connection.sendall(struct.pack("=i", 1 << 30))
                    while sent < 1 << 27:
                        sent += connection.send(b"x" * (1 << 14))
                except OSError:
                    pass
                self.sent.append(sent)


@pytest.mark.anyio
async def test_impostor(ports):
    """A peer without the secret at the address of a member cannot make the server buffer what it sends."""
    impostor = Impostor(ports)
    follower = Server(RaftOptions((impostor.address,), SECRET, "none"))
    assert await anyio.to_thread.run_sync(ask, impostor.address, Keyring(SECRET)) is None
    await impostor.ended(1)
    await anyio.to_thread.run_sync(follower.start)
    await impostor.ended(2)
    await anyio.to_thread.run_sync(follower.stop)

    assert max(impostor.sent) < 1 << 20
