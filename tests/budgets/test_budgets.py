"""Each kind of guest request stays within its budget of work (docs/internals/testing.md#budgets-of-the-data-path)."""

import functools
import os
import shutil
import tempfile
from collections import Counter
from pathlib import Path

import pytest

from sheepdog.daemon.data.runtime import _ring
from sheepdog.daemon.data.storage.small_writes import ROOM_BYTES
from sheepdog.testing.processes.server import missing_service
from sheepdog.toolkit import linux

from . import table
from .guest_requests import measure

pytestmark = [pytest.mark.processes, pytest.mark.slow]

REPLICAS, ERASURE_CODE, DATA_DISK = "3 replicas", "code 2:1", "data disk"
LAYOUTS = [REPLICAS, ERASURE_CODE, DATA_DISK]
OTHER_FILE_SYSTEM = "/dev/shm"  # the only one that needs no root
OVERWRITE = ("overwrite 4 KiB", "cached")

# A regression of ``Probe.plant``, the measure that must notice it, and what the message must name.
REGRESSIONS = {
    "flush": ("flushes", "fdatasync planted"),
    "durable_write": ("flushes", "pwrite64 planted"),
    "system_call": ("syscalls", "stat"),
    "thread_switch": ("switches", "thread_switch"),
    "calls": ("calls", "sheepdog.model.plural:plural"),
    "message": ("messages", "message"),
}


def require_usual_paths(directory):
    """A node takes other paths without io_uring, or on a file system that lacks one of these features."""
    if shutil.which("strace") is None:
        missing_service("strace is not installed")
    try:
        _ring.create(1)
    except OSError as error:
        pytest.skip(f"the budgets are those of a system with io_uring: {error}")
    (path := directory / "features").write_bytes(bytes(4096))
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_DIRECT))
        with path.open("rb") as file:
            linux.read_cached(file.fileno(), memoryview(bytearray(1)), 0)
    except OSError as error:
        pytest.skip(f"the file system of {directory} lacks O_DIRECT or RWF_NOWAIT: {error}")
    if shutil.disk_usage(directory).free < 2 * ROOM_BYTES:
        pytest.skip(f"{directory} has too little room for write logs")


@pytest.fixture(scope="module")
def measured(tmp_path_factory):
    """Gives the result of ``measure`` for a layout, which runs once."""

    @functools.cache
    def of(layout):
        directory = tmp_path_factory.mktemp("budgets")
        require_usual_paths(directory)
        if layout == REPLICAS:
            return measure(directory, redundancy="3", every_request=True, regressions=REGRESSIONS)
        if layout == ERASURE_CODE:
            return measure(directory, redundancy="2:1")
        if os.stat(OTHER_FILE_SYSTEM).st_dev == directory.stat().st_dev:
            pytest.skip("the data disk needs a second file system")
        if shutil.disk_usage(OTHER_FILE_SYSTEM).free < 2 * ROOM_BYTES:
            pytest.skip(f"{OTHER_FILE_SYSTEM} has too little room for write logs")
        with tempfile.TemporaryDirectory(dir=OTHER_FILE_SYSTEM, prefix="sheep-") as base:
            return measure(Path(base), redundancy="3", disks=directory)

    with pytest.MonkeyPatch.context() as patch:
        for name in ("SHEEPDOG_TEST_JOURNAL", "SHEEPDOG_TEST_TRANSPORT"):
            patch.delenv(name, raising=False)
        yield of


@pytest.mark.parametrize("layout", LAYOUTS)
def test_requests_keep_their_budgets(measured, layout):
    """No count is above its budget or far below it, and each request has a budget."""
    counts, _ = measured(layout)
    if os.environ.get("SHEEPDOG_BUDGETS") == "record":
        table.record(layout, counts)

    assert set(counts) == {row[1:] for row in table.read_budgets() if row[0] == layout}, table.RECORD
    found = [text for request, its in counts.items() for text in table.problems((layout, *request), its).values()]
    if found:
        pytest.fail("\n\n".join(found), pytrace=False)


@pytest.mark.parametrize("regression", REGRESSIONS)
def test_planted_regression(measured, regression):
    """Needless work in real nodes exceeds the budget of a small write, and the message names that work."""
    noticed_by, name = REGRESSIONS[regression]
    _, planted = measured(REPLICAS)

    lines = table.problems((REPLICAS, *OVERWRITE), planted[regression])[noticed_by].splitlines()

    assert any(line.split()[:2] == ["0", "->"] and name in line for line in lines), lines
    assert "Raising a budget needs a reason in the commit" in lines[-1]


def test_a_gain_must_be_recorded():
    """One flush less than the budget fails too."""
    row = (REPLICAS, *OVERWRITE)
    counts = {measure: Counter(any=budget) for measure, budget in table.read_budgets()[row].items()}
    assert table.problems(row, counts) == {}

    counts["flushes"]["any"] -= 1

    assert "Lower the budget" in table.problems(row, counts)["flushes"]
