"""A cluster of release 1.5 is upgraded host by host, and an older one while it is stopped (docs/upgrade.md)."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from .hosts import Hosts, empty_hosts, wait_for
from .upgrades import guests, install_release, restart_with, upgrade_stopped

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

MEMBERS = range(3)
DATA = "data" * (2 << 20)
VOLUMES = {0: "copies", 1: "coded", 2: "clone"}
SETTINGS = (
    "vdi label copies team=web", "vdi limit copies --iops 5000", "vdi schedule coded --daily 7 --skip-missed",
    "token create kept --prefix co", "token create revoked", "token revoke revoked", "cluster revoke -f --name thief",
    "vdi trash keep 7d", "vdi create --label was=here binned 4M", "vdi delete binned",
)  # fmt: skip
LISTINGS = ("vdi label copies", "vdi limit copies", "vdi attachments", "token list", "vdi trash list", "vdi trash keep")


@pytest.fixture
def released(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    return install_release(request.param, tmp_path / "released")


@pytest.fixture
def hosts(tmp_path: Path, released: Path) -> Iterator[Hosts]:
    """Three hosts of that release form a cluster. A fourth has the checkout, and has not joined."""
    with empty_hosts(4, tmp_path) as made:
        made.programs = dict.fromkeys(MEMBERS, released)
        made.set_up("3", len(MEMBERS))
        yield made


def dog(hosts: Hosts, command: str, host: int = 1) -> str:
    return hosts.must(host, "dog", *command.split())


def make_volumes(hosts: Hosts) -> None:
    for command in ("create -z 20 copies 16M", "create -z 20 -c 2:1 coded 16M", "snapshot -s empty copies"):
        dog(hosts, f"vdi {command}")
    dog(hosts, "vdi clone -s empty copies clone")


def make_settings(hosts: Hosts) -> None:
    for command in (*SETTINGS, f"vdi attach coded {hosts.network.host(1)}"):
        dog(hosts, command)


def check_settings(hosts: Hosts, host: int) -> None:
    found = "".join(dog(hosts, command, host) for command in LISTINGS)
    found += str([one["keep"] for one in json.loads(dog(hosts, "vdi schedule list --json", host))])
    assert all(word in found for word in ("team=web", "5000", "exclusive", "kept", "binned", "'daily': 7")), found
    assert "revoked" not in found


def former_files(hosts: Hosts) -> list[Path]:
    return [path for name in ("settings", "volumes.known") for path in hosts.base.glob(f"host*/data/{name}")]


def is_refused(hosts: Hosts, host: int, why: str) -> bool:
    hosts.start(host)
    hosts.wait_exit(host)
    return any(why in log.read_text() for log in hosts.logs(host))


@pytest.mark.parametrize("released", ["1.5.0"], indirect=True)
@pytest.mark.parametrize("first", ["member", "newcomer", "outage"])
def test_classic_cluster_with_features_off(hosts: Hosts, released: Path, first: str) -> None:
    """The first new node switches them on. No guest sees an error, no setting is lost, and a host can go back."""
    dog(hosts, "cluster format -f -c 3")
    make_volumes(hosts)
    make_settings(hosts)
    assert "metadata" not in json.loads(dog(hosts, "cluster versions --json"))["on"] and former_files(hosts)
    new, members = (3, 4) if first == "newcomer" else (0, 3)

    with guests(hosts, VOLUMES):
        if first == "member":
            restart_with(hosts, new, members=members)
        elif first == "newcomer":
            hosts.join(new)
        else:
            hosts.stop(*MEMBERS)
            del hosts.programs[new]
            for host in (2, 0, 1):
                hosts.start(host)
        hosts.wait_healthy(members, asked=new)
        for host in (new, 1):
            check_settings(hosts, host)
        wait_for(lambda: not former_files(hosts), "the former files to go")
        assert "Going back:    possible" in dog(hosts, "cluster versions", new)
        dog(hosts, "vdi snapshot -s mixed clone", new)
        restart_with(hosts, new, released, members=members)

    check_settings(hosts, new)
    dog(hosts, "cluster check --dry-run")


@pytest.mark.parametrize("released", ["1.1.0", "1.4.0"], indirect=True)
def test_older_releases_stop_once(hosts: Hosts, released: Path) -> None:
    """A new node does not run beside them, and says so. Afterwards the cluster refuses an old one, and can be thin."""
    make_volumes(hosts)
    with guests(hosts, VOLUMES):
        pass
    images = {name: hosts.image(host, name) for host, name in VOLUMES.items()}
    hosts.stop(2, number=signal.SIGTERM)
    del hosts.programs[2]
    assert is_refused(hosts, 2, "upgrade all hosts to 1.5 first, or stop the cluster and upgrade them together")

    upgrade_stopped(hosts, MEMBERS)

    dog(hosts, "cluster thin convert -f")
    assert {name: hosts.image(host, name) for host, name in VOLUMES.items()} == images
    dog(hosts, "cluster check --dry-run")
    hosts.programs[3] = released
    joined = hosts.run(3, "sheep", "join", hosts.token, *hosts.setup_options(3))
    assert joined.returncode and "this sheep runs a release before 1.5" in joined.stdout + joined.stderr


@pytest.mark.parametrize("released", ["1.2"], indirect=True)
def test_settings_become_tables(hosts: Hosts) -> None:
    """A move is under way, and one host has missed the last change."""
    make_volumes(hosts)
    make_settings(hosts)
    hosts.run(1, "dog", "vdi", "write", "copies", "0", str(len(DATA)), stdin=DATA).check_returncode()
    dog(hosts, "vdi snapshot -s full copies")
    dog(hosts, "cluster recover disable")  # holds up the move of a snapshot that has objects
    dog(hosts, "vdi move copies -c 2:1 --no-wait")
    hosts.stop(0, number=signal.SIGTERM)
    dog(hosts, "vdi label clone made=last")
    hosts.stop(1, 2, number=signal.SIGTERM)

    hosts.programs = {}
    for host in MEMBERS:
        (hosts.base / f"host{host}/data/access").unlink()  # only the table has the revocation now
        hosts.start(host)
    wait_for(lambda: not hosts.run(1, "dog", "cluster", "recover", "enable").returncode, "the cluster to run")

    assert not former_files(hosts) and dog(hosts, "vdi label clone", 0) == "made=last\n"
    (move,) = (job for job in json.loads(dog(hosts, "cluster jobs --all --json")) if job["id"].startswith("move-"))
    dog(hosts, f"cluster jobs --wait {move['id']}")
    check_settings(hosts, 0)
    assert dog(hosts, f"vdi read -s full copies 0 {len(DATA)}") == DATA
    assert "thief" in (hosts.base / "host2/data/access").read_text(errors="replace")
    dog(hosts, "vdi trash restore binned")
    assert dog(hosts, "vdi label binned") == "was=here\n"
