"""Two clusters as ``sheep init`` makes them, and a dog that can be interrupted."""

from contextlib import ExitStack

import pytest

from sheepdog.testing.processes.cluster import SheepCluster

from .launcher import Launcher
from .sites import ScheduleClock, Site


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return tmp_path_factory.mktemp("lifecycle")


@pytest.fixture(scope="module")
def launcher(base):
    with Launcher(base) as launcher:
        yield launcher


@pytest.fixture(scope="module")
def clock(base):
    return ScheduleClock(base / "clock")


@pytest.fixture(scope="module")
def sites(base, clock):
    """The first has two hosts, and its schedules go by ``clock``. No sheep may log a traceback."""
    with ExitStack() as stack:
        found = []
        for label, count in (("A", 2), ("B", 1)):
            with pytest.MonkeyPatch.context() as patch:
                for name, value in clock.environment.items() if label == "A" else ():
                    patch.setenv(name, value)
                cluster = SheepCluster(count, base=base / label, setup="init", store="plain", redundancy=str(count))
                stack.enter_context(cluster).format()
            found.append(Site(label, cluster))
            stack.callback(found[-1].states.close)
        yield found
    for log in base.glob("*/*.log"):
        before, marker, after = log.read_text(errors="replace").partition("Traceback (most recent call last)")
        assert not marker, f"{log}: {before[-400:]}{marker}{after[:4000]}"
