"""What the cluster sees to by itself, with real sheep, of which one dies at the wrong moment."""

import json
import time

import pytest
from scenes import MiB, out, refused, write
from thrift import wait_patiently

from sheepdog.model.schedule import Schedule, time_of
from sheepdog.testing.processes.cluster import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(3, redundancy="2")
    cluster.format()
    for name in ("db-1", "db-2", "web"):
        cluster.dog("vdi", "create", name, "4M")
    return cluster


def planned(cluster):
    return {one["name"]: one for one in json.loads(out(cluster, "vdi", "schedule", "list", "--json"))}


def made(cluster, name):
    """The volume's snapshots by schedule."""
    listed = json.loads(out(cluster, "vdi", "list", "--json", name))
    return [vdi["tag"] for vdi in listed if vdi["snapshot"] and time_of(vdi["tag"]) is not None]


def test_snapshots_and_a_death(cluster):
    """Each volume that a pattern means gets its snapshot, though the sheep that would make it dies; once, and old ones
    go. Schedules are listed with what was and what will be."""
    out(cluster, "vdi", "schedule", "db-*", "--every", "year", "--last", "1", "--together")
    assert planned(cluster)["db-*"]["last"] is None  # with a period of 10 s, it may have run before it is listed
    out(cluster, "vdi", "schedule", "db-*", "--every", "10s", "--last", "1", "--together")
    oldest = json.loads(out(cluster, "node", "list", "--json"))
    assert len(oldest) == 3
    first = planned(cluster)["db-*"]
    assert (first["every"], first["error"], first["together"]) == (10, None, True)
    cluster.kill(0)
    wait_until(lambda: planned(cluster)["db-*"]["last"] is not None, "the first snapshots", timeout_s=100)
    tags = made(cluster, "db-1")
    assert len(tags) == 1
    assert made(cluster, "db-2") == tags
    assert made(cluster, "web") == []
    assert time.time() - time_of(tags[0]) < 100
    write(cluster, "db-1", 0, b"something new", node=1)
    wait_until(lambda: made(cluster, "db-1") not in (tags, []), "the next ones", timeout_s=100)
    wait_until(lambda: len(made(cluster, "db-1")) == 1, "the end of the old ones")
    assert "snapshots of one moment, kept: last 1" in out(cluster, "vdi", "schedule", "list")
    out(cluster, "vdi", "schedule", "remove", "db-*")
    assert out(cluster, "vdi", "schedule", "list") == "Nothing is scheduled.\n"


def test_commands(cluster):
    """The cluster runs dog; what fails is told by the health of the cluster, and the list."""
    out(cluster, "cluster", "schedule", "look", "vdi check web", "--every", "10s")
    out(cluster, "cluster", "schedule", "fails", "vdi check nosuch", "--every", "10s")
    wait_patiently(lambda: planned(cluster)["look"]["last"] is not None, "the check", timeout_s=100)
    wait_patiently(lambda: planned(cluster)["fails"]["error"], "the failure", timeout_s=100)
    assert "exit code" in planned(cluster)["fails"]["error"]
    health = cluster.dog("cluster", "health", check=False)
    assert b"the schedule fails is failing: exit code" in health.stdout
    out(cluster, "cluster", "schedule", "remove", "look", "fails")
    assert b"schedule" not in cluster.dog("cluster", "health", check=False).stdout


def test_repository_that_the_nodes_cannot_write(cluster, tmp_path):
    """The operator is told at once, and not by the failure of the first night's backup."""
    (tmp_path / "file").touch()

    def said(path):
        command = f"backup run --passphrase-file /nowhere/key {path}"
        return cluster.dog("cluster", "schedule", "nightly", command, "--every", "year").stderr.decode()

    assert said(tmp_path / "new" / "backups") == ""
    warning = said(tmp_path / "file" / "backups")
    assert cluster.address(1) in warning and f"cannot write to {tmp_path}/file/backups" in warning
    out(cluster, "cluster", "schedule", "remove", "nightly")


def test_how_it_is_typed(cluster):
    """Hours, days and weeks as an operator says them; the first time is told."""
    before = time.time()
    said = out(cluster, "vdi", "schedule", "web", "--hourly", "24", "--daily", "30", "--weekly", "8", "-v")
    following = {Schedule("hourly").next(now) for now in (before, time.time())}  # an hour may have begun meanwhile
    assert said in {time.strftime("First run at %Y-%m-%d %H:%M\n", time.localtime(when)) for when in following}
    assert planned(cluster)["web"]["keep"]["weekly"] == 8
    out(cluster, "vdi", "delete", "web")
    assert "web" not in planned(cluster)
    out(cluster, "vdi", "create", "web", str(MiB))


@pytest.mark.parametrize(
    ("words", "code", "why"),
    [
        (["vdi", "schedule", "web"], 64, "Please specify a retention, such as --hourly 24 --daily 30"),
        (["vdi", "schedule", "web", "--daily", "many"], 64, "Invalid number 'many' for --daily"),
        (["vdi", "schedule", "web", "--daily", "7", "--at", "noon"], 64, "with the period daily, use the form 02:30"),
        (["vdi", "schedule", "web", "--every", "5s"], 64, "the minimum is 10 seconds"),
        (["vdi", "schedule", "wbe", "--daily", "7"], 5, "Nothing was scheduled"),
        (["vdi", "schedule", "remove", "web"], 5, "There is no schedule web"),
        (
            ["cluster", "schedule", "x", "vdi export web /etc/passwd", "--every", "day"],
            64,
            "can be scheduled: backup run",
        ),
        (["cluster", "schedule", "x", "dog vdi check web", "--every", "day"], 64, "omit 'dog': 'vdi check web'"),
        (["cluster", "schedule", "x", "vdi check web"], 64, "Please specify --every"),
    ],
)
def test_refusals(cluster, words, code, why):
    """Nothing is scheduled, and the message has the way out."""
    assert why in refused(cluster, code, *words)
    assert out(cluster, "cluster", "schedule", "list") == "Nothing is scheduled.\n"
