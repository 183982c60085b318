"""``dog cluster health`` with a real cluster that loses a node, and gets it back."""

from __future__ import annotations

import json
import os
import pty
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from scenes import MiB, write

from sheepdog.client.management import Client
from sheepdog.model.health import serving
from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog_cli.dog import classic
from sheepdog_cli.dog.cluster.ask_members import ask_members

pytestmark = [pytest.mark.processes]


def health(cluster: SheepCluster, *words: str, node: int = 0) -> tuple[int, Any]:  # Any: JSON
    """Exit code and document, which is empty if no sheep answers. The notice about local access is left out."""
    done = cluster.dog("cluster", "health", "--json", *words, node=node, check=False)
    document = json.loads(done.stdout or b"{}")
    if document:
        document["problems"] = [problem for problem in document["problems"] if problem["about"] != "local-access"]
    return done.returncode, document


def state(cluster: SheepCluster) -> str:
    """What the management API says, which is cheaper to poll than dog."""
    with Client(cluster.address()) as client:
        return client.health().state


def on_terminal(cluster: SheepCluster, *words: str) -> str:
    """What ``dog`` prints on a terminal."""
    ours, its = pty.openpty()
    command = [sys.executable, "-m", "sheepdog_cli.dog", *words, "-p", str(cluster.sheep[0].port)]
    subprocess.run(command, stdout=its, check=True, timeout=60)
    os.close(its)
    shown = b""
    with suppress(OSError):  # the other side is closed
        while part := os.read(ours, 1 << 16):
            shown += part
    os.close(ours)
    return shown.decode()


def test_from_whole_to_whole(fresh_cluster: Callable[..., SheepCluster], capsys: pytest.CaptureFixture[str]) -> None:
    """Healthy is 0. With a node less than copies it is 1 and says who is gone; a silent one is named; with it back all
    is well again."""
    cluster = fresh_cluster(3, store="plain", redundancy="3")
    code, document = health(cluster)
    assert (code, [problem["about"] for problem in document["problems"]]) == (2, ["unformatted"])
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "alpha", "4M")
    write(cluster, "alpha", 0, b"x" * MiB)
    code, document = health(cluster)
    assert (code, document["state"], document["problems"]) == (0, "healthy", [])
    # This dog runs in the test's process. A new process may start only after the silent sheep has been counted out.
    words = ["dog", "cluster", "health", "-a", cluster.sheep[0].host, "-p", str(cluster.sheep[0].port)]
    assert classic.run(words) == 0 and capsys.readouterr().out.startswith("The cluster is healthy.\n")

    lost = cluster.sheep[2]
    cluster.pause(2)
    assert classic.run(words) in (1, 2) and f"{lost.address} does not answer" in capsys.readouterr().out
    lost.end(signal.SIGKILL)
    cluster.wait_members()
    wait_until(lambda: "copies" in str(health(cluster)[1]["problems"]), "the news")
    code, document = health(cluster)
    assert code == 1
    assert any(problem["about"] == "gone" and lost.address in problem["text"] for problem in document["problems"])
    raw = cluster.dog("cluster", "health", "-r", check=False).stdout.decode().splitlines()
    assert raw[0] == "degraded" and raw[1].startswith("1 ")

    cluster.restart(2)
    wait_until(lambda: state(cluster) == "healthy" and health(cluster)[0] == 0, "the cluster to be whole")


@pytest.mark.slow
def test_waiting(fresh_cluster: Callable[..., SheepCluster]) -> None:
    """A classic cluster that waits for nodes names them."""
    cluster = fresh_cluster(3, setup="classic", store="plain", redundancy="3")
    cluster.format("-z", "20")
    for index in range(3):
        cluster.stop(index)
    cluster.restart(0)
    wait_until(lambda: "waiting" in str(health(cluster)[1]), "an answer")
    _, document = health(cluster)
    (problem,) = document["problems"]
    assert problem["about"] == "waiting" and cluster.sheep[1].address in problem["text"]
    assert sorted(json.loads(cluster.dog("cluster", "info", "--json").stdout)["awaited"]) == sorted(
        sheep.address for sheep in cluster.sheep[1:]
    )
    (line,) = [line for line in on_terminal(cluster, "cluster", "info").splitlines() if line.startswith("Waiting for ")]
    assert all(sheep.address in line for sheep in cluster.sheep[1:])


@pytest.mark.slow
def test_disk_that_does_not_come_back(fresh_cluster: Callable[..., SheepCluster], tmp_path: Path) -> None:
    """A sheep that starts without one of its disks is degraded until the disk is there again."""
    good, bad = tmp_path / "good", tmp_path / "bad"
    cluster = fresh_cluster(1, store="plain", redundancy="1", disks=[[good, bad]])
    cluster.format()
    assert health(cluster)[0] == 0

    cluster.stop(0)
    shutil.rmtree(bad)
    bad.symlink_to("/proc/fs")  # a directory that takes nothing
    cluster.restart(0)
    cluster.wait_recovered()  # a recovery would be a second problem
    code, document = health(cluster)
    assert (code, [problem["about"] for problem in document["problems"]]) == (1, ["disk"])
    assert str(bad) in document["problems"][0]["text"]

    bad.unlink()
    cluster.dog("node", "md", "plug", str(bad), input=b"yes\n")
    cluster.wait_recovered()
    assert health(cluster)[0] == 0


@pytest.mark.slow
def test_quorum_is_lost_during_the_command(fresh_cluster, capsys, monkeypatch):
    """A second host dies after the members have reported, so later requests wait. Health still ends, and says why."""
    cluster = fresh_cluster(3, setup="init", driver="raft", redundancy="3")
    cluster.format()
    cluster.dog("vdi", "create", "disk", "4M")
    cluster.kill(2)
    wait_until(lambda: any("down" in one["text"] for one in health(cluster)[1]["problems"]), "the first death")

    def ask_and_lose_the_quorum(session):
        monkeypatch.setattr("sheepdog_cli.dog.cluster.health.ask_members", ask_members)
        members = ask_members(session)
        cluster.kill(1)
        wait_until(lambda: not serving(ask_members(session)), "the loss of the quorum")
        return members

    monkeypatch.setattr("sheepdog_cli.dog.cluster.health.ask_members", ask_and_lose_the_quorum)
    monkeypatch.setattr("sheepdog_cli.dog.cluster.health.STALL_S", 3.0)

    code = classic.run(["dog", "cluster", "health", "-a", cluster.sheep[0].host, "-p", str(cluster.sheep[0].port)])

    said = capsys.readouterr()
    assert code == 2 and "no quorum" in said.out, said
