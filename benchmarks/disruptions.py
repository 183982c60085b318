"""What a guest notices of a reboot, a rebuild, a join and a lossy link, in a cluster with degraded writes.

The guest runs on the first host, and writes 4 KiB at a time all over a full volume with three replicas. The last host
has the fault. Each rate is relative to the mean of those before and after all events.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from sheepdog.testing.processes.network import Packets

from .fio import Volume
from .product import Sheepdog
from .programs import TIMEOUT_S, kill_host, received_bytes, wait_for
from .rows import FIO_ROWS, significant
from .space import BLOCK_BYTES

GUEST = FIO_ROWS[0]
COPIES = 3
DETECTION_S = 30  # after which a lossy host should no longer slow the guest down
CLEAN = "all nodes are recovered"

Window = tuple[float, float]


def measure_disruptions(cluster: Sheepdog, size_bytes: int, seconds: float) -> list[list[str]]:
    """The lines of the table: the hosts, the event, the guest's rate in percent, and the event's duration."""
    volume, hosts = Volume(cluster, "bench", size_bytes), len(cluster.members)
    last, windows = hosts - 1, dict[str, Window]()
    cluster.dog("cluster", "degraded-writes", "on")

    def during(action: Callable[[], object]) -> Window:
        begin = time.time()
        action()
        return begin, time.time()

    def until_logged(text: str, action: Callable[[], object] = lambda: None) -> None:
        """Reads the log, because ``dog`` would take CPU time from the guest."""
        log = cluster.data_directory(0) / "sheep.log"
        known = log.stat().st_size
        action()
        wait_for(lambda: text.encode() in log.read_bytes()[known:], f"the log does not say '{text}'")

    def steadily() -> Window:
        return during(lambda: time.sleep(seconds))

    with _guest(cluster, volume.name, size_bytes) as writes:
        time.sleep(seconds / 2)
        usual = [steadily()]
        before, left_s = received_bytes(cluster.network), time.time()
        until_logged("members=", lambda: kill_host(cluster.network, last, signal.SIGTERM))
        windows["a host is away"] = steadily()
        until_logged("replicas stay on", lambda: cluster.restart(last))
        windows["it catches up"] = during(lambda: until_logged(CLEAN))
        moved, reboot = received_bytes(cluster.network) - before, (left_s, time.time())
        if hosts > COPIES:
            until_logged("members=", lambda: kill_host(cluster.network, last, signal.SIGTERM))
            cluster.dog("node", "maintenance", cluster.network.host(last), "off")
            windows["a rebuild"] = during(lambda: until_logged(CLEAN))
            until_logged("replicas stay on", lambda: cluster.join(hosts))
            windows["a join"] = during(lambda: until_logged(CLEAN))
            cluster.network.drop(Packets(target=hosts, percent=20), Packets(source=hosts, percent=20))
            time.sleep(DETECTION_S)
            windows[f"{DETECTION_S} s after a host began to lose 20 % of its packets"] = steadily()
            cluster.network.drop()
        cluster.wait_healthy(pause_s=2)
        usual.append(steadily())

    def count(window: Window) -> int:
        return sum(window[0] <= one < window[1] for one in writes)

    def rate(*some: Window) -> float:
        return sum(map(count, some)) / sum(end - begin for begin, end in some)

    lines = [
        [name, f"{100 * rate(one) / rate(*usual):.0f} %", significant(one[1] - one[0])] for name, one in windows.items()
    ]
    lines.insert(
        2, ["bytes moved for the reboot, times those written", significant(moved / BLOCK_BYTES / count(reboot)), ""]
    )
    return [[str(hosts), *line] for line in lines]


@contextmanager
def _guest(cluster: Sheepdog, volume: str, size_bytes: int) -> Iterator[list[float]]:
    """Runs fio. After the block, the list has the time at which each write has ended."""
    writes, prefix = list[float](), cluster.directory / "guest"
    command = [
        *cluster.fio_command(volume, size_bytes, GUEST, TIMEOUT_S),
        f"--write_lat_log={prefix}",
        "--log_unix_epoch=1",
    ]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stdin=subprocess.DEVNULL) as guest:
        try:
            yield writes
        finally:
            guest.send_signal(signal.SIGINT)
    writes += (int(line.partition(",")[0]) / 1e3 for line in Path(f"{prefix}_clat.1.log").read_text().splitlines())
