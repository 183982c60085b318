"""What the first write to each object costs after a snapshot, and how much memory it takes.

Three sheep with ``-n`` on one disk, one client over NBD, one request at a time. A volume is filled, a snapshot is made,
and 4 KiB are written to each of its objects, twice: the first time the object has to be copied.

    python benchmarks/snapshots.py                                  # objects of 4 MiB
    python benchmarks/snapshots.py --shift 30 --objects 1           # one of 1 GiB
    python benchmarks/snapshots.py --directory /mnt/xfs/new         # on another file system: a directory to be made
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from cpu import used_s

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.cluster import SheepCluster

MiB = 1024**2
NEW_BYTES = 4096


@dataclass
class Row:
    """One snapshot and the writes after it; CPU is that of all sheep, memory what the worst of them needed besides."""

    object_mb: float
    first_ms: float
    first_worst_ms: float
    later_ms: float
    first_cpu_ms: float
    memory_mb: float


def memory_kb(pid: int, what: str) -> int:
    """VmRSS or VmHWM (the peak) of a process."""
    found = re.search(rf"{what}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    assert found is not None, f"the kernel tells no {what}"
    return int(found[1])


def write_each(client: NbdClient, shift: int, count: int) -> list[float]:
    """Milliseconds that each object's write took."""
    times = []
    for index in range(count):
        started = time.perf_counter()
        client.write((index << shift) + NEW_BYTES, os.urandom(NEW_BYTES))
        times.append((time.perf_counter() - started) * 1000)
    return times


def measure(cluster: SheepCluster, shift: int, count: int, snapshots: int) -> list[Row]:
    """A row for each snapshot."""
    cluster.format("-z", str(shift))
    cluster.dog("vdi", "create", "v", str(count << shift))
    address = f"127.0.0.1:{cluster.sheep[0].nbd_port}"
    pids = [sheep.process.pid for sheep in cluster.sheep if sheep.process is not None]
    piece = os.urandom(min(4 * MiB, 1 << shift))
    with NbdClient.connect(address, timeout_s=600) as client:
        client.go("v")
        for offset in range(0, count << shift, len(piece)):
            client.write(offset, piece)
    rows = []
    for number in range(snapshots):
        cluster.dog("vdi", "snapshot", "-s", f"s{number}", "v")
        with NbdClient.connect(address, timeout_s=600) as client:
            client.go("v")
            client.read(0, NEW_BYTES)
            for pid in pids:
                Path(f"/proc/{pid}/clear_refs").write_text("5")  # the peak begins anew
            before = [memory_kb(pid, "VmRSS") for pid in pids]
            used = used_s(pids)
            first = write_each(client, shift, count)
            used = used_s(pids) - used
            grown = max(memory_kb(pid, "VmHWM") - rss for pid, rss in zip(pids, before, strict=True))
            later = write_each(client, shift, count)
        rows.append(
            Row(
                (1 << shift) / MiB,
                statistics.median(first),
                max(first),
                statistics.median(later),
                used / count * 1000,
                grown / 1024,
            )
        )
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--shift", type=int, default=22, help="objects have 2^SHIFT bytes, 20 to 31 (default: 22)")
    parser.add_argument("--objects", type=int, default=48, help="of the volume (default: 48)")
    parser.add_argument("--snapshots", type=int, default=4, help="one after the other (default: 4)")
    parser.add_argument("--redundancy", default="3", help="copies, or strips such as 2:1 (default: 3)")
    parser.add_argument("--directory", type=Path, help="for the sheep, to be made (default: a temporary one)")
    parser.add_argument("--json", action="store_true", help="rows as JSON")
    options = parser.parse_args()
    with SheepCluster(
        3, driver="local", store="plain", redundancy=options.redundancy, nbd=True, base=options.directory
    ) as cluster:
        rows = measure(cluster, options.shift, options.objects, options.snapshots)
    if options.json:
        print(json.dumps([asdict(row) for row in rows]))
        return 0
    print("object      first write  (worst)   CPU of all   later write   memory")
    for row in rows:
        print(
            f"{row.object_mb:6.0f} MiB {row.first_ms:8.1f} ms {row.first_worst_ms:7.0f} ms {row.first_cpu_ms:8.1f} ms"
            f" {row.later_ms:10.2f} ms {row.memory_mb:6.1f} MB"
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
