"""Volumes that are looked after: labels, snapshots of several at one moment, and what is under way."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from scenes import MiB, out, pattern, read, refused, write

from sheepdog.client.management import JobFailed
from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.testing.processes.cluster import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(3, redundancy="2")
    cluster.format()
    return cluster


def labelled(cluster, *labels):
    words = [word for label in labels for word in ("--label", label)]
    return sorted(vdi["name"] for vdi in json.loads(out(cluster, "vdi", "list", "--json", *words)))


def test_labels(cluster):
    """They are put on and taken off, choose volumes in listings and commands, and go with their volume."""
    out(cluster, "vdi", "create", "l1", "4M", "--label", "team=web", "--label", "prod")
    out(cluster, "vdi", "create", "l2", "4M")
    out(cluster, "vdi", "label", "l2", "team=db", "prod")
    assert out(cluster, "vdi", "label", "l1") == "prod\nteam=web\n"
    assert [labelled(cluster, *asked) for asked in (["prod"], ["team=db"], ["team", "prod"], ["nosuch"])] == [
        ["l1", "l2"], ["l2"], ["l1", "l2"], []
    ]  # fmt: skip

    out(cluster, "vdi", "snapshot", "-s", "s", "--label", "prod")
    assert labelled(cluster, "prod") == ["l1", "l2"]  # not their snapshots
    tags = {(vdi["name"], vdi["tag"]) for vdi in json.loads(out(cluster, "vdi", "list", "--json")) if vdi["snapshot"]}
    assert tags >= {("l1", "s"), ("l2", "s")}

    out(cluster, "vdi", "label", "-d", "l2", "prod")
    assert out(cluster, "vdi", "label", "l2") == "team=db\n"
    assert refused(cluster, 5, "vdi", "label", "-d", "l2", "prod") == "There is no such label: prod\n"
    done = cluster.dog("vdi", "delete", "--label", "team=db", input=b"no\n")
    assert b"This deletes l2." in done.stdout
    out(cluster, "vdi", "delete", "-f", "--label", "team=db")
    out(cluster, "vdi", "create", "l2", "4M")
    assert out(cluster, "vdi", "label", "l2") == ""
    assert refused(cluster, 5, "vdi", "delete", "--label", "team=db") == "No vdi has the label team=db\n"


def test_snapshots_of_one_moment(cluster):
    """All volumes have it, with what they held; a tag that one of them has is refused for all."""
    for number, name in enumerate(("a", "b", "c")):
        out(cluster, "vdi", "create", name, "4M")
        write(cluster, name, 0, pattern(number, MiB))
    assert out(cluster, "vdi", "snapshot", "-v", "-s", "nightly", "a", "b", "c").count("newly created snapshot") == 3
    for number, name in enumerate(("a", "b", "c")):
        write(cluster, name, 0, bytes(MiB))
        assert read(cluster, name, 0, MiB, tag="nightly") == pattern(number, MiB)
    out(cluster, "vdi", "snapshot", "-s", "weekly", "b")
    why = refused(cluster, 1, "vdi", "snapshot", "-s", "weekly", "a", "b")
    assert why == "No snapshot was made of a, b: b: a snapshot of the volume has that tag\n"
    assert "Snapshots of several volumes require a tag: -s TAG" in refused(cluster, 64, "vdi", "snapshot", "a", "b")


def test_outcomes_of_jobs(cluster):
    """A program's job fails, another is cancelled. Both keep their reason, and only success has the exit code 0."""

    def jobs():
        return {job["what"]: job for job in json.loads(out(cluster, "cluster", "jobs", "--all", "--json"))}

    with closing(ClusterVolumes(cluster.address(2), user="a test")) as volumes:
        with volumes.job("sound"):
            pass
        with pytest.raises(OSError), volumes.job("faulty"):
            raise OSError("the disk is gone")
        with pytest.raises(JobFailed), volumes.job("endless") as job:
            wait_until(lambda: "endless" in jobs(), "the job")
            out(cluster, "cluster", "jobs", "--cancel", jobs()["endless"]["id"])
            wait_until(lambda: setattr(job, "done", 1), "the program to hear of it")
    wait_until(lambda: all(job["finished"] for job in jobs().values()), "the outcomes")
    sound, faulty, endless = (jobs()[what]["id"] for what in ("sound", "faulty", "endless"))

    assert " done " in out(cluster, "cluster", "jobs", "--wait", sound)
    assert "the disk is gone" in refused(cluster, 1, "cluster", "jobs", "--wait", faulty)
    assert "an operator has cancelled it" in refused(cluster, 1, "cluster", "jobs", "--wait", endless)
    assert f"--cancel {faulty}" in cluster.dog("cluster", "health", check=False).stdout.decode()
    assert "dismissed; the disk is gone" in out(cluster, "cluster", "jobs", "--cancel", faulty)
    assert "faulty" not in cluster.dog("cluster", "health", check=False).stdout.decode()


