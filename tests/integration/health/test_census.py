"""``dog cluster census``, ``dog vdi info`` and the space checks, on a real cluster."""

import json
import random

import pytest

from sheepdog.model.ids import REPLICA, inode_oid
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20
DATA = random.Random(1).randbytes(4 * MiB)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The volume ``a``, its snapshot ``base``, and the clone ``b``."""
    with SheepCluster(3, base=tmp_path_factory.mktemp("census"), setup="init", store="plain", redundancy="3") as made:
        made.format()
        made.dog("vdi", "create", "-z", "20", "a", "8M")
        made.dog("vdi", "write", "a", "0", str(len(DATA)), input=DATA)
        made.dog("vdi", "snapshot", "-s", "base", "a")
        made.dog("vdi", "clone", "-s", "base", "a", "b")
        yield made


def say(cluster, line, code=0):
    done = cluster.dog(*line.split(), check=False)
    assert done.returncode == code, done
    return (done.stdout + done.stderr).decode()


def test_census(cluster):
    """All commands show the same count."""
    assert say(cluster, "cluster census") == "7 objects, all complete.\n"
    assert [line.split()[-1] for line in say(cluster, "cluster census --all").splitlines()[3:]] == ["a@1", "a", "b"]
    assert say(cluster, "cluster census -r") == "7 0 0 0 total\n"
    assert "7 objects, all complete" in say(cluster, "cluster df")
    assert json.loads(say(cluster, "cluster health --json"))["objects"]["complete"] == 7


def test_dry_runs(cluster):
    """A dry run tells the space and changes nothing, and work that cannot fit is refused."""
    before = say(cluster, "vdi list -r")
    assert "about 6.0 MB" in say(cluster, "vdi move a --copies 2:1 --dry-run")
    assert "about 12 MB" in say(cluster, "vdi clone -n -s base a c --dry-run")
    assert "Nothing was changed" in say(cluster, "vdi flatten b --dry-run")
    assert "need 3 zones" in say(cluster, f"node drain {cluster.address(2)} --dry-run", 1)
    assert say(cluster, "vdi move a --cancel") == "a is not being moved.\n"
    assert say(cluster, "vdi flatten b --cancel") == "b is not being flattened.\n"
    assert say(cluster, "vdi list -r") == before

    for options in ("", "-c 2:1"):
        assert "--no-space-check" in say(cluster, f"vdi create -P {options} huge 4T", 1)
    say(cluster, "vdi create huge 4T")
    say(cluster, "vdi snapshot -s empty huge")
    assert "--no-space-check" in say(cluster, "vdi clone -P -s empty huge full", 1)
    say(cluster, "vdi delete -s empty huge")
    say(cluster, "vdi delete huge")


def test_cancel_a_move(cluster):
    """A move that cannot finish is undone."""
    say(cluster, "vdi create -c 2 slow 8M")
    cluster.dog("vdi", "write", "slow", "0", str(len(DATA)), input=DATA)
    say(cluster, "cluster recover disable")
    say(cluster, "vdi move slow --copies 3 --no-wait")
    assert "move of slow" in say(cluster, "vdi info slow")
    assert "The move is cancelled" in say(cluster, "vdi move slow --cancel --no-wait")
    say(cluster, "cluster recover enable")

    wait_until(lambda: not json.loads(say(cluster, "vdi info slow --json"))["jobs"], "the way back", timeout_s=60)
    assert list(json.loads(say(cluster, "vdi info slow --json"))["redundancies"]) == ["2"]
    assert cluster.dog("vdi", "read", "slow", "0", str(len(DATA))).stdout == DATA


def test_clone_of_a_moved_volume(cluster):
    """The clone shows the redundancy that its objects really have, and a check judges them by that."""
    say(cluster, "vdi move a --copies 2:1")
    shown = say(cluster, "vdi info b")
    assert "Redundancy    3, but 4 objects with 2:1\n" in shown and "Parent        snapshot 1 of a\n" in shown
    assert not cluster.dog("vdi", "check", "b").stderr
    assert "there is no volume absent" in say(cluster, "vdi info absent", 1)


def test_dry_runs_of_restores(cluster, tmp_path):
    """Restores from a backup and from a cluster snapshot tell their space, and store nothing."""
    say(cluster, f"backup run {tmp_path}/backups a")
    say(cluster, f"cluster snapshot save all {tmp_path}/saved a")
    before = say(cluster, "vdi list -r")
    assert "This would store" in say(cluster, f"backup restore {tmp_path}/backups a --as again --dry-run")
    assert "This would store" in say(cluster, f"cluster snapshot load all {tmp_path}/saved --dry-run")
    assert "This would store" in say(cluster, "cluster thin convert --dry-run")
    assert say(cluster, "vdi list -r") == before


def test_dead_host(cluster):
    """The census names the volumes that a dead host leaves degraded or unreadable, and a check fails on the latter."""
    say(cluster, "vdi create -z 20 -c 1 single 32M")
    cluster.dog("vdi", "write", "single", input=DATA * 8)
    placed = json.loads(say(cluster, "vdi info single --json"))["volume"]["vid"]
    (inode_node,) = cluster.census()[inode_oid(placed), REPLICA]
    cluster.kill((inode_node + 1) % 3)
    cluster.wait_members()

    rows = {row[-1]: row for row in map(str.split, say(cluster, "cluster census -r", 2).splitlines())}
    assert rows["b"][:4] == ["0", "0", "5", "0"] and int(rows["single"][3]) > 0
    assert "cannot be read: single" in say(cluster, "cluster health", 2)
    say(cluster, "vdi check single", 1)
