"""Two hosts with a witness, and the restoration of a lost quorum, with the programs that operators use."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from sheepdog.errors import SheepdogError
from sheepdog.testing.processes import network
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

from .hosts import Hosts
from .upgrades import WAIT_S, guests

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    if (reason := network.why_not()) is not None:
        missing_service(reason)
    with network.Network(request.param) as net, Hosts(net, tmp_path) as made:
        yield made


def kill(hosts: Hosts, *numbers: int) -> None:
    for host in numbers:
        hosts.send(host, signal.SIGKILL)
    for host in numbers:
        hosts.wait_exit(host)


def wait_health(hosts: Hosts, host: int, text: str) -> None:
    wait_until(lambda: text in hosts.run(host, "dog", "cluster", "health").stdout, text, timeout_s=WAIT_S)


@pytest.mark.parametrize("hosts", [3], indirect=True)
def test_witness(hosts: Hosts) -> None:
    """The guest of one host outlasts the other host. That one returns alone, and waits instead of serving old data."""
    hosts.witness = 2
    hosts.set_up("2")
    hosts.must(0, "dog", "vdi", "create", "vm", "8M")
    wait_until(hosts.healthy, "a healthy cluster", timeout_s=WAIT_S)
    with guests(hosts, {1: "vm"}):
        kill(hosts, 0)
    written = hosts.image(1, "vm")

    hosts.send(1, signal.SIGTERM)
    hosts.wait_exit(1)
    hosts.start(0)
    wait_health(hosts, 0, "stored in epoch")
    with pytest.raises(SheepdogError):
        hosts.image(0, "vm")

    hosts.start(1)
    wait_until(hosts.healthy, "a healthy cluster", timeout_s=WAIT_S)
    assert hosts.image(0, "vm") == written


@pytest.mark.parametrize("hosts", [5], indirect=True)
def test_restore_quorum(hosts: Hosts) -> None:
    """Three of five voters are lost. The other two go on, also after a restart, and a lost one can return."""
    hosts.set_up("3")
    hosts.must(0, "dog", "vdi", "create", "-c", "5", "--label", "kept=yes", "vm", "8M")
    with guests(hosts, {0: "vm"}):
        assert "has a quorum" in hosts.must(3, "dog", "cluster", "restore-quorum")
    written = hosts.image(0, "vm")
    kill(hosts, 0, 1, 2)
    for host in (3, 4):
        wait_health(hosts, host, "broken")

    said = hosts.must(3, "dog", "cluster", "restore-quorum", "--dry-run")
    assert "Data may be lost: volumes with 3 copies" in said and f"Lost:       {hosts.network.host(0)}:7000, " in said
    assert "The cluster is running." in hosts.must(3, "dog", "cluster", "restore-quorum", "--force")
    assert hosts.image(4, "vm") == written
    hosts.must(4, "dog", "node", "remove", "--lost", "--force", hosts.network.host(0))

    kill(hosts, 3, 4)
    for host in (4, 3, 1):
        hosts.start(host)
    wait_until(lambda: hosts.is_member(1, asked=4), "the return of a former voter", timeout_s=WAIT_S)
    wait_until(lambda: not hosts.run(1, "dog", "vdi", "list").returncode, "the cluster to run", timeout_s=WAIT_S)
    hosts.must(3, "dog", "cluster", "add-voter", f"{hosts.network.host(1)}:7100")
    (volume,) = json.loads(hosts.must(1, "dog", "vdi", "list", "--json"))
    assert volume["labels"] == {"kept": "yes"} and hosts.image(1, "vm") == written
