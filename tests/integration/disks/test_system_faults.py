"""Every system call that can fail does so once, in the middle of the work of real sheep.

What may come of it: nothing, an error that a client is told, a disk that is taken out, a sheep that ends in order and
comes back. What may not: data that is lost or wrong, a process that a signal ends, a sheep that does not start again.
"""

from __future__ import annotations

import itertools
import os
import random
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from load import Load
from scenes import MiB
from system_faults import CALLS, ERRORS, SystemFaults, why_not

from sheepdog.errors import SheepdogError
from sheepdog.testing.processes.cluster import START_S, ClusterFailure, SheepCluster, wait_until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(why_not() is not None and "CI" not in os.environ, reason=why_not() or ""),
]

Start = Callable[..., SheepCluster]
Case = tuple[str, str, int]
FAULT_S = 3.0  # as long as a fault waits for its call

# The faults that each call can really have.
POSSIBLE = {
    "open": ("EIO", "ENOSPC", "EINTR"),
    "pwrite": ("EIO", "ENOSPC", "EINTR", "short"),
    "write": ("EIO", "ENOSPC", "short"),
    "fdatasync": ("EIO", "ENOSPC", "EINTR"),
    "fsync": ("EIO", "ENOSPC"),
    "rename": ("EIO", "ENOSPC"),
    "unlink": ("EIO", "ENOSPC"),
    "ftruncate": ("EIO", "ENOSPC"),
    "fallocate": ("EIO", "ENOSPC", "EINTR"),
    "mmap": ("EIO", "ENOSPC"),
    "read": ("EIO", "EINTR"),
    "send": ("EINTR", "short"),
}
ALL = [(call, error, after) for call, errors in POSSIBLE.items() for error in errors for after in (0, 1, 4, 19)]
SAMPLE: list[Case] = [
    ("fdatasync", "EIO", 0),
    ("fdatasync", "ENOSPC", 4),
    ("pwrite", "EIO", 1),
    ("pwrite", "ENOSPC", 4),
    ("pwrite", "short", 0),
    ("fallocate", "ENOSPC", 0),
    ("rename", "EIO", 0),
    ("open", "EIO", 19),
    ("send", "short", 4),
]


@dataclass
class Scene:
    """Sheep at work, the last of which has faults."""

    cluster: SheepCluster
    faults: SystemFaults
    load: Load
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def tell(self, case: Case) -> bool:
        """Injects the fault, and checks that all nodes have the acknowledged writes. False if the call never came.

        :raises AssertionError: a node lacks one.
        """
        cluster, load = self.cluster, self.load
        victim = cluster.sheep[-1]
        call, error, after = case
        load.go_on()
        load.progress(2)
        with self.faults.during(call, ERRORS[error], after=after):
            deadline = time.monotonic() + FAULT_S
            while time.monotonic() < deadline and victim.running and not self.faults.failed:
                self._make_and_remove()
            wait_until(lambda: not victim.running or self._writes_on(), "somebody to get on", timeout_s=60)
            happened = self.faults.failed > 0
        load.abandon()
        time.sleep(0.2)  # what follows from the fault may be on its way
        try:
            self._verify_all()
        except ClusterFailure, SheepdogError, OSError:
            # The sheep may have ended, or be ending. In every other case the error stands.
            assert victim.process is not None
            with suppress(subprocess.TimeoutExpired):
                victim.process.wait(START_S)
            if victim.running:
                raise
            assert victim.process.returncode >= 0, f"ended by signal {-victim.process.returncode}\n{victim.log_tail()}"
            cluster.restart(victim.index, wait=False)
            self._verify_all()
        refused = [result.name for result in load.refusals()]
        count = sum(len(guest.refused) for guest in load.guests)
        print(*case, "happened" if happened else "did not happen", count, *refused, flush=True)
        return happened

    def _verify_all(self) -> None:
        """:raises ClusterFailure: the sheep with the faults does not run, among other reasons."""
        if not self.cluster.sheep[-1].running:
            raise ClusterFailure("the sheep with the faults has ended")
        self.cluster.wait_recovered(timeout_s=90)
        self.load.verify()

    def _make_and_remove(self) -> None:
        """A volume comes and goes, which may fail: what guests alone do makes and removes nothing."""
        name = f"passing{next(self._numbers)}"
        content = bytes(range(256)) * 4096 * 5
        for words, data in ((("create", name, "8M"), b""), (("write", name), content), (("delete", name), b"")):
            if not self.cluster.live:
                return
            self.cluster.dog("vdi", *words, node=0, input=data, check=False)

    def _writes_on(self) -> bool:
        before = self.load.writes
        time.sleep(0.1)
        return self.load.writes > before


def scene(start: Start, directory: Path, count: int, **options: object) -> Scene:
    """So many sheep with two copies, if they can be; writes are synchronous."""
    made: list[SystemFaults] = []

    def prepare(cluster: SheepCluster) -> None:
        victim = cluster.sheep[-1]
        made.append(SystemFaults(directory, victim.directory))
        victim.command = (*victim.command, *made[0].command)

    cluster = start(count, sync=True, disks=(), prepare=prepare, **options)
    cluster.format()
    return Scene(cluster, made[0], Load(cluster, f"f{count}-", guests=2, size=4 * MiB, answer_s=20.0, pause_s=0))


@pytest.fixture(scope="module", params=[1, 3], ids=["alone", "three"])
def scenes(request: pytest.FixtureRequest, start_cluster: Start, tmp_path_factory: pytest.TempPathFactory) -> Scene:
    """A sheep alone, which has the only copy, and one among three."""
    return scene(start_cluster, tmp_path_factory.mktemp("faults"), request.param, copies=2)


@pytest.mark.parametrize("case", SAMPLE, ids=lambda case: "-".join(map(str, case)))
def test_call_that_fails_once(scenes: Scene, case: Case) -> None:
    """Nothing that was acknowledged is lost or wrong, and the sheep runs, or ends in order and starts again."""
    scenes.tell(case)


def _cases(seed: str) -> Iterator[Case]:
    chance = random.Random(seed)
    while True:
        yield from chance.sample(ALL, len(ALL))
        # Later calls: what is rare is not among the first ones.
        yield from ((call, error, chance.randrange(20, 2000)) for call, error, _ in chance.sample(ALL, 20))


@pytest.mark.soak
@pytest.mark.skipif("SHEEPDOG_SOAK_MINUTES" not in os.environ, reason="runs with ./check --soak")
@pytest.mark.timeout(0)
def test_every_call_fails_at_every_place(scenes: Scene) -> None:
    """The same for all calls and errors, at many places, for as long as it is asked for."""
    seed = os.environ.get("SHEEPDOG_SOAK_SEED") or str(random.SystemRandom().randrange(1 << 32))
    print(f"SHEEPDOG_SOAK_SEED={seed}")
    end = time.monotonic() + 60 * float(os.environ["SHEEPDOG_SOAK_MINUTES"])
    for number, case in enumerate(itertools.takewhile(lambda _: time.monotonic() < end, _cases(seed))):
        print(number, *case, flush=True)
        scenes.tell(case)


def test_every_call_is_known() -> None:
    """What is swept is what can fail."""
    assert POSSIBLE.keys() <= CALLS.keys()
