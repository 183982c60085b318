"""Puts a load on a volume with fio. Sheepdog and Ceph get the same jobs."""

from __future__ import annotations

import json
import os
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from sheepdog.testing.processes.network import Network

from .programs import BenchmarkError, attached, cpu_s, run, wait_for
from .rows import GiB, MiB, Plan, Row, Sample

FILL = Row("fill", "fills a volume", "write", 4 * MiB, 4)
NEW_VOLUME_BYTES = 20 * GiB
CLEANUP_S = 3  # servers free deleted data in the background, which must not overlap the next load
IDLE_CORES = 0.2


class Cluster(ABC):
    """Servers on the hosts of ``network``, with all their files below ``directory``. Clients run on the first host."""

    def __init__(self, network: Network, directory: Path) -> None:
        self.network, self.directory = network, directory

    @abstractmethod
    def fio_options(self, volume: str) -> list[str]:
        """The options with which fio reaches the volume."""

    @abstractmethod
    def create(self, volume: str, size_bytes: int, options: Sequence[object] = ()) -> None:
        """Creates an empty volume."""

    @abstractmethod
    def delete(self, volume: str) -> None:
        """Deletes the volume."""

    @abstractmethod
    def snapshot(self, volume: str, tag: str) -> AbstractContextManager[None]:
        """The volume has a new snapshot during the block."""

    @abstractmethod
    def clone(self, volume: str, tag: str, name: str) -> None:
        """Creates a clone of a snapshot."""

    def pids(self) -> list[int]:
        """The server processes, host by host. Call it while no client runs."""
        return [pid for index in range(self.network.count) for pid in self.network.pids(index)]

    def idle(self) -> bool:
        """Watches the servers for half a second."""
        pids = self.pids()
        before_s = cpu_s(pids)
        time.sleep(0.5)
        return cpu_s(pids) - before_s < IDLE_CORES * 0.5

    def drop_cache(self) -> None:
        """None of the cluster's files is in the page cache, as with disks that are much larger than memory."""
        for directory, _, names in os.walk(self.directory):
            for path in (Path(directory, name) for name in names):
                with suppress(FileNotFoundError):
                    if path.is_file():
                        with path.open("rb") as file:
                            os.fsync(file.fileno())  # only clean pages are dropped
                            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def fio_job(self, volume: str, size_bytes: int, row: Row, seconds: float | None) -> list[str]:
        """The options of one job. Without ``seconds``, it goes through the volume once."""
        return [
            f"--name={volume}", *self.fio_options(volume), f"--size={size_bytes}", f"--rw={row.pattern}",
            f"--bs={row.block_bytes}", f"--iodepth={row.depth}", "--rwmixread=70", "--norandommap", "--randrepeat=0",
            *([f"--blockalign={row.align_bytes}"] if row.align_bytes else ()),
            *(() if seconds is None else ("--time_based", f"--runtime={max(1, int(seconds * 1000))}ms")),
        ]  # fmt: skip

    def fio_command(self, volume: str, size_bytes: int, row: Row, seconds: float | None) -> list[str]:
        """Runs that job alone."""
        job = self.fio_job(volume, size_bytes, row, seconds)
        return [*self.network.command(0), "fio", "--output-format=json", *job]


class Report(NamedTuple):
    """What fio has measured."""

    per_second: float
    p99_ms: float
    longest_ms: float
    requests: int


def parse_report(output: str, uncounted: Collection[str] = ()) -> Report:
    """:param uncounted: the volumes whose jobs must succeed, but are left out of the figures."""
    jobs = json.loads(output[output.index("{") :])["jobs"]
    counted = [job for job in jobs if job["jobname"] not in uncounted]
    sides = [job[side] for job in counted for side in ("read", "write") if job[side]["total_ios"]]
    if (error := max(job["error"] for job in jobs)) or not sides:
        raise BenchmarkError(f"fio completed no request, or failed (error {error})")
    return Report(
        sum(side["iops"] for side in sides),
        max(side["clat_ns"]["percentile"]["99.000000"] for side in sides) / 1e6,
        max(side["clat_ns"]["max"] for side in sides) / 1e6,
        sum(side["total_ios"] for side in sides),
    )


class Volume:
    """A volume of a cluster that has been written once from start to end."""

    def __init__(self, cluster: Cluster, name: str, size_bytes: int, options: Sequence[object] = ()) -> None:
        self.cluster, self.name, self.size_bytes, self.options = cluster, name, size_bytes, options
        self._fill()

    def _fill(self) -> None:
        self.cluster.create(self.name, self.size_bytes, self.options)
        parse_report(run(*self.cluster.fio_command(self.name, self.size_bytes, FILL, None)))

    def measure(self, row: Row, plan: Plan) -> Sample:
        with self._prepared(row) as (name, size_bytes):
            if "write" not in row.pattern:
                self.cluster.drop_cache()
            pids = self.cluster.pids()
            with attached(plan.attach, pids, row.name):
                before_s = cpu_s(pids)
                output = run(*self.cluster.fio_command(name, size_bytes, row, plan.seconds))
                used_s = cpu_s(pids) - before_s
        report = parse_report(output)
        return Sample(report.per_second, report.p99_ms, used_s / report.requests * 1e6)

    @contextmanager
    def _prepared(self, row: Row) -> Iterator[tuple[str, int]]:
        unique = f"{row.name}{uuid.uuid4().hex[:8]}"
        if row.volume == "filled":
            yield self.name, self.size_bytes
            return
        if row.volume == "new":
            self.cluster.create(unique, NEW_VOLUME_BYTES, self.options)
            yield unique, NEW_VOLUME_BYTES
            self.cluster.delete(unique)
        elif row.volume == "cloned":
            with self.cluster.snapshot(self.name, unique):
                self.cluster.clone(self.name, unique, unique)
                yield unique, self.size_bytes
                self.cluster.delete(unique)
        else:
            with self.cluster.snapshot(self.name, unique):
                yield self.name, self.size_bytes
        time.sleep(CLEANUP_S)
        wait_for(self.cluster.idle, "the servers did not become idle")
