"""A disk returns neither data nor errors: its sheep is not a member while that lasts, and no node waits for it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import system_faults
from faults import spec_of
from load import Load
from loop_disk import LoopDisk, why_not
from scenes import DRIVER, MiB
from system_faults import HANG, SystemFaults

from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.on_disk, pytest.mark.slow]

Start = Callable[..., SheepCluster]
VICTIM = 2
OUT_S = 60.0  # each read that a guest tries through the hanging sheep costs it 5 s


def goes_on_without_it(cluster: SheepCluster, begin: Callable[[], None], end: Callable[[], None]) -> None:
    """Guests of the others wait for no longer than it takes to count the sheep out; afterwards it is a member again."""
    epoch = cluster.epoch(0)
    with Load(cluster, "h", guests=4, size=4 * MiB, answer_s=30.0) as load:
        load.progress(3)
        begin()
        try:
            port = cluster.sheep[VICTIM].port
            wait_until(lambda: port not in cluster.members(0), "the sheep to be counted out", timeout_s=OUT_S)
            load.progress(3, but_of=[VICTIM], timeout_s=OUT_S)
        finally:
            end()
        cluster.wait_members(timeout_s=60)
        load.progress(3)
    assert cluster.epoch(0) >= epoch + 2
    cluster.wait_recovered()
    load.verify()


@pytest.mark.skipif(
    system_faults.why_not() is not None and "CI" not in os.environ, reason=system_faults.why_not() or ""
)
def test_flushes_that_never_end(fresh_cluster: Start, tmp_path: Path) -> None:
    """Threads wait for the disk, while the event loop runs and would stay a member for ever."""
    made: list[SystemFaults] = []

    def prepare(cluster: SheepCluster) -> None:
        victim = cluster.sheep[VICTIM]
        made.append(SystemFaults(tmp_path, victim.directory))
        victim.command = (*victim.command, *made[0].command)

    base = tmp_path / "cluster"
    cluster = fresh_cluster(3, sync=True, disks=(), base=base, driver=spec_of(DRIVER, base), prepare=prepare)
    cluster.format()
    goes_on_without_it(cluster, lambda: made[0].begin("fdatasync", HANG, times=1 << 40), made[0].end)


@pytest.fixture
def frozen(tmp_path: Path) -> Iterator[LoopDisk]:
    """A file system that can be frozen."""
    reason = why_not()
    if reason is not None:
        missing_service(reason)
    (tmp_path / "cluster").mkdir()
    with LoopDisk(tmp_path / "cluster" / f"sheep{VICTIM}", 256 * MiB) as disk:
        yield disk
        disk.thaw()


def test_frozen_file_system(fresh_cluster: Start, frozen: LoopDisk, tmp_path: Path) -> None:
    """Whatever writes stands still in the kernel, where no signal reaches it: threads, and the event loop as well."""
    base = tmp_path / "cluster"
    cluster = fresh_cluster(3, sync=True, disks=(), base=base, driver=spec_of(DRIVER, base))
    cluster.format()
    goes_on_without_it(cluster, frozen.freeze, frozen.thaw)
