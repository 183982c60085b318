"""A sheep that recovers compares what it is sent with the checksums of the source, and takes nothing else."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from on_disk import shards
from recovery_scenes import fill, wipe
from scenes import MiB, vid_of_name

from sheepdog.model.ids import data_oid
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.on_disk, pytest.mark.slow]
COUNT = 20  # so that the first sheep is the primary of some


@pytest.mark.parametrize(("transport", "shift"), [("tcp", 22), ("tcp", 23), ("tls", 22)])
def test_spoilt_sources(start_cluster: Callable[..., SheepCluster], transport: str, shift: int) -> None:
    """Every copy of one source has a wrong byte or is cut off, and one object is wrong at both: it alone is missing.

    A thin cluster lacks only the block that is wrong at both. Through a cipher, and from packs, the source compares.
    """
    cluster = start_cluster(3, redundancy="3", transport=transport)
    cluster.format("-z", str(shift))
    size = 1 << shift
    content = fill(cluster, "spoilt", 1, size=COUNT * size)
    oids = [data_oid(vid_of_name(cluster, "spoilt"), index) for index in range(COUNT)]
    cluster.stop(2)
    cluster.wait_members()
    cluster.wait_recovered()
    cluster.dog("cluster", "recover", "disable")
    wipe(cluster, 2)
    cluster.restart(2)
    cluster.wait_members()
    first, second = shards(cluster, 0), shards(cluster, 1)
    first[oids[0], -1].cut_short(MiB)
    for shard in [*(first[oid, -1] for oid in oids[1:]), second[oids[-1], -1]]:
        shard.overwrite(b"spoilt", size - 5000)

    cluster.dog("cluster", "recover", "enable")

    def log() -> str:
        return cluster.sheep[2].log_tail(MiB)

    if cluster.thin:
        wait_until(lambda: {(oid, -1) for oid in oids} <= shards(cluster, 2).keys(), "all objects", timeout_s=120)
        cluster.wait_recovered()
        last, bad = len(content) - size, len(content) - 8192
        assert cluster.dog("vdi", "read", "spoilt", str(last), str(bad - last)).stdout == content[last:bad]
        assert cluster.dog("vdi", "read", "spoilt", str(bad), "4096", check=False).returncode
    else:
        wait_until(lambda: "objects missing: 1" in log(), "the end of the recovery", timeout_s=120)
    here = shards(cluster, 2)
    assert ((oids[-1], -1) in here) == cluster.thin
    for index, oid in enumerate(oids[:-1]):
        assert here[oid, -1].read_bytes() == content[index * size : (index + 1) * size], f"object {index}"
    assert ("does not match its checksums" in log()) == (transport == "tcp" and not cluster.thin)
