"""The network traffic that a short absence of one host in five causes, with and without the grace period.

Without it means that the rebuild is started by hand as soon as the cluster has noticed the failure, and ends before the
host returns. The traffic is what all hosts receive from the failure until the cluster is healthy again.
"""

from __future__ import annotations

from .fio import Volume
from .product import Sheepdog
from .programs import kill_host, received_bytes, wait_for
from .rows import OBJECT_BYTES, MiB, markdown, significant
from .space import BLOCK_BYTES, scatter

HOSTS = 5
WRITES = MiB // BLOCK_BYTES


def measure_absence(cluster: Sheepdog, size_bytes: int) -> str:
    """The table."""
    lines = []
    for redundancy in ("3", "2:1"):
        volume = Volume(cluster, "bench", size_bytes, ["-c", redundancy])
        for title, span_bytes in (("in one object", OBJECT_BYTES), ("all over the volume", size_bytes)):
            moved = [_traffic(cluster, volume, span_bytes, rebuild=rebuild) for rebuild in (True, False)]
            lines.append([f"`-c {redundancy}`, {title}", *(significant(one / MiB) for one in moved)])
        cluster.delete(volume.name)
    return markdown(["1 MiB of writes", "rebuild at once, MiB", "grace period, MiB"], lines, 1)


def _traffic(cluster: Sheepdog, volume: Volume, span_bytes: int, *, rebuild: bool) -> int:
    last = HOSTS - 1
    cluster.wait_healthy()
    before = received_bytes(cluster.network)
    kill_host(cluster.network, last)
    cluster.wait_members(last)
    if rebuild:
        cluster.dog("node", "maintenance", cluster.network.host(last), "off")
    scatter(cluster, volume.name, span_bytes, WRITES)
    if rebuild:
        wait_for(lambda: not cluster.dog("node", "recovery", "info", "-r").strip(), "recovery did not end")
    cluster.restart(last)
    cluster.wait_members(HOSTS)
    cluster.wait_healthy()
    return received_bytes(cluster.network) - before
