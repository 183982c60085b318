"""What a guest notices of a reboot, a rebuild, a join, a slow disk and a lossy link, and of a reboot in Ceph.

The guest runs on the first host, and writes 4 KiB at a time all over a full volume. The last host has the fault. Each
rate is relative to the mean of those before and after all events.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from tests.integration.system_faults import ALWAYS, SLOW, SystemFaults

from sheepdog.testing.processes.network import Packets

from .ceph import Ceph
from .fio import Cluster, Volume
from .product import Sheepdog
from .programs import TIMEOUT_S, kill_host, received_bytes, wait_for
from .rows import FIO_ROWS, significant
from .space import BLOCK_BYTES

GUEST = FIO_ROWS[0]
DETECTION_S = 30  # after which a sick host should no longer slow the guest down
LEFT, LAYOUT, CLEAN = "members=", "replicas stay on", "all nodes are recovered"

Action = Callable[[], object]
Window = tuple[float, float]


class Run:
    """The events of one guest's run.

    :param log: of the cluster. The run reads that, because a command would take CPU time from the guest.
    """

    def __init__(self, cluster: Cluster, log: Path, seconds: float) -> None:
        self._cluster, self._log, self._seconds = cluster, log, seconds
        self._usual: list[Window] = []
        self._windows: dict[str, Window] = {}
        self._reboot, self._moved_bytes = (0.0, 0.0), 0
        self._writes: list[float] = []

    def until_logged(self, text: str, action: Action = lambda: None) -> None:
        known = self._log.stat().st_size
        action()
        wait_for(lambda: text.encode() in self._log.read_bytes()[known:], f"the log does not say '{text}'")

    def measure(self, event: str, until: str = "") -> None:
        """Measures until the log has that text, or else for the usual time."""
        self._windows[event] = self._window(until)

    def measure_sickness(self, fault: str) -> None:
        time.sleep(DETECTION_S)
        self.measure(f"{DETECTION_S} s after {fault}")

    def _window(self, until: str = "") -> Window:
        begin = time.time()
        if until:
            self.until_logged(until)
        else:
            time.sleep(self._seconds)
        return begin, time.time()

    def take_down(self, host: int, logged: str) -> None:
        self.until_logged(logged, partial(kill_host, self._cluster.network, host, signal.SIGTERM))

    def reboot(self, host: int, start: Action, left: str, back: str, clean: str) -> None:
        """The texts are what the log says after each step."""
        before, began = received_bytes(self._cluster.network), time.time()
        self.take_down(host, left)
        self.measure("a host is away")
        self.until_logged(back, start)
        self.measure("it catches up", clean)
        self._reboot, self._moved_bytes = (began, time.time()), received_bytes(self._cluster.network) - before

    @contextmanager
    def guest(self, volume: Volume) -> Iterator[None]:
        """Runs fio. The cluster must be healthy at both ends of the block."""
        prefix = self._cluster.directory / "guest"
        fio = self._cluster.fio_command(volume.name, volume.size_bytes, GUEST, TIMEOUT_S)
        command = [*fio, f"--write_lat_log={prefix}", "--log_unix_epoch=1"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stdin=subprocess.DEVNULL) as guest:
            try:
                time.sleep(self._seconds / 2)
                self._usual.append(self._window())
                yield
                time.sleep(self._seconds)  # for the removal of stale replicas, which would lower the usual rate
                self._usual.append(self._window())
            finally:
                guest.send_signal(signal.SIGINT)
        lines = Path(f"{prefix}_clat.1.log").read_text().splitlines()
        self._writes = [int(line.partition(",")[0]) / 1e3 for line in lines]

    def lines(self, name: str) -> list[list[str]]:
        """The lines of the table: the cluster, the event, the guest's rate in percent, and the event's duration."""

        def count(window: Window) -> int:
            return sum(window[0] <= one < window[1] for one in self._writes)

        def rate(*some: Window) -> float:
            return sum(map(count, some)) / sum(end - begin for begin, end in some)

        lines = [
            [name, event, f"{100 * rate(one) / rate(*self._usual):.0f} %", significant(one[1] - one[0])]
            for event, one in self._windows.items()
        ]
        times = significant(self._moved_bytes / BLOCK_BYTES / count(self._reboot))
        lines.insert(2, [name, "bytes moved for the reboot, times those written", times, ""])
        return lines


def of_sheepdog(cluster: Sheepdog, size_bytes: int, seconds: float, options: Sequence[str] = ()) -> Run:
    """A cluster with a spare host also gets a rebuild and a join.

    :param options: of the volume.
    """
    run, hosts = Run(cluster, cluster.data_directory(0) / "sheep.log", seconds), len(cluster.members)
    last = hosts - 1
    disk = SystemFaults(cluster.directory, cluster.disk(last))
    with closing(disk), run.guest(Volume(cluster, "bench", size_bytes, options)):
        run.reboot(last, partial(cluster.restart, last, disk.command), LEFT, LAYOUT, CLEAN)
        with disk.during("flush", SLOW, times=ALWAYS):
            run.measure_sickness("a disk began to need 2 s for a flush")
        cluster.wait_healthy(pause_s=2)
        if hosts < cluster.network.count:
            run.take_down(last, LEFT)
            cluster.dog("node", "maintenance", cluster.network.host(last), "off")
            run.measure("a rebuild", CLEAN)
            run.until_logged(LAYOUT, partial(cluster.join, hosts))
            run.measure("a join", CLEAN)
            last = hosts
        cluster.network.drop(Packets(target=last, percent=20), Packets(source=last, percent=20))
        run.measure_sickness("a host began to lose 20 % of its packets")
        cluster.network.drop()
        cluster.wait_healthy(pause_s=2)
    return run


def of_ceph(cluster: Ceph, size_bytes: int, seconds: float) -> Run:
    """Ceph logs the end of its recovery up to 5 s late."""
    run, last = Run(cluster, cluster.log, seconds), cluster.network.count - 1
    with run.guest(Volume(cluster, "bench", size_bytes)):
        run.reboot(last, partial(cluster.restart, last), "(OSD_DOWN)", " boot", "cleared: PG_DEGRADED")
    return run
