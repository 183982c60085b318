"""A cluster that release 1.1.0 has set up is upgraded host by host, as docs/upgrade.md describes, under load."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from sheepdog.testing.processes import network
from sheepdog.testing.processes.services import missing_service

from .hosts import Hosts
from .upgrades import guests, install_release, restart_with, upgrade

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

VOLUMES = {0: "copies", 1: "coded", 2: "clone"}


@pytest.fixture
def released(tmp_path: Path) -> Path:
    return install_release("1.1.0", tmp_path / "released")


@pytest.fixture
def hosts(tmp_path: Path, released: Path) -> Iterator[Hosts]:
    if (reason := network.why_not()) is not None:
        missing_service(reason)
    with network.Network(3) as net, Hosts(net, tmp_path) as made:
        made.programs = dict.fromkeys(made.all, released)
        made.set_up("3")
        made.must(0, "dog", "vdi", "create", "-z", "20", "copies", "16M")
        made.must(0, "dog", "vdi", "create", "-z", "20", "-c", "2:1", "coded", "16M")
        made.must(0, "dog", "vdi", "snapshot", "-s", "empty", "copies")
        made.must(0, "dog", "vdi", "clone", "-s", "empty", "copies", "clone")
        yield made


def refusal(hosts: Hosts, *words: str) -> str:
    done = hosts.run(0, "dog", *words)
    assert done.returncode, done
    return done.stderr


def test_upgrade_from_1_1_0(hosts: Hosts, released: Path) -> None:
    """No guest sees an error. A host can go back until the operator finishes the upgrade, and not afterwards."""
    with guests(hosts, VOLUMES):
        restart_with(hosts, 0)
        hosts.must(0, "dog", "vdi", "snapshot", "-s", "mixed", "clone")
        check_mixed(hosts)
        restart_with(hosts, 0, released)
        for host in (2, 1):
            restart_with(hosts, host)
        upgrade(hosts, hosts.all)
        hosts.must(1, "dog", "vdi", "attach", "coded", hosts.network.host(1))
        hosts.must(0, "dog", "cluster", "thin", "convert", "-f")
    hosts.must(0, "dog", "cluster", "check", "--dry-run")


def check_mixed(hosts: Hosts) -> None:
    """Only host 0 is new. Its dog gets the same answer through an old node."""
    shown = hosts.must(0, "dog", "cluster", "versions")
    assert shown.count("lacks attachments") == 2 and "Going back:    possible" in shown
    assert hosts.must(0, "dog", "cluster", "versions", "-a", hosts.network.host(1)) == shown
    assert f"restart {hosts.network.host(1)}:7000, " in refusal(hosts, "cluster", "finish-upgrade", "-f")
    assert f"restart {hosts.network.host(1)}:7000, " in refusal(hosts, "cluster", "thin", "convert", "-f")
    assert "dog cluster finish-upgrade" in refusal(hosts, "vdi", "attach", "copies", hosts.network.host(0))


def test_the_released_dog_with_overlays(hosts: Hosts, released: Path) -> None:
    """It reads a clone that has overlays, sees that the clone has changed, and deletes it."""
    upgrade(hosts, hosts.all)
    hosts.must(0, "dog", "cluster", "thin", "convert", "-f")

    def write(name: str, data: bytes) -> None:
        with hosts.nbd(0) as client:
            client.go(name)
            for index in range(8):
                client.write(index << 20, data)

    write("copies", b"template")
    hosts.must(0, "dog", "vdi", "snapshot", "-s", "base", "copies")
    hosts.must(0, "dog", "vdi", "clone", "-s", "base", "copies", "guest")
    write("guest", b"name")
    entries = json.loads(hosts.must(0, "dog", "vdi", "object", "map", "--json", "guest"))
    assert int(entries[7]["vid"], 16) >> 24

    hosts.programs[0] = released
    hosts.must(0, "dog", "vdi", "snapshot", "-R", "-s", "changed", "guest")
    assert hosts.must(0, "dog", "vdi", "read", "-s", "changed", "guest", "7M", "8") == "namelate"
    hosts.must(0, "dog", "vdi", "delete", "guest")
    hosts.must(0, "dog", "vdi", "delete", "-s", "changed", "guest")
    assert hosts.must(0, "dog", "vdi", "read", "copies", "7M", "8") == "template"


def test_no_way_back_after_the_confirmation(hosts: Hosts, released: Path) -> None:
    """All hosts being new is not enough for a feature. Once it is on, the cluster refuses the old release."""
    for host in hosts.all:
        restart_with(hosts, host)
    assert "Next step:     dog cluster finish-upgrade" in hosts.must(0, "dog", "cluster", "versions")
    assert "dog cluster finish-upgrade" in refusal(hosts, "vdi", "attach", "copies", hosts.network.host(0))
    hosts.must(0, "dog", "cluster", "finish-upgrade", "-f")
    assert not json.loads(hosts.must(1, "dog", "cluster", "versions", "--json"))["can_go_back"]

    hosts.send(2, signal.SIGTERM)
    hosts.wait_exit(2)
    hosts.programs[2] = released
    hosts.start(2)
    hosts.wait_exit(2)

    assert any("which this release does not know; upgrade the sheep" in log.read_text() for log in hosts.logs(2))
