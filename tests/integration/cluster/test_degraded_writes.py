"""``dog cluster degraded-writes`` and ``sick-hosts`` on a cluster as ``sheep init`` makes it."""

import json
import re

import pytest
from scenes import MiB, write
from system_faults import ALWAYS, SLOW, SystemFaults

from sheepdog.testing.processes.cluster import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(3, setup="init", thin=True, redundancy="3")
    cluster.format()
    cluster.dog("vdi", "create", "disk", "1G")
    write(cluster, "disk", 0, b"x" * 8 * MiB)
    return cluster


def say(cluster, *words):
    return cluster.dog("cluster", *words, check=False).stdout.decode()


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("degraded-writes maybe", 64, "'on' or 'off'"),
        ("sick-hosts --serve 127.0.0.9", 64, "no host '127.0.0.9'"),
        ("sick-hosts --aside NODE", 1, "only after 'dog cluster degraded-writes on'"),
    ],
)
def test_refusals(cluster, words, code, message):
    """Bad input is named, with its exit code."""
    assert say(cluster, "degraded-writes", "off") == "Degraded writes are off.\n"

    done = cluster.dog("cluster", *words.replace("NODE", cluster.address(2)).split(), check=False)

    assert done.returncode == code and message in done.stderr.decode()


def test_volumes_without_effect(cluster):
    """The command names them, with the reason."""
    for name, redundancy in (("coded", "2:1"), ("single", "1")):
        cluster.dog("vdi", "create", "-c", redundancy, name, "4M")

    lines = say(cluster, "degraded-writes", "on").splitlines()
    found = json.loads(say(cluster, "degraded-writes", "--json"))["without_effect"]
    for name in found:
        cluster.dog("vdi", "delete", name)

    assert lines[1] == "They have no effect at present on coded: a code with one parity shard can spare none."
    assert list(found) == ["coded", "single"]


def test_a_host_steps_aside_and_returns(cluster):
    """It gets the writes that it has missed."""
    node = cluster.address(2)
    assert say(cluster, "degraded-writes", "ON") == "Degraded writes are on.\n"

    assert say(cluster, "sick-hosts", "--aside", node) == f"Sick hosts step aside.\n{node} stays aside.\n"
    wait_until(lambda: f"{node} has stepped aside" in say(cluster, "health"), "the host to step aside")
    assert b"up, standby, waits for its return to service" in cluster.dog("node", "states", node).stdout
    assert json.loads(cluster.dog("node", "states", "--json").stdout)[0]["replicas"] in ("serving", "standby")
    write(cluster, "disk", 4 * MiB - 4096, b"y" * 8192)
    assert json.loads(say(cluster, "sick-hosts", "--auto", node, "--json")) == {"on": True, "overrides": {}}
    wait_until(lambda: cluster.dog("cluster", "health", check=False).returncode == 0, "a healthy cluster")

    assert b"fixed" not in cluster.dog("vdi", "check", "disk").stdout
    cluster.stop(1)
    content = cluster.dog("vdi", "read", "disk", str(4 * MiB - 8192), "16384").stdout
    assert content == b"x" * 4096 + b"y" * 8192 + b"x" * 4096


@pytest.mark.parametrize(("count", "redundancy"), [(3, "3"), (4, "2:2")])
def test_a_reboot_with_a_snapshot(fresh_cluster, count, redundancy):
    """The host gets what was written before and after the snapshot, so that another one may fail."""
    cluster = fresh_cluster(count, setup="init", thin=True, redundancy=redundancy, options=("--recovery-delay", "600"))
    cluster.format()
    say(cluster, "degraded-writes", "on")
    cluster.dog("vdi", "create", "disk", "16M")
    write(cluster, "disk", 0, b"x" * 16 * MiB)

    cluster.kill(2)
    write(cluster, "disk", 3 * MiB, b"y" * 2 * MiB)
    cluster.dog("vdi", "snapshot", "-s", "first", "disk")
    write(cluster, "disk", 4 * MiB - 4096, b"z" * 8192)
    cluster.restart(2)
    wait_until(lambda: cluster.dog("cluster", "health", check=False).returncode == 0, "a healthy cluster")
    assert b"fixed" not in cluster.dog("vdi", "check", "disk").stdout
    cluster.kill(1)

    before = b"x" * 3 * MiB + b"y" * 2 * MiB + b"x" * 11 * MiB
    assert cluster.dog("vdi", "read", "-s", "first", "disk", node=2).stdout == before
    after = before[: 4 * MiB - 4096] + b"z" * 8192 + before[4 * MiB + 4096 :]
    assert cluster.dog("vdi", "read", "disk", node=2).stdout == after


def test_a_clean_stop_leaves_nothing_to_compare(fresh_cluster):
    """The host keeps the objects that were written just before it, although the guest writes them again."""
    cluster = fresh_cluster(3, setup="init", thin=True, redundancy="3")
    cluster.format()
    say(cluster, "degraded-writes", "on")
    cluster.dog("vdi", "create", "disk", "64M")
    write(cluster, "disk", 0, b"x" * 64 * MiB)

    cluster.stop(2)
    write(cluster, "disk", 4 * MiB - 4096, b"y" * 8192)
    known = cluster.sheep[2].log_bytes()
    cluster.restart(2)
    wait_until(lambda: cluster.dog("cluster", "health", check=False).returncode == 0, "a healthy cluster")

    counts = re.findall(rb"(\d+) objects? to recover", cluster.sheep[2].log_since(known))
    assert counts and sum(map(int, counts)) <= 4  # of 17


def test_a_voter_with_a_slow_data_disk(fresh_cluster, tmp_path):
    """It steps aside, and the command that health shows moves its vote to the host that has none."""
    disks = []

    def prepare(cluster):
        voter = cluster.sheep[1]
        disks.append(SystemFaults(tmp_path, voter.directory / "obj"))
        voter.command = (*voter.command, *disks[0].command)

    def advice():
        write(cluster, "disk", 0, b"y" * 16 * MiB)
        return re.search(r"on a sick host.*?dog cluster (replace-voter \S+ \S+)", say(cluster, "health"), re.DOTALL)

    cluster = fresh_cluster(4, setup="init", thin=True, redundancy="3", disks=(), prepare=prepare)
    cluster.format()
    say(cluster, "degraded-writes", "on")
    cluster.dog("vdi", "create", "disk", "16M")

    with disks[0].during("flush", SLOW, times=ALWAYS):
        wait_until(advice, "the advice", timeout_s=180)
        cluster.dog("cluster", *advice()[1].split())

        wait_until(lambda: not advice(), "the vote to move")
        assert f"{cluster.address(1)} has stepped aside" in say(cluster, "health")
    wait_until(lambda: cluster.dog("cluster", "health", check=False).returncode == 0, "its return", timeout_s=180)
    assert cluster.dog("vdi", "read", "disk", node=1).stdout == b"y" * 16 * MiB
