"""``dog vdi move --copies`` and ``dog vdi flatten`` on a real cluster."""

import json
import random

import pytest
from thrift import dog_with_cheap_keys

from sheepdog.model.ids import is_data
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20
DATA = random.Random(1).randbytes(4 * MiB)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SheepCluster(3, base=tmp_path_factory.mktemp("move"), setup="init", store="plain", redundancy="3") as made:
        made.format()
        yield made


def vdi(cluster, *words, **options):
    return cluster.dog("vdi", *map(str, words), **options).stdout


def used_bytes(cluster):
    return sum(path.stat().st_blocks * 512 for sheep in cluster.sheep for path in sheep.directory.rglob("packs/*.pack"))


def test_to_erasure_coding_and_back(cluster, tmp_path):
    """Data, snapshots and attributes stay, the snapshots still share their blocks, and backups keep working."""
    vdi(cluster, "create", "-z", 20, "a", "8M")
    vdi(cluster, "write", "a", input=DATA)
    vdi(cluster, "setattr", "a", "owner", "alice")
    for number in range(3):
        vdi(cluster, "snapshot", "-s", f"s{number}", "a")
        for index in range(4):
            vdi(cluster, "write", "a", index * MiB, 4096, input=bytes([number + 1]) * 4096)
    now = vdi(cluster, "read", "a")
    cluster.dog("backup", "run", str(tmp_path), "a")

    for redundancy, factor in (("2:1", 1.5), ("3", 3)):
        said = vdi(cluster, "move", "a", "--copies", redundancy)
        assert said == f"The move of a to redundancy {redundancy} has finished.\n".encode()
        assert {one["redundancy"] for one in json.loads(vdi(cluster, "list", "--json", "a"))} == {redundancy}
        wait_until(lambda f=factor: f < used_bytes(cluster) / len(DATA) < f + 0.5, "the old form to be removed")
        assert vdi(cluster, "read", "a") == now and vdi(cluster, "read", "-s", "s0", "a", 0, len(DATA)) == DATA
        assert vdi(cluster, "getattr", "a", "owner") == b"alice"
        cluster.dog("cluster", "check")
    cluster.dog("backup", "run", str(tmp_path), "a")
    cluster.dog("backup", "restore", str(tmp_path), "a", "--as", "restored")
    assert vdi(cluster, "read", "restored") == now


def test_an_encrypted_clone_with_a_host_down(cluster, tmp_path):
    """After a flatten and a move it needs nothing of its parent, and survives the loss of a host and a restart."""
    (secret := tmp_path / "passphrase").write_text("open sesame")
    key = ("--passphrase-file", secret)
    dog_with_cheap_keys(cluster, "vdi", "create", "--encrypted", *key, "parent", "4M")
    vdi(cluster, "write", *key, "parent", input=DATA)
    vdi(cluster, "snapshot", "-s", "base", "parent")
    vdi(cluster, "clone", "-s", "base", "parent", "clone")
    parent = {int(one["vid"], 16) for one in json.loads(vdi(cluster, "list", "--json", "parent"))}

    assert vdi(cluster, "flatten", "clone") == b"The flattening of clone has finished.\n"
    assert not json.loads(vdi(cluster, "move", "clone", "-c", "2:1", "--no-wait", "--json"))["finished"]
    vdi(cluster, "delete", "-s", "base", "parent")
    vdi(cluster, "delete", "parent")
    vdi(cluster, "move", "clone", "-c", "2:1")
    wait_until(lambda: not any(is_data(oid) and oid >> 32 in parent for oid, _ in cluster.census()), "the parent to go")
    cluster.kill(2)
    assert vdi(cluster, "read", *key, "clone") == DATA
    cluster.restart(2)


def test_refusals(cluster):
    """Each names the way out, and ends with the code for wrong use."""
    vdi(cluster, "create", "b", "4M")
    for words, why in (((), "--copies 4:2"), (("-c", "4:2"), "needs 6 zones")):
        done = cluster.dog("vdi", "move", "b", *words, check=False)
        assert done.returncode == 64 and why in done.stderr.decode()
    assert "no volume nothing" in cluster.dog("vdi", "flatten", "nothing", check=False).stderr.decode()
