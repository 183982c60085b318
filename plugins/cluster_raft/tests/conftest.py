"""Raft servers on free loopback ports."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from sheepdog.testing.processes.services import (
    hold_ports,
    no_hang,  # noqa: F401  a fixture for all tests here
)
from sheepdog_cluster_raft.options import RaftOptions
from sheepdog_cluster_raft.server import Server

# Checks of the kit that wait for a session to expire. ./check keeps test_kill and test_early_return.
SLOW = {"test_two_die", "test_return_after_death", "test_dead_cluster", "test_long_pause", "test_majority_lost"}
# The event loop matters where a call is cancelled or fails, and where events cross from the server's thread.
ON_TRIO = {
    "test_one_order", "test_join_cancelled", "test_broadcast_cancelled", "test_events_survive_cancellation",
    "test_body_raises", "test_session_after_leave", "test_nobody_there",
}  # fmt: skip


def pytest_itemcollected(item: pytest.Function) -> None:
    if item.path.name == "test_raft.py" and item.originalname in SLOW:
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    kit = Path(__file__).with_name("test_raft.py")
    items[:] = [item for item in items if item.path != kit or "[trio]" not in item.name or item.originalname in ON_TRIO]


SECRET = "for tests"


class Voters:
    """Servers without members."""

    secret = SECRET

    def __init__(self, directory: Path, stack: ExitStack, count: int = 3) -> None:
        self.addresses = tuple(f"127.0.0.1:{port}" for port in hold_ports(count, stack))
        self.directory = directory
        self.servers: dict[int, Server] = {}
        directory.mkdir(parents=True)
        self.secret_file = directory / "secret"
        self.secret_file.write_text(f"{SECRET}\n")

    @property
    def text(self) -> str:
        """Options of a member that follows."""
        return f"{','.join(self.addresses)},self=none,password-file={self.secret_file}"

    def options(self, index: int) -> RaftOptions:
        options = RaftOptions(self.addresses, SECRET, self.addresses[index], str(self.directory / str(index)))
        if len(self.addresses) == 1:  # no other node can stand for election
            options = replace(options, election_s=0.05)
        return options

    def start(self, *indexes: int) -> None:
        for index in indexes:
            self.servers[index] = Server(self.options(index))
            self.servers[index].start()

    def wait(self) -> None:
        """There is a leader."""
        deadline_s = time.monotonic() + 30
        while not any(server.status()["leader"] for server in self.servers.values()):
            assert time.monotonic() < deadline_s, "no leader was elected"
            time.sleep(0.02)

    def stop(self, *indexes: int) -> None:
        for index in indexes:
            self.servers.pop(index).stop()


@pytest.fixture
def ports() -> Iterator[ExitStack]:
    """What is put on it lasts as long as the test."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def make_voters():
    """Makes groups of voters below a directory; they have stopped when the test ends."""
    made: list[Voters] = []
    with ExitStack() as stack:

        def make(directory: Path, count: int = 3) -> Voters:
            voters = Voters(directory, stack, count)
            made.append(voters)
            voters.start(*range(count))
            voters.wait()
            return voters

        yield make
        for voters in made:
            for index in list(voters.servers):
                voters.stop(index)


@pytest.fixture
def voters(tmp_path, make_voters):
    return make_voters(tmp_path / "voters")
