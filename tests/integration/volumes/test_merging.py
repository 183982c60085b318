"""Real nodes merge the layers of long snapshot chains, and continue with that after a crash."""

import hashlib
import random

import pytest
from recovery_scenes import fill
from scenes import MiB, read_all, vid_of_name, volume
from thrift import wait_patiently

from sheepdog.daemon.data.storage.upkeep import UPKEEP_S
from sheepdog.model.ids import is_data, vid_of
from sheepdog_store_packs.merging import LAYERS_MIN

from .test_thin import BLOCK, taken

pytestmark = [pytest.mark.processes, pytest.mark.slow]

OBJECTS, OBJECT_BYTES = 12, 4 * MiB
WRITE_BYTES = 32 * BLOCK


def long_chain(cluster):
    """Each generation changes every object. Returns tag -> digest; the empty tag is the volume."""
    content, digests = bytearray(fill(cluster, "disk", 1, size=OBJECTS * OBJECT_BYTES)), {}
    chance = random.Random(1)
    for number in range(LAYERS_MIN):
        cluster.dog("vdi", "snapshot", "-s", f"s{number}", "disk")
        digests[f"s{number}"] = hashlib.sha256(content).digest()
        with volume(cluster, "disk") as opened:
            for at in range(number * WRITE_BYTES, len(content), OBJECT_BYTES):
                data = content[at : at + WRITE_BYTES] = chance.randbytes(WRITE_BYTES)
                opened.write(at, data)
    return {**digests, "": hashlib.sha256(content).digest()}


@pytest.mark.timeout(400)
def test_all_hosts_crash_while_one_merges(fresh_cluster):
    """The merges finish after the restart, free the old blocks, and leave every snapshot as it was."""
    cluster = fresh_cluster(2, redundancy="2", driver="local", thin=True)
    cluster.format()
    digests = long_chain(cluster)
    vid = vid_of_name(cluster, "disk")

    def merged(index):
        newest = [one for one in cluster.packed(index) if is_data(one.name.oid) and vid_of(one.name.oid) == vid]
        return sum(one.live and len(set(one.layout.layers)) < LAYERS_MIN for one in newest)

    wait_patiently(lambda: merged(0) > 0, "the first merge", pause_s=0.1, timeout_s=3 * UPKEEP_S)
    for end in (cluster.pause, cluster.kill):  # so that neither sees the other one die
        end(0)
        end(1)
    cluster.restart(0, wait=False)
    cluster.restart(1)
    cluster.wait_recovered()

    wait_patiently(lambda: merged(0) == merged(1) == OBJECTS, "the other merges", timeout_s=3 * UPKEEP_S)
    written = 2 * OBJECTS * (OBJECT_BYTES + LAYERS_MIN * WRITE_BYTES)
    # Inodes and ledgers take 2 MiB, and one merge that leaked would take nearly 4 MiB more.
    wait_patiently(lambda: taken(cluster) < written + 4 * MiB, "the old blocks to be free", timeout_s=3 * UPKEEP_S)
    for tag, digest in digests.items():
        assert hashlib.sha256(read_all(cluster, "disk", tag=tag)).digest() == digest, tag
    cluster.dog("vdi", "check", "--dry-run", "disk")
