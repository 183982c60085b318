"""What ``scale.py`` measures on real sheep: each function makes a cluster, does one thing at one size, and says what it
cost. Everything is on loopback, in a temporary directory that is gone afterwards.

CPU times are those of the sheep processes (``/proc/PID/task/*/schedstat``), so other work on the machine disturbs them
less than it disturbs durations.
"""

from __future__ import annotations

import re
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from benchmarks.cpu import used_s

from sheepdog.client import admin
from sheepdog.client.nbd import NbdClient
from sheepdog.client.volume import Volume, create_vdi, delete_vdi, open_vdi
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid
from sheepdog.model.inode import map_offset
from sheepdog.testing.processes.cluster import SheepCluster

MiB = 1 << 20
SHIFT = 20  # of the objects that are made in store directories: the smallest there are
POLL_S = 0.02
QUIET_S = 0.25  # two looks at a cluster that has come to rest are so far apart
QUIET_CPU_S = 0.004  # per sheep, which may be used between them
QUIET_LIMIT_S = 120.0
START_S = 120.0
REST_S = 2.0  # after a change, before idle sheep are measured
IDLE_S = 6.0
OPTIONS = ("--scrub", "interval=365d")  # nothing but what is measured reads objects

Figures = dict[str, float]


def resident_bytes(pid: int) -> int:
    """Memory of a process that is its own."""
    text = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"RssAnon:\s+(\d+)", text)[0]) * 1024


@dataclass
class Spent:
    """Of the sheep that lived all the time."""

    seconds: float = 0.0  # from the beginning until all was quiet
    cpu_s: float = 0.0


class Cluster(SheepCluster):
    """A cluster whose work can be measured."""

    def __enter__(self) -> Self:
        super().__enter__()
        return self

    def used(self) -> dict[int, float]:
        """CPU time of each sheep that runs."""
        return {sheep.index: used_s([sheep.process.pid]) for sheep in self.live if sheep.process is not None}

    def quiet(self) -> float:
        """The sheep have nothing more to do; returns since when (``time.perf_counter``)."""
        give_up = time.perf_counter() + QUIET_LIMIT_S
        before = self.used()
        while True:
            since = time.perf_counter()
            time.sleep(QUIET_S)
            now = self.used()
            if all(used - before.get(index, 0.0) < QUIET_CPU_S for index, used in now.items()):
                return since
            if since > give_up:
                raise TimeoutError(f"the sheep have not come to rest within {QUIET_LIMIT_S:.0f} s")
            before = now

    @contextmanager
    def spending(self) -> Iterator[Spent]:
        """What happens inside, and what follows from it, costs that."""
        spent = Spent()
        begin, before = time.perf_counter(), self.used()
        yield spent
        spent.seconds = self.quiet() - begin
        after = self.used()
        spent.cpu_s = sum(after[index] - used for index, used in before.items() if index in after)

    def until(self, true: Callable[[], bool], poll_s: float = POLL_S) -> float:
        """How long it took until ``true()``.

        :param poll_s: between two looks, which cost whoever is asked some CPU time.
        """
        begin = time.perf_counter()
        while not true():
            if time.perf_counter() - begin > START_S:
                raise TimeoutError(f"nothing has happened for {START_S:.0f} s\n{self.logs()}")
            time.sleep(poll_s)
        return time.perf_counter() - begin

    def recovered(self, index: int) -> bool:
        """That sheep is a member of the others' epoch, and has nothing to recover."""
        try:
            with self.connect(index) as connection:
                state = admin.unpack_recovery_state(
                    admin.expect(connection.request(admin.OP_STAT_RECOVERY, data_length=24)).body
                )
            return not state.in_recovery and self.epoch(index) == self.epoch(0)
        except (OSError, SheepdogError):
            return False

    def timed_dog(self, *arguments: str) -> float:
        """How long ``dog`` takes, the interpreter's start included; the best of three."""
        times = []
        for _ in range(3):
            begin = time.perf_counter()
            self.dog(*arguments)
            times.append(time.perf_counter() - begin)
        return min(times)


def fill(cluster: Cluster, count: int) -> None:
    """A volume of ``count`` objects exists, and every sheep has all of them.

    They are sparse files, made directly in the store directories while no sheep runs.
    """
    with cluster.connect(0) as connection:
        vid = create_vdi(connection.request, b"data", size=count << SHIFT, shift=SHIFT).vid
        inode = open_vdi(connection.request, b"data", header_only=True)
        inode.write(struct.pack("<I", vid) * count, offset=map_offset(0))
    for sheep in cluster.sheep:
        cluster.stop(sheep.index)
    for sheep in cluster.sheep:
        for index in range(count):
            path = sheep.object_directories[0] / f"{data_oid(vid, index):016x}"
            with path.open("xb") as file:
                file.truncate(1 << SHIFT)
    cluster.start()
    cluster.wait_recovered(timeout_s=START_S)


def objects(count: int) -> Figures:
    """Three sheep with all objects each: one is away for a moment, and comes back."""
    with Cluster(3, driver="local", store="plain", redundancy="3", options=OPTIONS, start_s=START_S) as cluster:
        cluster.format()
        fill(cluster, count)
        cluster.quiet()
        with cluster.spending() as death:
            cluster.stop(2)
        begin = time.perf_counter()
        with cluster.spending() as back:
            cluster.restart(2, wait=False)
            joined = cluster.until(lambda: cluster.epoch(0) > 0 and len(cluster.members(0)) == 3)
            cluster.until(lambda: cluster.recovered(2))
            whole = time.perf_counter() - begin
        process = cluster.sheep[2].process
        assert process is not None
        return {
            "a sheep returns: until it is a member, s": joined,
            "a sheep returns: until it has everything, s": whole,
            "a sheep returns: its CPU, s": used_s([process.pid]),
            "an epoch: CPU of each other sheep, s": (death.cpu_s + back.cpu_s) / 4,
        }


