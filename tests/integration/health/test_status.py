"""``dog status``, ``dog top`` and what a terminal is shown, with a real cluster that loses one node after the other."""

import json
import os
import pty
import re
import select
import signal
import subprocess
import threading
from contextlib import contextmanager, suppress

import pytest
from scenes import DRIVER, THIN, KiB, pattern, volume, write

from sheepdog.model.host_names import HostNames
from sheepdog.model.node import default_zone, parse_address
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.sheep import HOST, run_python

pytestmark = [pytest.mark.processes, pytest.mark.slow]

HOSTNAME = os.uname().nodename
ZONE = default_zone(parse_address(HOST))
COMPLETE = {"complete": 4, "misplaced": 0, "degraded": 0, "unreadable": 0}  # two inodes, and an object of each volume


@pytest.fixture(scope="module")
def cluster(start_cluster):
    made = start_cluster(3, zones=[ZONE, 1, 2], redundancy="3")
    made.format()
    for name in ("busy", "idle"):
        made.dog("vdi", "create", name, "64M")
    write(made, "idle", 0, pattern(1, 12 * KiB))
    return made


def document(cluster, *words, node=0):
    return json.loads(cluster.dog(*words, "--json", node=node).stdout)


@contextmanager
def terminal(cluster, *words, node=0):
    """Runs dog on a terminal. The function that it yields returns the output up to a match of a pattern."""
    ours, its = pty.openpty()
    command = run_python("sheepdog_cli.dog", *words, "-a", cluster.address(node))
    process = subprocess.Popen(command, stdout=its, stderr=its, env={**os.environ, "COLUMNS": "200", "LINES": "50"})
    os.close(its)

    def until(wanted):
        shown = ""
        with suppress(OSError):  # dog has ended
            while not re.search(wanted, shown) and select.select([ours], [], [], 120)[0]:
                shown += os.read(ours, 1 << 16).decode().replace("\r", "")
        assert re.search(wanted, shown), shown
        return shown

    try:
        yield until
    finally:
        process.kill()
        process.wait()
        os.close(ours)


def label(cluster, index):
    """``NAME:PORT``, unless this machine's name is of no use."""
    return HostNames({cluster.address(index): HOSTNAME}).node(cluster.address(index))


def test_load(cluster):
    """Both commands attribute a guest's writes to its volume and its gateway, and leave an idle volume out."""
    stop, seen = threading.Event(), {}

    def guest():
        with volume(cluster, "busy", node=1) as opened:
            while not stop.wait(0.02):
                opened.write(0, b"x" * 4 * KiB)

    def measured(command):
        seen[command] = document(cluster, command, "-i", "200ms")
        return bool(seen[command]["load"] and seen[command]["load"]["write"]["requests_per_s"])

    thread = threading.Thread(target=guest)
    thread.start()
    try:
        wait_until(lambda: measured("top") and seen["top"]["volumes"], "top to see the writes")
        wait_until(
            lambda: measured("status") and seen["status"]["objects"] == COMPLETE,
            "status to see the writes",
            timeout_s=120,  # an earlier census is shown for ten times as long as it took
        )
    finally:
        stop.set()
        thread.join()

    (busy,), status = seen["top"]["volumes"], seen["status"]
    assert (
        (busy["name"], busy["nodes"]) == ("busy", [seen["top"]["nodes"][0]["name"]]) == ("busy", [cluster.address(1)])
    )
    known = HostNames({cluster.address(): HOSTNAME}).hostname(cluster.address())
    assert busy["write"]["bytes_per_s"] > 0 and busy["write"]["latency_mean_s"] > 0
    assert [(node["state"], node["hostname"]) for node in status["nodes"]] == [("up", known)] * 3
    assert 0 < status["used_bytes"] < status["size_bytes"]


def test_names_and_real_bytes(cluster):
    """A terminal gets names and real bytes, a pipe keeps the original's figures, and a command takes the name."""
    zone = label(cluster, 0).rpartition(":")[0]
    with terminal(cluster, "node", "states") as until:
        until(rf"\n{re.escape(label(cluster, 0))} +{re.escape(zone)}  up\n")

    def has_real_bytes():
        with terminal(cluster, "vdi", "list", "idle") as until:
            return bool(re.search(r" 64 MB +12 KB ", until(r"idle .*\n")))

    if THIN:
        wait_until(has_real_bytes, "the measurement")
    assert b" 64 MB  4.0 MB  0.0 MB " in cluster.dog("vdi", "list", "idle").stdout
    named = cluster.dog("node", "states", label(cluster, 0).upper()).stdout.decode()
    assert named.splitlines()[1].split() == [cluster.address(0), str(ZONE), "up"]


def test_outage(cluster):
    """An open screen outlives its node, names the host that is down, and still reports without a quorum."""
    with terminal(cluster, "status", "-w", "-i", "500ms", node=2) as until:
        until(r"\x1b\[H\x1b\[JHealth +healthy")
        cluster.kill(2)
        until(rf"Health +degraded[^\x1b]*Nodes +2 up, 1 down[^\x1b]*\n{re.escape(label(cluster, 2))} .* down")
        if DRIVER == "raft":
            cluster.kill(1)
            until(r"Health +broken[^\x1b]*no (quorum|session)")
            status, top = document(cluster, "status"), document(cluster, "top", "-i", "100ms")
            assert (status["state"], status["objects"], len(status["nodes"])) == ("broken", None, 3)
            assert "does not serve" in top["missing"][cluster.address(0)]
        for sheep in cluster.live:
            sheep.end(signal.SIGKILL)
        until("No node answers")

    done = cluster.dog("status", node=0, check=False)
    assert (done.returncode, done.stdout) == (2, b"") and b"systemctl status sheepdog" in done.stderr
