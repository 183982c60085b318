"""Prints how long the calls of the plugin take on three nodes. As root, after ``./check --tox -e proxmox``:

    .tox/proxmox/bin/python integrations/proxmox/tests/measure.py

The times are taken inside Perl, because Proxmox VE has loaded the module before it calls.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
from collections import defaultdict

from proxmox_hosts import Host, MiB, three_hosts

ROUNDS = 9


def measure(host: Host, first_vmid: int) -> dict[str, list[float]]:
    """The milliseconds of each call, by method."""
    times = defaultdict(list)
    for vmid in range(first_vmid, first_vmid + ROUNDS):
        volname, base = f"vm-{vmid}-disk-0", f"base-{vmid}-disk-0"
        for method, *arguments in [
            ("status",),
            ("alloc_image", vmid, "raw", None, 32 * MiB),
            ("list_images",),
            ("volume_size_info", volname),
            ("activate_volume", volname),
            ("volume_snapshot", volname, "first"),
            ("volume_resize", volname, 64 << 30),
            ("deactivate_volume", volname),
            ("volume_snapshot_rollback", volname, "first"),
            ("volume_snapshot_delete", volname, "first"),
            ("create_base", volname),
            ("clone_image", base, vmid),
            ("free_image", base),
        ]:
            command = host.command(method, *arguments, environment=["PRINT_SECONDS=1"])
            done = subprocess.run(command, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
            times[method].append(1000 * float(done.stderr.split()[-1]))
    return times


def main() -> None:
    with three_hosts() as hosts:
        served, alone = measure(hosts[0], 100), measure(hosts[1], 200)
    sys.stdout.write("| call | median, ms | slowest, ms | median without the server, ms |\n|---|--:|--:|--:|\n")
    for method, times in served.items():
        figures = statistics.median(times), max(times), statistics.median(alone[method])
        sys.stdout.write(f"| {method} | {' | '.join(f'{one:.0f}' for one in figures)} |\n")


if __name__ == "__main__":
    main()
