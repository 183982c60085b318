"""dog beside hosts that do not answer."""

from __future__ import annotations

import socket
import threading

import pytest
from clusters import NODES, Cluster
from replay import run_dog

from sheepdog.client.connection import ConnectError


@pytest.mark.parametrize("words", ["node info", "node md info -A", "node recovery"])
def test_dead_hosts_are_waited_for_together(words: str) -> None:
    """A command that asks every node tries them at the same moment, and each of the dead ones once."""
    cluster = Cluster()
    together = threading.Barrier(len(NODES), timeout=20)
    tried: list[str] = []

    def connect(address: str) -> socket.socket:
        if address.startswith("127."):
            return cluster.sheep.connect(address)
        tried.append(address)
        together.wait()  # an attempt ends when all are under way; one after the other, this breaks
        raise ConnectError(f"failed to connect to {address}: Connection timed out") from TimeoutError()

    outcome = run_dog(words.split(), connect=connect)

    assert sorted(tried) == ["10.0.0.4:7000", "10.0.0.5:7000", "[2001:db8::9]:7000"]
    assert outcome.stderr.startswith("failed to connect to 10.0.0.4:7000: Connection timed out\n")
    assert outcome.code != 0


def test_health_ends_when_a_request_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """The contacted sheep accepts the connection and never answers. Monitoring gets an exit code anyway."""
    monkeypatch.setattr("sheepdog_cli.dog.cluster.health.STALL_S", 0.1)
    ours, its = socket.socketpair()

    with its:
        outcome = run_dog(["cluster", "health"], connect=lambda _: ours)

    assert outcome.code == 2 and "Failed to get node list" in outcome.stderr
