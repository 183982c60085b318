"""``dog vdi list --json`` shows the space that volumes really take."""

import json

import pytest
from thrift import wait_patiently

from sheepdog.client.volume import Volume

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB, BLOCK = 1 << 20, 4096


def test_list(sheep_cluster):
    """The figures are null in a classic cluster, and count single blocks once it is thin."""
    cluster = sheep_cluster(2, redundancy="2", setup="classic")

    def listed():
        rows = json.loads(cluster.dog("vdi", "list", "--json", node=1).stdout)
        return [(row["used"], row["real_bytes"], row["exclusive_bytes"]) for row in rows]

    cluster.dog("cluster", "format", "-c", "2")
    cluster.dog("vdi", "create", "disk", "64M")
    assert listed() == [(0, None, None)]

    cluster.dog("cluster", "thin", "convert", "-f")
    with cluster.connect(0) as connection:
        volume = Volume.open(connection.request, b"disk")
        for offset in (0, MiB, 40 * MiB):
            volume.write(offset, b"x" * BLOCK)
    # A figure that does not arrive in time is null, and the cluster rests between two measurements.
    wait_patiently(lambda: listed() == [(8 * MiB, 3 * BLOCK, 3 * BLOCK)], "the three blocks", timeout_s=120)
