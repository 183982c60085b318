"""A mounted volume beside the same volume over NBD: three real sheep, three copies, page-cache writes.

    python benchmarks/mount.py --seconds 3

Needs fio, fuse3 and /dev/fuse. Both ways are measured in turn, so that what else the machine does meets both.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from nbd_load import runtime

from sheepdog.testing.processes.cluster import SheepCluster

LOADS = (
    ("4 KiB random reads, depth 1", "randread", "4k", 1),
    ("4 KiB random writes, depth 1", "randwrite", "4k", 1),
    ("4 KiB random reads, 8 at once", "randread", "4k", 8),
    ("4 KiB random writes, 8 at once", "randwrite", "4k", 8),
    ("1 MiB sequential reads, depth 1", "read", "1m", 1),
    ("1 MiB sequential writes, depth 1", "write", "1m", 1),
)


def fio(where: Sequence[str], pattern: str, block: str, jobs: int, seconds: float) -> float:
    """Requests per second."""
    command = [
        "fio", "--name=load", f"--rw={pattern}", f"--bs={block}", "--size=256m", "--time_based", "--thread",
        runtime(seconds), "--output-format=json", f"--numjobs={jobs}", "--group_reporting", *where,
    ]  # fmt: skip
    done = subprocess.run(command, capture_output=True, text=True, timeout=seconds + 60, check=True)
    report = json.loads(done.stdout[done.stdout.index("{") :])["jobs"][0]
    return float(report["write" if "write" in pattern else "read"]["iops"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3.0, help="for each load (default 3)")
    parser.add_argument("--rounds", type=int, default=3, help="medians are taken of so many (default 3)")
    options = parser.parse_args()
    with SheepCluster(3, nbd=True) as cluster, tempfile.TemporaryDirectory() as place:
        cluster.format()
        cluster.dog("vdi", "create", "-P", "disk", "256M")
        cluster.dog("mount", place)
        try:
            ways = {
                "mount": ["--ioengine=psync", f"--filename={Path(place) / 'volume' / 'disk'}"],
                "NBD": ["--ioengine=nbd", f"--uri={cluster.sheep[0].nbd_uri('disk')}"],
            }
            print(f"{'load':<36}" + "".join(f"{name:>14}" for name in ways))
            for title, pattern, block, jobs in LOADS:
                rates = {
                    name: [fio(where, pattern, block, jobs, options.seconds) for _ in range(options.rounds)]
                    for name, where in ways.items()
                }
                print(
                    f"{title:<36}" + "".join(f"{statistics.median(rates[name]):>12,.0f}/s" for name in ways), flush=True
                )
        finally:
            cluster.dog("umount", place)


if __name__ == "__main__":
    sys.exit(main())
