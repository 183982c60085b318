"""What the census costs as the number of objects grows."""

from __future__ import annotations

import time
from collections.abc import Callable

from .product import Sheepdog
from .programs import cpu_s
from .rows import OBJECT_BYTES, GiB, markdown, significant
from .space import touch_objects

QUIET_S = 120  # the map of a volume that has grown is read again for a minute


def _cost(cluster: Sheepdog, work: Callable[[], object]) -> tuple[float, float]:
    """Its seconds, and the CPU seconds of all nodes."""
    pids = cluster.pids()
    began, before_s = time.monotonic(), cpu_s(pids)
    work()
    return time.monotonic() - began, cpu_s(pids) - before_s


def measure(cluster: Sheepdog, size_bytes: int) -> str:
    """The table. Each object has one block, and costs as much as a full one."""
    lines, quiet_s = [], QUIET_S if size_bytes >= GiB else 1
    for tenths in range(11):
        if tenths:
            touch_objects(cluster, f"tenth{tenths}", size_bytes // 10)
        if tenths in (0, 1, 10):
            time.sleep(quiet_s)
            census_s, _ = _cost(cluster, lambda: cluster.dog("cluster", "census"))
            idle_s, idle_cpu_s = _cost(cluster, lambda: time.sleep(quiet_s))
            objects = size_bytes // 10 // OBJECT_BYTES * tenths
            lines.append([f"{objects:,}", significant(census_s), significant(100 * idle_cpu_s / idle_s)])
    return markdown(["objects on each host", "dog cluster census, s", "CPU of three idle nodes, % of a core"], lines, 1)
