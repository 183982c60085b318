"""A cluster that an earlier release has set up is upgraded host by host, as docs/upgrade.md describes, under load."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from .hosts import Hosts, empty_hosts, wait_for
from .upgrades import guests, install_release, restart_with, upgrade

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

VOLUMES = {0: "copies", 1: "coded", 2: "clone"}


@pytest.fixture
def released(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    return install_release(getattr(request, "param", "1.1.0"), tmp_path / "released")


@pytest.fixture
def hosts(tmp_path: Path, released: Path) -> Iterator[Hosts]:
    with empty_hosts(3, tmp_path) as made:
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


def test_shortest_upgrade_from_1_1_0(hosts: Hosts) -> None:
    """No guest sees an error while the hosts restart with the new release, and the cluster becomes thin."""
    with guests(hosts, {1: "coded", 2: "clone"}):
        upgrade(hosts, hosts.all)
        hosts.must(0, "dog", "cluster", "thin", "convert", "-f")
    hosts.must(0, "dog", "cluster", "check", "--dry-run")


def test_upgrade_from_1_1_0(hosts: Hosts, released: Path) -> None:
    """No guest sees an error. A host can go back until the operator finishes the upgrade, and not afterwards."""
    with guests(hosts, VOLUMES):
        restart_with(hosts, 0)
        hosts.must(0, "dog", "vdi", "snapshot", "-s", "mixed", "clone")
        check_mixed(hosts)
        restart_with(hosts, 0, released)
        for host in (2, 1, 0):
            restart_with(hosts, host)
        finish(hosts)
        check_no_way_back(hosts, released)
        hosts.must(1, "dog", "vdi", "attach", "coded", hosts.network.host(1))
        hosts.must(0, "dog", "cluster", "thin", "convert", "-f")
    hosts.must(0, "dog", "cluster", "check", "--dry-run")
    check_released_dog_with_overlays(hosts, released)


def check_mixed(hosts: Hosts) -> None:
    """Only host 0 is new. Its dog gets the same answer through an old node."""
    shown = hosts.must(0, "dog", "cluster", "versions")
    assert shown.count("lacks attachments") == 2 and "Going back:    possible" in shown
    assert hosts.must(0, "dog", "cluster", "versions", "-a", hosts.network.host(1)) == shown
    assert f"restart {hosts.network.host(1)}:7000, " in refusal(hosts, "cluster", "finish-upgrade", "-f")
    assert f"restart {hosts.network.host(1)}:7000, " in refusal(hosts, "cluster", "thin", "convert", "-f")
    assert "dog cluster finish-upgrade" in refusal(hosts, "vdi", "attach", "copies", hosts.network.host(0))


def finish(hosts: Hosts) -> None:
    """All hosts being new is not enough for a feature."""
    assert "Next step:     dog cluster finish-upgrade" in hosts.must(0, "dog", "cluster", "versions")
    assert "dog cluster finish-upgrade" in refusal(hosts, "vdi", "attach", "copies", hosts.network.host(0))
    assert "The upgrade is finished." in hosts.must(0, "dog", "cluster", "finish-upgrade", "-f")
    versions = "dog", "cluster", "versions", "--json"
    wait_for(lambda: not json.loads(hosts.must(1, *versions))["can_go_back"], "another host to learn of it")


def check_no_way_back(hosts: Hosts, released: Path) -> None:
    """The cluster refuses the old release, and takes the host back with the new one."""
    hosts.stop(2, number=signal.SIGTERM)
    hosts.programs[2] = released
    hosts.start(2)
    hosts.wait_exit(2)
    assert any("which this release does not know; upgrade the sheep" in log.read_text() for log in hosts.logs(2))
    del hosts.programs[2]
    hosts.start(2)
    hosts.wait_healthy(asked=2)


def check_released_dog_with_overlays(hosts: Hosts, released: Path) -> None:
    """It reads a clone that has overlays, sees that the clone has changed, and deletes it."""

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


SETTINGS = (
    "vdi label copies team=web", "vdi limit copies --iops 5000", "vdi schedule coded --daily 7 --skip-missed",
    "token create kept --prefix co", "token create revoked", "token revoke revoked", "cluster revoke -f --name thief",
    "vdi trash keep 7d", "vdi create --label was=here binned 4M", "vdi delete binned",
)  # fmt: skip
LISTINGS = ("vdi label copies", "vdi limit copies", "vdi attachments", "token list", "vdi trash list", "vdi trash keep")


@pytest.mark.parametrize("released", ["1.2"], indirect=True)
def test_upgrade_from_1_2_keeps_the_settings(hosts: Hosts, tmp_path: Path) -> None:
    """They become tables while guests run and a move is under way, and are the same after an outage."""

    def dog(command: str, host: int = 1) -> str:
        return hosts.must(host, "dog", *command.split())

    def succeeds(command: str) -> bool:
        return not hosts.run(1, "dog", *command.split()).returncode

    def settings() -> str:
        return "".join(map(dog, LISTINGS)) + str([one["keep"] for one in json.loads(dog("vdi schedule list --json"))])

    for command in (*SETTINGS, f"vdi attach coded {hosts.network.host(1)}"):
        dog(command)
    with guests(hosts, VOLUMES):
        for host in (1, 2):
            restart_with(hosts, host)
        before = settings()
        assert all(word in before for word in ("team=web", "5000", "exclusive", "kept", "binned", "'daily': 7"))
        assert "revoked" not in before
        dog("cluster recover disable")  # holds the move up
        dog("vdi move copies -c 2:1 --no-wait", host=0)
        hosts.stop(0, number=signal.SIGTERM)
        del hosts.programs[0]
        hosts.start(0)
        wait_for(lambda: hosts.is_member(0, asked=1), "the last host")
        wait_for(lambda: succeeds("cluster finish-upgrade -f"), "the upgrade")
        assert settings() == before and "move of copies" in dog("cluster jobs")
    wait_for(lambda: len(list(tmp_path.glob("host*/data/metadata"))) == 3, "the tables on every host")
    wait_for(lambda: not list(tmp_path.glob("host*/data/settings")), "the former files to go")

    hosts.stop(*hosts.all)
    for host in hosts.all:
        (tmp_path / f"host{host}/data/access").unlink()  # only the table has the revocation now
        (tmp_path / f"host{host}/data/copies/access").unlink(missing_ok=True)
        hosts.start(host)
    wait_for(lambda: succeeds("cluster recover enable"), "the cluster to run")
    (move,) = (job for job in json.loads(dog("cluster jobs --all --json")) if job["id"].startswith("move-"))
    dog(f"cluster jobs --wait {move['id']}")
    assert settings() == before and "thief" in (tmp_path / "host2/data/access").read_text(errors="replace")
    dog("vdi trash restore binned")
    assert dog("vdi label binned") == "was=here\n"
