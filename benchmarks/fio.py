"""Puts a load on a volume with fio. Sheepdog and Ceph get the same jobs."""

from __future__ import annotations

import json
import os
import threading
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

from sheepdog.testing.processes.network import Network

from .programs import BenchmarkError, attached, cpu_s, run, threads_s, wait_for
from .rows import GiB, MiB, Plan, Row, Sample

FILL = Row("fill", "fills a volume", "write", 4 * MiB, 4)
NEW_VOLUME_BYTES = 20 * GiB
CLEANUP_S = 3  # servers free deleted data in the background, which must not overlap the next load
IDLE_CORES = 0.2
EVICTION_S = {"read": 0.25, "randread": 1.0}  # by pattern; shorter than a sequential pass through a volume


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
    def take_snapshot(self, volume: str, tag: str) -> None:
        """Takes a snapshot of the volume."""

    @abstractmethod
    def delete_snapshot(self, volume: str, tag: str) -> None:
        """Deletes a snapshot."""

    @abstractmethod
    def clone(self, volume: str, tag: str, name: str) -> None:
        """Creates a clone of a snapshot."""

    @abstractmethod
    def stop(self) -> None:
        """Ends all servers that still run, cleanly."""

    @abstractmethod
    def start(self) -> None:
        """Starts all servers after ``stop``, and waits until the cluster is healthy."""

    @contextmanager
    def snapshot(self, volume: str, tag: str) -> Iterator[None]:
        """The volume has a new snapshot during the block."""
        self.take_snapshot(volume, tag)
        yield
        self.delete_snapshot(volume, tag)

    def client(self) -> list[str]:
        """The words that run a client."""
        return self.network.command(0)

    def pids(self) -> list[int]:
        """The server processes, host by host. Call it while no client runs."""
        return [pid for index in range(self.network.count) for pid in self.network.pids(index)]

    def idle(self) -> bool:
        """Watches the servers for half a second."""
        pids = self.pids()
        before_s = cpu_s(pids)
        time.sleep(0.5)
        return cpu_s(pids) - before_s < IDLE_CORES * 0.5

    def wait_idle(self) -> None:
        wait_for(self.idle, "the servers did not become idle")

    @contextmanager
    def evicting(self, interval_s: float) -> Iterator[None]:
        """Drops the packs from the page cache repeatedly during the block, as reads of a much larger volume would."""
        packs, done = list(map(str, self.directory.rglob("*.pack"))), threading.Event()

        def evict() -> None:
            while not done.wait(interval_s):
                for pack in packs:
                    with suppress(FileNotFoundError), open(pack, "rb", buffering=0) as file:
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        thread = threading.Thread(target=evict)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def drop_cache(self) -> None:
        """None of the cluster's files is in the page cache, as with disks that are much larger than memory."""
        run("sync", "--file-system", self.directory)  # only clean pages are dropped
        for directory, _, names in os.walk(self.directory):
            for path in (Path(directory, name) for name in names):
                with suppress(FileNotFoundError):
                    if path.is_file():
                        with path.open("rb") as file:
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
        return [*self.client(), "fio", "--output-format=json", *job]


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


class Guest(NamedTuple):
    """One fio job. The requests of a guest that does not count are left out of the figures."""

    volume: str
    size_bytes: int
    row: Row
    counts: bool = True


def measure_load(cluster: Cluster, guests: Sequence[Guest], plan: Plan) -> Sample:
    """Runs the guests at once. The first one names the row."""
    row, pids = guests[0].row, cluster.pids()
    if plan.cold:
        cluster.wait_idle()
    if plan.cold or "write" not in row.pattern:
        cluster.drop_cache()
    evicts = plan.cold and all(guest.row.pattern in EVICTION_S for guest in guests)
    jobs = [word for one in guests for word in cluster.fio_job(one.volume, one.size_bytes, one.row, plan.seconds)]
    with attached(plan.attach, pids, row.name):
        before_s, threads_before_s = cpu_s(pids), threads_s(pids)
        with cluster.evicting(EVICTION_S[row.pattern]) if evicts else nullcontext():
            output = run(*cluster.client(), "fio", "--output-format=json", *jobs)
        if plan.cold:
            cluster.wait_idle()
        used_s = cpu_s(pids) - before_s
        busiest_s = max(now_s - threads_before_s.get(thread, 0) for thread, now_s in threads_s(pids).items())
    report = parse_report(output, [guest.volume for guest in guests if not guest.counts])
    cpu_us, thread_us = (seconds / report.requests * 1e6 for seconds in (used_s, busiest_s))
    return Sample(report.per_second, report.p99_ms, cpu_us, report.longest_ms, thread_us)


@contextmanager
def new_volume(cluster: Cluster, size_bytes: int, options: Sequence[object] = ()) -> Iterator[str]:
    """The name of an empty volume that exists during the block."""
    name = f"new{uuid.uuid4().hex[:8]}"
    cluster.create(name, size_bytes, options)
    yield name
    cluster.delete(name)
    _await_cleanup(cluster)


def measure_new(cluster: Cluster, row: Row, plan: Plan, options: Sequence[object] = ()) -> Sample:
    """Puts the load on a new volume."""
    with new_volume(cluster, NEW_VOLUME_BYTES, options) as name:
        return measure_load(cluster, [Guest(name, NEW_VOLUME_BYTES, row)], plan)


def _await_cleanup(cluster: Cluster) -> None:
    time.sleep(CLEANUP_S)
    cluster.wait_idle()


class Volume:
    """A volume of a cluster that has been written once from start to end."""

    def __init__(self, cluster: Cluster, name: str, size_bytes: int, options: Sequence[object] = ()) -> None:
        self.cluster, self.name, self.size_bytes, self.options = cluster, name, size_bytes, options
        self._fill()

    def _fill(self) -> None:
        self.cluster.create(self.name, self.size_bytes, self.options)
        parse_report(run(*self.cluster.fio_command(self.name, self.size_bytes, FILL, None)))

    def measure(self, row: Row, plan: Plan) -> Sample:
        if row.volume == "new":
            return measure_new(self.cluster, row, plan, self.options)
        with self._prepared(row) as name:
            return measure_load(self.cluster, [Guest(name, self.size_bytes, row)], plan)

    @contextmanager
    def _prepared(self, row: Row) -> Iterator[str]:
        if row.volume == "filled":
            yield self.name
            return
        unique = f"{row.name}{uuid.uuid4().hex[:8]}"
        with self.cluster.snapshot(self.name, unique):
            if row.volume == "cloned":
                self.cluster.clone(self.name, unique, unique)
                yield unique
                self.cluster.delete(unique)
            else:
                yield self.name
        _await_cleanup(self.cluster)
