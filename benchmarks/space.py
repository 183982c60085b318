"""What a thin cluster spends on small changes: disk space, traffic for a returning host, and memory."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from .fio import Cluster, Volume, parse_report
from .product import Sheepdog
from .programs import TIMEOUT_S, Checkout, kill_host, received_bytes, run, wait_for
from .rows import FIO_ROWS, OBJECT_BYTES, GiB, KiB, MiB, markdown, significant
from .s3 import s3_bucket

BLOCK_BYTES = 4 * KiB
SCATTERED, STRIDED = FIO_ROWS[1], FIO_ROWS[2]
SNAPSHOTS = 100
COPIES = 3


def scatter(cluster: Cluster, volume: str, size_bytes: int, count: int) -> int:
    """Writes random blocks, and returns their bytes."""
    command = cluster.fio_command(volume, size_bytes, SCATTERED, None)
    return parse_report(run(*command, f"--io_size={count * BLOCK_BYTES}")).requests * BLOCK_BYTES


def add_snapshots(cluster: Sheepdog, volume: Volume) -> None:
    """After each snapshot, one block in a thousand is written."""
    for _ in range(SNAPSHOTS):
        cluster.dog("vdi", "snapshot", volume.name)
        scatter(cluster, volume.name, volume.size_bytes, volume.size_bytes // BLOCK_BYTES // 1000 + 1)


def measure_space(cluster: Sheepdog, size_bytes: int, s3_directory: Path) -> str:
    """The table. Its counts are those for 1 GiB, in proportion to ``size_bytes``."""

    def scaled(count: int) -> int:
        return max(1, count * size_bytes // GiB)

    def line(title: str, written: int, cost: float) -> list[str]:
        return [title, significant(written / MiB), significant(cost / MiB), significant(cost / written)]

    def stored(title: str, volume: str, volume_bytes: int) -> list[str]:
        before = _stored(cluster)
        written = scatter(cluster, volume, volume_bytes, scaled(2000))
        return line(title, written, _stored(cluster) - before)

    volume = Volume(cluster, "bench", size_bytes)
    lines = [line("traffic when a host returns", *_resync(cluster, volume, scaled(300)))]
    cluster.create("new", 20 * size_bytes)
    lines.append(stored("space for writes to a new volume", "new", 20 * size_bytes))
    cluster.dog("vdi", "snapshot", volume.name)
    lines.append(stored("space for writes after a snapshot", volume.name, size_bytes))
    with s3_bucket(s3_directory, Checkout()) as bucket:
        before = _allocated(s3_directory)
        written = bucket.put_new(scaled(5000), BLOCK_BYTES)
        lines.append(line("space for S3 objects", written, (_allocated(s3_directory) - before) / COPIES))
    return markdown(["cost", "written, MiB", "cost, MiB", "ratio"], lines, 1)


def _allocated(directory: Path) -> int:
    subprocess.run(["sync", "-f", directory], check=True)
    done = subprocess.run(["du", "-sB1", directory], capture_output=True, text=True, check=False)  # files may vanish
    return int(done.stdout.split()[0])


def _stored(cluster: Sheepdog) -> float:
    """The size of a host's whole directory. The cluster is shut down for it, so that no metadata waits in memory."""
    cluster.stop()
    stored = sum(_allocated(cluster.data_directory(host)) for host in range(COPIES)) / COPIES
    cluster.start()
    return stored


def _resync(cluster: Sheepdog, volume: Volume, count: int) -> tuple[int, int]:
    """The bytes that were written while the last host was down, and those that all hosts received on its return."""
    network = cluster.network

    def settle(members: int) -> None:
        cluster.wait_members(members)
        time.sleep(1)
        wait_for(lambda: not cluster.dog("node", "recovery", "info", "-r").strip(), "recovery did not end")

    kill_host(network, network.count - 1)
    settle(network.count - 1)
    written, before = scatter(cluster, volume.name, volume.size_bytes, count), received_bytes(network)
    cluster.restart(network.count - 1)
    settle(network.count)
    return written, received_bytes(network) - before


def touch_objects(cluster: Cluster, name: str, size_bytes: int, options: Sequence[object] = ()) -> None:
    """Creates a volume, and writes one block to each of its objects."""
    cluster.create(name, size_bytes, options)
    command, count = cluster.fio_command(name, size_bytes, STRIDED, None), size_bytes // OBJECT_BYTES
    stride = f"--rw=write:{OBJECT_BYTES - BLOCK_BYTES}"
    parse_report(run(*command, stride, f"--io_size={count * BLOCK_BYTES}", timeout_s=TIMEOUT_S + count / 100))


class WideVolume(Volume):
    """Only the first block of each object is written, so that the volume can be larger than the servers' caches."""

    def _fill(self) -> None:
        touch_objects(self.cluster, self.name, self.size_bytes, self.options)


def measure_memory(cluster: Sheepdog, size_bytes: int) -> str:
    """The table. Each object has one block, and needs as much memory as a full one."""
    lines = []
    for tenths in range(11):
        if tenths:
            touch_objects(cluster, f"tenth{tenths}", size_bytes // 10)
        if tenths in (0, 1, 5, 10):
            stored_bytes = size_bytes * tenths // 10
            resident = map(resident_mib, (cluster.network.pids(0), cluster.network.pids(1)))
            lines.append([f"{significant(stored_bytes / GiB)} GiB", *map(significant, resident)])
    return markdown(["objects on each host", "gateway, MiB", "other host, MiB"], lines, 1)


def resident_mib(pids: list[int], field: str = "VmRSS") -> float:
    """Of these processes together. The field ``VmHWM`` has the peak of each."""
    statuses = (Path(f"/proc/{pid}/status").read_text() for pid in pids)
    return sum(int(re.findall(rf"{field}:\s*(\d+)", status)[0]) for status in statuses) / KiB
