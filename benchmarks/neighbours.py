"""What a guest notices of a greedy neighbour, and what a limit for that one changes.

Three sheep with ``-n`` and three copies. One guest writes 4 KiB at a time over NBD, one request after the other.
Another one, through the same sheep, writes 64 KiB blocks with 32 requests at once.

    python benchmarks/neighbours.py                       # alone, beside the other, beside the limited other
    python benchmarks/neighbours.py --iops 500 --seconds 10
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass

from nbd_load import fio

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.cluster import SheepCluster

MiB = 1024**2
SIZE = 256 * MiB
QUIET_BYTES, GREEDY_BYTES, GREEDY_DEPTH = 4096, 65536, 32


@dataclass
class Row:
    """What the quiet guest saw; ``greedy`` is how many requests the other one got done each second."""

    beside: str
    writes: float  # each second
    p50_ms: float
    p99_ms: float
    greedy: float = 0.0


def quiet(address: str, seconds: float) -> list[float]:
    """Milliseconds that each write took."""
    dice, data = random.Random(1), os.urandom(QUIET_BYTES)
    times = []
    with NbdClient.connect(address) as client:
        client.go("quiet")
        end = time.perf_counter() + seconds
        while (began := time.perf_counter()) < end:
            client.write(dice.randrange(SIZE // QUIET_BYTES) * QUIET_BYTES, data)
            times.append((time.perf_counter() - began) * 1000)
    return times


def measure(cluster: SheepCluster, beside: str, seconds: float, *, alone: bool) -> Row:
    """A row."""
    address = f"127.0.0.1:{cluster.sheep[0].nbd_port}"
    with ThreadPoolExecutor(1) as threads:
        other = None
        if not alone:
            load = (f"nbd://{address}/greedy", "write", "random", GREEDY_BYTES, GREEDY_DEPTH, seconds + 2, SIZE)
            other = threads.submit(fio, *load)
            time.sleep(1)
        times = sorted(quiet(address, seconds))
        done = 0.0 if other is None else other.result().per_second
    return Row(beside, len(times) / seconds, statistics.median(times), times[len(times) * 99 // 100], done)


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=5, help="for each row (default: 5)")
    parser.add_argument("--iops", type=int, default=200, help="the limit of the greedy one (default: 200)")
    parser.add_argument("--json", action="store_true", help="rows as JSON")
    options = parser.parse_args()
    with SheepCluster(3, driver="local", store="plain", redundancy="3", nbd=True) as cluster:
        cluster.format()
        for name in ("quiet", "greedy"):
            cluster.dog("vdi", "create", "-P", name, str(SIZE))
        rows = [measure(cluster, "nobody", options.seconds, alone=True)]
        rows.append(measure(cluster, "a greedy guest", options.seconds, alone=False))
        cluster.dog("vdi", "limit", "greedy", "--iops", str(options.iops))
        rows.append(measure(cluster, f"one with {options.iops} requests/s", options.seconds, alone=False))
    if options.json:
        print(json.dumps([asdict(row) for row in rows]))
        return 0
    print("beside                       writes       p50        p99   the other")
    for row in rows:
        print(f"{row.beside:26} {row.writes:6.0f} /s {row.p50_ms:6.2f} ms {row.p99_ms:7.2f} ms {row.greedy:6.0f} /s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
