"""What everyday events cost when the hosts store many objects. Each object has one block, and costs as a full one does.

An event lasts until the cluster is healthy again. Its CPU time is that of all sheep, without the sheep that it ends.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress

from .fio import parse_report
from .product import Sheepdog
from .programs import cpu_s, kill_host, wait_for
from .rows import OBJECT_BYTES, MiB, Row, markdown, significant
from .space import BLOCK_BYTES, resident_mib, touch_objects

HOSTS = 4  # the last one joins during the measurement
QUIET_S = 65  # after so long, no write counts as recent
GUEST = Row("guest", "writes to another volume during each event", "randwrite", BLOCK_BYTES, 1)
GUEST_RATE = 20
TITLES = ["event", "s", "CPU, s", "CPU for each object, µs", "longest write of a guest, ms", "largest sheep, MiB"]


def measure(cluster: Sheepdog, size_bytes: int) -> str:
    """The table."""
    objects = size_bytes // OBJECT_BYTES
    for host in range(HOSTS - 1):
        cluster.stop_scrubbing(host)
    cluster.create("small", OBJECT_BYTES)
    touch_objects(cluster, "big", size_bytes)
    cluster.dog("vdi", "snapshot", "-s", "first", "big")
    _let_rest(size_bytes)

    def restart(how: signal.Signals) -> None:
        kill_host(cluster.network, 2, how)
        cluster.wait_members(2)
        cluster.restart(2)
        cluster.wait_members(3)

    commands = ["of that, until the commands have returned", *["-"] * (len(TITLES) - 1)]

    def delete() -> None:
        began = time.monotonic()
        cluster.delete("big")
        cluster.dog("vdi", "delete", "-s", "first", "big")
        commands[1] = significant(time.monotonic() - began)
        _wait_until_freed(cluster)

    events: dict[str, Callable[[], None]] = {
        "a host restarts": lambda: restart(signal.SIGTERM),
        "a host is killed and returns": lambda: restart(signal.SIGKILL),
        "a fourth host joins": lambda: cluster.join(3),
        "the volume and its snapshot are deleted": delete,
    }
    lines = []
    for name, event in events.items():
        if event is delete:
            cluster.stop_scrubbing(HOSTS - 1)
            wait_for(cluster.idle, "the servers did not become idle")
        seconds, used_s, longest_ms = _cost(cluster, event)
        resident = max(resident_mib([pid]) for pid in cluster.pids())
        lines.append([name, *map(significant, (seconds, used_s, used_s / objects * 1e6, longest_ms, resident))])
        print(*lines[-1], file=sys.stderr)
    return markdown([f"{TITLES[0]}, {objects:,} objects", *TITLES[1:]], [*lines, commands], 1)


def _let_rest(size_bytes: int) -> None:
    """Waits until the objects of a new volume are idle, unless it is too small for a real measurement."""
    time.sleep(QUIET_S if size_bytes >= 1000 * OBJECT_BYTES else 0)


def _wait_until_freed(cluster: Sheepdog) -> None:
    """The packs have not shrunk for two seconds."""
    before = sys.maxsize
    while True:
        blocks = 0
        for path in cluster.directory.glob("data*/obj/packs/*.pack"):
            with suppress(FileNotFoundError):
                blocks += path.stat().st_blocks
        if blocks >= before:
            return
        before = blocks
        time.sleep(2)


def _cost(cluster: Sheepdog, event: Callable[[], None]) -> tuple[float, float, float]:
    """Its seconds, its CPU seconds, and the milliseconds of the guest's longest write."""
    before = {pid: cpu_s([pid]) for pid in cluster.pids()}
    command = [*cluster.fio_command("small", 4 * MiB, GUEST, 24 * 3600), f"--rate_iops={GUEST_RATE}"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as guest:
        try:
            time.sleep(1)
            began = time.monotonic()
            event()
            cluster.wait_healthy(pause_s=1)
            seconds = time.monotonic() - began
        finally:
            guest.send_signal(signal.SIGINT)
        output = guest.communicate()[0]
    wait_for(cluster.idle, "the servers did not become idle")  # the removal of stale replicas counts too
    used_s = sum(cpu_s([pid]) - before.get(pid, 0) for pid in cluster.pids())
    return seconds, used_s, parse_report(output).longest_ms