def test_jobs(cluster):
    """Work is listed with how far it is, also when its sheep dies, and is gone when it ends."""
    assert out(cluster, "cluster", "jobs") == "No jobs are running.\n"
    volumes = ClusterVolumes(cluster.address(2), user="a test")
    ended = threading.Event()

    def work():
        with volumes.job("copy of a", total=4 * MiB) as job:
            job.done = MiB
            ended.wait()

    worker = threading.Thread(target=work)
    worker.start()

    def listed():
        return json.loads(out(cluster, "cluster", "jobs", "--json"))

    try:
        wait_until(lambda: [(job["what"], job["done"]) for job in listed()] == [("copy of a", MiB)], "the job")
        assert " 25 %  4.0 MB " in out(cluster, "cluster", "jobs")
        cluster.kill(2)
        cluster.wait_members()  # until then dog tells of a sheep that does not answer
        wait_until(lambda: [job["what"] for job in listed() if job["unit"] == "bytes"] == ["copy of a"], "it to go on")
    finally:
        ended.set()
        worker.join()
        volumes.close()
    wait_until(lambda: not [job for job in listed() if job["unit"] == "bytes"], "its end")
    cluster.restart(2)  # a later test kills another sheep, and Raft needs two of three


def test_limits(cluster):
    """A guest that writes as fast as it can is held to its limit, and the statistics say so."""
    for name in ("busy", "quiet"):
        out(cluster, "vdi", "create", name, "8M")
    out(cluster, "vdi", "limit", "busy", "--iops", "5")  # so few that even a busy machine could write faster
    volumes = ClusterVolumes(cluster.address(0), user="a test")

    def seconds(name, count):
        disk = volumes.open(name)
        began = time.monotonic()
        with ThreadPoolExecutor(8) as threads:  # a single writer on a slow disk would not reach the limit
            list(threads.map(lambda number: disk.write(number * 8192, bytes(4096)), range(count)))
        disk.close()
        return time.monotonic() - began

    assert seconds("quiet", 100) < 19  # the limit would need 19.7 s
    assert seconds("busy", 24) > 4.4
    (felt,) = json.loads(out(cluster, "vdi", "limit", "--json"))
    assert (felt["name"], felt["iops"], felt["bandwidth"]) == ("busy", 5, None)
    assert felt["delayed"] > 18
    assert "5 requests/s, burst 0.1 s" in out(cluster, "vdi", "limit", "busy")

    out(cluster, "vdi", "limit", "busy", "--iops", "none")
    assert seconds("busy", 100) < 19
    assert out(cluster, "vdi", "limit") == "No vdi has a limit.\n"
    volumes.close()


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["busy", "--iops", "lots"], "Invalid number of requests 'lots'"),
        (["busy", "--bandwidth", "50"], "50 means 50 bytes per second: type M for megabytes"),
        (["busy", "--burst", "5s"], "--burst requires a limit"),
        (["--iops", "5"], "Please specify the vdi, or --label"),
    ],
)
def test_limits_that_make_no_sense(cluster, words, why):
    """Nothing is set, and the message says how to type it."""
    cluster.dog("vdi", "create", "busy", "8M", check=False)
    assert why in refused(cluster, 64, "vdi", "limit", *words)
    assert out(cluster, "vdi", "limit") == "No vdi has a limit.\n"


def test_renaming(cluster):
    """A client that has the volume open continues, also through another sheep, to which it gives the former name.

    The new name refers to the volume and its snapshots.
    """
    out(cluster, "vdi", "create", "before", "8M")
    volumes = ClusterVolumes(cluster.address(1), user="a guest")
    disk = volumes.open("before")
    disk.write(0, b"old")
    out(cluster, "vdi", "snapshot", "-s", "s", "before")
    out(cluster, "vdi", "rename", "before", "after")
    disk.write(4096, b"new")
    assert read(cluster, "after", 4096, 3) == b"new"
    assert read(cluster, "after", 0, 3, tag="s") == b"old"
    assert [line.split()[1] for line in out(cluster, "vdi", "list", "-r", "after").splitlines()] == ["after"] * 2
    assert out(cluster, "vdi", "list", "-r", "before") == ""

    cluster.kill(1)
    disk.write(8192, b"later")
    assert bytes(disk.read(0, 3)) == b"old"
    assert read(cluster, "after", 8192, 5) == b"later"
    disk.close()
    volumes.close()
    cluster.restart(1)
    cluster.wait_recovered()
    assert refused(cluster, 5, "vdi", "rename", "before", "x") == "Failed to rename before: no vdi of that name\n"
    out(cluster, "vdi", "create", "before", "8M")
    why = "Failed to rename after: a volume or a snapshot of one has that name\n"
    assert refused(cluster, 3, "vdi", "rename", "after", "before") == why
