"""The cluster that ``sheep init`` makes rides out faults. The runs are in docs/internals/testing.md."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Iterable
from pathlib import Path

import pytest

from sheepdog.testing.processes import network
from sheepdog.testing.processes.services import missing_service

from . import scenario
from .clock import now, say
from .injection import FAULTS, Step, random_steps

MINUTES = float(os.environ.get("SHEEPDOG_SOAK_MINUTES", "30"))
SEED = int(os.environ.get("SHEEPDOG_SOAK_SEED", "0")) or random.SystemRandom().randrange(1, 1 << 31)
NAMES = os.environ.get("SHEEPDOG_SOAK_FAULTS", ",".join(FAULTS)).split(",")

# One fault for each way in which the cluster notices a failure. Each lasts longer than its stall limit, so that a guest
# that waits for the end of the fault is found. Host 0 ran 'sheep init' and is the first Raft leader.
SHORT_SEED = 1
SHORT_STEPS = (
    Step("kill", 0, 1, 5.0),
    Step("term", 1, 2, 2.0),
    Step("dataport", 2, 0, 12.0),
    Step("stop", 1, 0, 12.0),
    Step("disk", 1, 0, 12.0),
    Step("diskhang", 1, 0, 12.0),
    Step("partial", 0, 2, 12.0),
    Step("everybody", 0, 1, 0.0),
)

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def ride_out(
    base: Path, host_count: int, redundancy: str, seed: int, steps: Iterable[Step], with_disks: Iterable[int]
) -> None:
    if (reason := network.why_not_drop()) is not None:
        missing_service(reason)
    say(f"seed {seed}, {host_count} hosts, redundancy {redundancy}, logs in {base}")
    findings = scenario.run(base, host_count, redundancy, seed, steps, with_disks)
    if findings:
        summary = f"{len(findings)} findings with seed {seed}. The logs and histories are in {base}."
        pytest.fail("\n\n".join([summary, *findings]), pytrace=False)


@pytest.mark.timeout(900)
def test_short_run(tmp_path: Path) -> None:
    """Guests on healthy hosts see no stale data, no error and no long stall during a fixed series of faults."""
    ride_out(tmp_path, 3, "3", SHORT_SEED, SHORT_STEPS, [1])


@pytest.mark.soak
@pytest.mark.timeout(MINUTES * 60 + 1200)
@pytest.mark.parametrize(
    ("host_count", "redundancy"),
    [
        pytest.param(3, "3", id="3_hosts_3_copies"),
        pytest.param(3, "2:1", id="3_hosts_erasure"),
        pytest.param(3, "2", id="2_hosts_and_a_witness"),
        pytest.param(5, "3", id="5_hosts_3_copies"),
        pytest.param(5, "2:2", id="5_hosts_erasure"),
    ],
)
def test_long_run(tmp_path: Path, capsys: pytest.CaptureFixture[str], host_count: int, redundancy: str) -> None:
    """The same holds for random faults of every kind, for as many minutes as asked."""
    if unknown := [name for name in NAMES if name not in FAULTS]:
        pytest.fail(f"SHEEPDOG_SOAK_FAULTS names {unknown}; the faults are {', '.join(FAULTS)}", pytrace=False)

    def steps() -> Iterable[Step]:
        end = now() + MINUTES * 60  # a generator runs this line at the first fault, so the setup does not count
        yield from itertools.takewhile(lambda _: now() < end, random_steps(SEED, host_count, NAMES))

    with capsys.disabled():
        print()
        ride_out(tmp_path, host_count, redundancy, SEED, steps(), range(host_count))
