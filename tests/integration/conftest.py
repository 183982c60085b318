"""Clusters of real processes for the tests of this directory.

A cluster is shared by the tests of a module, which keep out of each other's way by the names of their volumes. Whatever
a test does, no sheep may answer it with a traceback in its log: that is checked after every test.

Clusters are set up as ``sheep init`` and ``sheep join`` do it, unless a test or SHEEPDOG_TEST_SETUP says ``classic``.
They are thin, unless a test or SHEEPDOG_TEST_KIND says otherwise. ``on_disk`` inspects and damages both kinds.
"""

from __future__ import annotations

import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from sheepdog.testing.processes.cluster import SheepCluster
from sheepdog.testing.processes.services import missing_service

HERE = Path(__file__).parent
sys.path[:0] = [str(HERE), str(HERE.parent)]  # scenes, builders

import loop_disk  # noqa: E402  from there
from scenes import SETUP  # noqa: E402

_running: list[SheepCluster] = []
_read: dict[Path, int] = {}
_holds: list[str] = []  # what held the event loop of some sheep for too long, as it says itself


def _tracebacks() -> list[str]:
    """What the logs of all sheep say of unexpected exceptions since the last call."""
    found = []
    for cluster in _running:
        for path in sorted(cluster.base.glob("*.log")):
            with path.open("rb") as log:
                log.seek(_read.get(path, 0))
                text = log.read()
                _read[path] = log.tell()
            _holds.extend(line.decode(errors="replace") for line in text.splitlines() if b" the event loop " in line)
            at = text.find(b"Traceback (most recent call last)")
            if at >= 0:
                found.append(f"{path.name}: ...{text[max(0, at - 400) : at + 4000].decode(errors='replace')}")
    return found


def _stop_all(cluster: SheepCluster) -> dict[int, int]:
    """Shuts down the sheep that run, all at once because that is faster, and returns their exit codes."""
    running = [sheep for sheep in cluster.sheep if sheep.running]
    for sheep in running:
        sheep.signal(signal.SIGTERM)
    return {sheep.index: sheep.end(signal.SIGCONT) for sheep in running}  # one may be paused


@pytest.fixture(scope="module", autouse=True)
def default_setup() -> Iterator[None]:
    """The tests of this directory run what users run. ``SheepCluster`` itself defaults to the classic setup."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHEEPDOG_TEST_SETUP", SETUP)
        yield


@pytest.fixture(autouse=True)
def no_traceback() -> Iterator[None]:
    """No sheep logged a traceback during the test."""
    yield
    found = _tracebacks()
    assert not found, "\n".join(found)


@pytest.fixture(scope="module")
def start_cluster() -> Iterator[Callable[..., SheepCluster]]:
    """A function with the arguments of ``SheepCluster`` that starts one; it ends with the module."""
    mine: list[SheepCluster] = []

    def start(
        *arguments: Any,  # Any: handed on to SheepCluster
        prepare: Callable[[SheepCluster], None] = lambda _: None,
        **options: Any,
    ) -> SheepCluster:
        cluster = SheepCluster(*arguments, **options)
        prepare(cluster)
        mine.append(cluster)
        _running.append(cluster)
        cluster.start()
        return cluster

    yield start
    for cluster in mine:
        codes = _stop_all(cluster)
        found = _tracebacks()
        _running.remove(cluster)
        cluster.close()
        assert not found, "\n".join(found)
        assert not any(codes.values()), f"exit codes of the sheep at the end: {codes}"


@pytest.fixture
def fresh_cluster(start_cluster: Callable[..., SheepCluster]) -> Iterator[Callable[..., SheepCluster]]:
    """As ``start_cluster``, for a cluster that only one test uses: its processes end with the test."""
    mine: list[SheepCluster] = []

    def start(*arguments: Any, **options: Any) -> SheepCluster:  # Any: handed on to SheepCluster
        cluster = start_cluster(*arguments, **options)
        mine.append(cluster)
        return cluster

    yield start
    for cluster in mine:
        _stop_all(cluster)


@pytest.fixture
def qemu() -> None:
    """QEMU's tools for images are here."""
    if shutil.which("qemu-nbd") is None:
        missing_service("no program qemu-nbd here (Debian: apt-get install qemu-utils)")


@pytest.fixture
def loop_devices() -> None:
    """Files can be disks."""
    if (lacking := loop_disk.why_not()) is not None:
        missing_service(lacking)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """What held the event loop of a sheep is named, whether a test failed for it or not."""
    if _holds:
        terminalreporter.section("callbacks that held the event loop of a sheep")
        for line in _holds:
            terminalreporter.line(line)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Iterator[None]:
    """A failed test shows the ends of the logs of the sheep that run."""
    report = yield
    if report.failed:
        for number, cluster in enumerate(_running):
            report.sections.append((f"sheep logs of cluster {number}", cluster.logs()))
    return report
