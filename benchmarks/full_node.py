"""The memory and the start of one node with very many objects on a separate data disk.

Each object gets one real block, and then the layout of a full object (see ``full_layouts``).
"""

from __future__ import annotations

import signal
import sys
import time
from dataclasses import replace

from .fio import parse_report
from .full_layouts import fill_layouts
from .product import Sheepdog
from .programs import kill_host, run
from .rows import FIO_ROWS, OBJECT_BYTES, markdown, significant
from .space import BLOCK_BYTES, resident_mib, touch_objects

HOSTS = 2  # the second one joins at the end
MOVED = 20  # the run ends when one in so many objects has moved, and the first node has marked its half stale
MOVE_S = 120  # it also ends after this time, because a full object takes long to send


def measure(cluster: Sheepdog, size_bytes: int, load_s: float) -> str:
    """The table. Reads and then writes go to the first blocks of random objects, for ``load_s`` each."""
    objects, lines = size_bytes // OBJECT_BYTES, list[list[str]]()

    def note(state: str, seconds: float | None = None) -> None:
        peak = max(resident_mib([pid], "VmHWM") for pid in cluster.pids())
        lines.append([state, "" if seconds is None else significant(seconds), significant(peak)])
        print(*lines[-1], file=sys.stderr)

    def moved() -> int:
        time.sleep(1)
        lines = cluster.dog("node", "recovery", "info", "-r").splitlines()
        return int(lines[0].split()[4]) if len(lines) == 1 else 0

    cluster.stop_scrubbing(0, until_healthy=False)  # one host is too few for the default of three replicas
    touch_objects(cluster, "big", size_bytes, ["-c", "1"])
    note("after the first writes")
    fill_layouts(cluster, "big", objects)
    cluster.restart(0)
    for row in (row for name in ("r16", "w16") for row in FIO_ROWS if row.name == name):
        parse_report(run(*cluster.fio_command("big", size_bytes, replace(row, align_bytes=OBJECT_BYTES), load_s)))
    cluster.wait_idle()
    note("with full layouts, after reads and writes")
    for state, how in (("after a restart", signal.SIGTERM), ("after a kill", signal.SIGKILL)):
        kill_host(cluster.network, 0, how)
        began = time.monotonic()
        cluster.restart(0)
        run(*cluster.fio_command("big", size_bytes, FIO_ROWS[0], None), f"--io_size={BLOCK_BYTES}")
        seconds = time.monotonic() - began
        cluster.wait_idle()
        note(state, seconds)
    cluster.join(1)
    deadline = time.monotonic() + MOVE_S
    while moved() < objects // MOVED and not cluster.idle() and time.monotonic() < deadline:
        pass
    note("while a second host takes half")
    return markdown([f"node with {objects:,} objects", "first write, s after the start", "peak memory, MiB"], lines, 1)
