"""Write-back volumes with the real programs."""

import json

import pytest
from scenes import vid_of_name

from sheepdog.client.nbd import NbdClient
from sheepdog.model.ids import data_oid
from sheepdog.testing.processes.cluster import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(3, nbd=True, sync=True)
    cluster.format("-c", "3")
    return cluster


def modes(cluster, name):
    return [volume["cache"] for volume in json.loads(cluster.dog("vdi", "list", name, "--json").stdout)]


def test_mode(cluster):
    """The mode follows the volume through snapshots, rollbacks and renames, and goes with it."""
    dog = cluster.dog
    dog("vdi", "create", "--write-back", "first", "8M")
    dog("vdi", "snapshot", "-s", "monday", "first")
    dog("vdi", "rollback", "-f", "-s", "monday", "first")
    dog("vdi", "clone", "-s", "monday", "first", "clone")
    dog("vdi", "rename", "first", "second")
    assert (set(modes(cluster, "second")), modes(cluster, "clone")) == ({None, "write-back"}, ["write-through"])

    dog("vdi", "cache", "second", "write-through")
    dog("vdi", "cache", "clone", "write-back")
    assert dog("vdi", "cache", "second").stdout == b"write-through\n"
    assert json.loads(dog("vdi", "cache", "clone", "--json").stdout) == {"name": "clone", "cache": "write-back"}

    dog("vdi", "delete", "clone")
    dog("vdi", "create", "clone", "8M")
    assert modes(cluster, "clone") == ["write-through"]


def test_refusals(cluster):
    """dog refuses unknown modes, unknown volumes and erasure coding, and creates nothing then."""
    cluster.dog("vdi", "create", "-c", "2:1", "coded", "8M")

    for words, reason in (
        (("cache", "coded", "fast"), b"Invalid cache mode"),
        (("cache", "coded", "write-back"), b"needs a replicated volume"),
        (("cache", "absent", "write-back"), b"absent"),
        (("create", "--write-back", "-c", "2:1", "other", "8M"), b"needs a replicated volume"),
    ):
        done = cluster.dog("vdi", *words, check=False)
        assert done.returncode and reason in done.stderr
    assert (modes(cluster, "coded"), modes(cluster, "other")) == (["write-through"], [])


def test_acknowledged_writes_survive_a_kill(cluster):
    """All sheep are killed with cached writes. All of them are there, flushed or not, and the replicas agree."""
    cluster.dog("vdi", "create", "--write-back", "disk", "16M")

    def connect(index):
        client = NbdClient.connect(f"127.0.0.1:{cluster.sheep[index].nbd_port}")
        client.go("disk")
        return client

    def all_cache_writes():
        """A node creates the file before it records the intent there."""
        writer.write(0, b"0" * 4096)
        files = [sheep.directory / "recovery.intents" for sheep in cluster.sheep]
        return all(file.exists() and intent in file.read_bytes() for file in files)

    intent = data_oid(vid_of_name(cluster, "disk"), 0).to_bytes(8, "little")
    with connect(0) as writer, connect(1) as flusher:
        wait_until(all_cache_writes, "all nodes to cache the writes")
        for value in range(20):
            writer.write(0, bytes([value]) * 4096)
            writer.write(MiB, bytes([value]) * MiB)
        flusher.flush()
        writer.write(4096, b"f" * 4096, fua=True)
        writer.write(8192, b"u" * 4096)
        for index in range(3):
            cluster.pause(index)
        for index in range(3):
            cluster.kill(index)
    for index in range(3):
        cluster.restart(index, wait=False)
    cluster.wait_members()
    cluster.wait_recovered()

    with connect(2) as reader:
        assert reader.read(0, 12288) == bytes([19]) * 4096 + b"f" * 4096 + b"u" * 4096
        assert reader.read(MiB, MiB) == bytes([19]) * MiB
    assert [sheep.log_since(0).count(b"may have lost unflushed writes") for sheep in cluster.sheep] == [1, 1, 1]
    cluster.dog("vdi", "check", "--dry-run", "disk")