def snapshots(count: int) -> Figures:
    """So many snapshots of one volume, then a death."""
    with Cluster(4, driver="local", store="plain", redundancy="3", options=OPTIONS) as cluster:
        cluster.format()
        with cluster.connect(0) as connection:
            call = connection.request
            found = create_vdi(call, b"data", size=64 * MiB)
            Volume.open(call, b"data").write(0, b"x" * 4096)
            took = 0.0
            for number in range(count):
                begin, used = time.perf_counter(), sum(cluster.used().values())
                found = create_vdi(call, b"data", size=64 * MiB, base_vid=found.vid, snap_id=number + 1)
                took, used = time.perf_counter() - begin, sum(cluster.used().values()) - used
        cluster.wait_recovered()
        cluster.quiet()
        with cluster.spending() as death:
            cluster.kill(3)
            cluster.wait_recovered(timeout_s=START_S)
        return {
            "the last snapshot, s": took,
            "the last snapshot: CPU of all sheep, s": used,
            "recovery after a death, s": death.seconds,
            "recovery after a death: CPU of all sheep, s": death.cpu_s,
        }


def volumes(count: int) -> Figures:
    """So many volumes, and as many that were deleted: a restart, and listings."""
    with Cluster(3, driver="local", store="plain", redundancy="3", options=OPTIONS) as cluster:
        cluster.format()
        with cluster.connect(0) as connection:
            for number in range(count):
                create_vdi(connection.request, b"volume%d" % number, size=4 * MiB)
                create_vdi(connection.request, b"deleted%d" % number, size=4 * MiB)
                delete_vdi(connection.request, b"deleted%d" % number)
        cluster.quiet()
        everything = cluster.timed_dog("vdi", "list")
        one = cluster.timed_dog("vdi", "list", "volume0")
        cluster.stop(2)
        cluster.quiet()
        cluster.restart(2, wait=False)
        joined = cluster.until(lambda: len(cluster.members(0)) == 3)
        cluster.quiet()
        process = cluster.sheep[2].process
        assert process is not None
        return {
            "restart: until it is a member, s": joined,
            "restart: its CPU, s": used_s([process.pid]),
            "dog vdi list, s": everything,
            "dog vdi list NAME, s": one,
        }


def sheep(count: int) -> Figures:
    """So many sheep, which all store: idle, and one of them goes and comes."""
    with Cluster(count, driver="local", redundancy="3", options=OPTIONS, start_s=START_S) as cluster:
        cluster.format()
        cluster.quiet()
        time.sleep(REST_S)
        begin, before = time.perf_counter(), cluster.used()
        time.sleep(IDLE_S)
        idle = (sum(cluster.used().values()) - sum(before.values())) / (time.perf_counter() - begin)
        epoch = cluster.epoch(0)
        with cluster.spending() as leave:
            cluster.stop(count - 1)
            everybody = cluster.until(lambda: all(cluster.epoch(one.index) > epoch for one in cluster.live))
        with cluster.spending() as join:
            cluster.restart(count - 1, wait=False)
            cluster.until(lambda: len(cluster.members(0)) == count, poll_s=0.5)
        return {
            "idle: all of them, % of a core": 100 * idle,
            "somebody leaves: until all are in the new epoch, s": everybody,
            "somebody leaves: CPU of each other one, s": leave.cpu_s / (count - 1),
            "somebody joins: CPU of each other one, s": join.cpu_s / (count - 1),
        }


def connections(count: int) -> Figures:
    """So many NBD connections that wrote, read, and were closed."""
    with Cluster(1, driver="local", redundancy="1", nbd=True, options=OPTIONS) as cluster:
        cluster.format()
        with cluster.connect(0) as connection:
            create_vdi(connection.request, b"data", size=64 * MiB)
        process = cluster.sheep[0].process
        assert process is not None

        def use(times: int) -> None:
            for number in range(times):
                with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
                    client.go("data")
                    client.write(number % 16 * 4 * MiB, bytes(64 << 10))
                    client.read(0, 64 << 10)

        use(32)  # what any connection needs, and the objects
        cluster.quiet()
        before = resident_bytes(process.pid)
        use(count)
        cluster.quiet()
        return {"memory that is left, MiB": max(0.0, (resident_bytes(process.pid) - before) / MiB)}


def copy_on_write(size_mib: int) -> Figures:
    """The first write to each of a few objects of so many MiB after a snapshot."""
    writes = 8
    with Cluster(3, driver="local", redundancy="3", options=OPTIONS) as cluster:
        cluster.format()
        object_bytes = size_mib * MiB
        with cluster.connect(0, timeout_s=60.0) as connection:
            call = connection.request
            shift = object_bytes.bit_length() - 1
            first = create_vdi(call, b"data", size=writes * object_bytes, shift=shift)
            volume = Volume.open(call, b"data")
            for index in range(writes):
                for at in range(0, object_bytes, 4 * MiB):
                    volume.write(index * object_bytes + at, b"x" * min(4 * MiB, object_bytes))
            create_vdi(call, b"data", size=writes * object_bytes, base_vid=first.vid, snap_id=1, shift=shift)
            volume = Volume.open(call, b"data")
            times = []
            for index in range(writes):
                begin = time.perf_counter()
                volume.write(index * object_bytes, b"y" * 4096)
                times.append(time.perf_counter() - begin)
        return {"the first write, s": sorted(times)[writes // 2]}
