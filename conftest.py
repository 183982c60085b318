"""Shared by all tests of the checkout. Fixtures for real processes come from the pytest plugin that core ships."""

import fcntl
import gc
import os
import re
import runpy
from pathlib import Path

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers
from tests import extended, forking, summary
from tests.commit import head
from tests.support.vectors import NO_RECORDINGS, VARIABLE

CHECKOUT = Path(__file__).resolve().parent
EXTENDED = extended.read(extended.LIST.read_text())

pytest.register_assert_rewrite("tests.support.kits")


@pytest.fixture(scope="session")
def checkout() -> Path:
    """The root of the checkout."""
    return CHECKOUT


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "extended: a slow test of which CI runs a share; tests/extended.txt lists them")
    if any((CHECKOUT / "core" / "src").rglob("*.abi3.so")):  # those of an editable installation may be outdated
        runpy.run_path(str(CHECKOUT / "core" / "native" / "build.py"))["compile_extensions"](CHECKOUT / "core")
    forking.install()
    # Hypothesis would parse all our modules for constants, and any change to them would then change its examples.
    providers.is_local_module_file = lambda _: False
    if "SHEEPDOG_SOAK_MINUTES" not in os.environ:
        hypothesis.settings.load_profile("ci")  # fixed examples, and no limits on time


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("slow") and extended.is_listed(EXTENDED, item.nodeid):
        item.add_marker("extended")


def pytest_runtest_protocol(item: pytest.Item) -> None:
    """Decides before the test's fixtures run whether its processes may be forked."""
    forking.enabled = os.environ.get("SHEEPDOG_TEST_FORK") != "0" and not item.get_closest_marker("new_interpreters")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Appends the start of each error to the file that ``.ci/run`` prints last, where a long log is read first."""
    path = os.environ.get("SHEEPDOG_TEST_FAILURES")
    if path and report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        lines = [line for line in report.longreprtext.splitlines() if line.strip()]
        told = [line for line in lines if re.match(r"[E>] |\S+:\d+: ", line)] or lines
        with open(path, "a", encoding="utf-8") as file:
            print(
                f"FAILED in {report.when}: {report.nodeid}", *(line[:300] for line in told[:15]), sep="\n  ", file=file
            )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Tests marked ``soak`` run only with ``-m soak``, which is what ``./check --soak`` says.

    With ``SHEEPDOG_TEST_SHARES=N``, only one in N ``extended`` tests runs.
    """
    omitted = set()
    if "soak" not in (config.getoption("markexpr") or ""):
        omitted |= {item for item in items if item.get_closest_marker("soak")}
    if shares := os.environ.get("SHEEPDOG_TEST_SHARES"):
        tests = {item.nodeid: item for item in items if item.get_closest_marker("extended")}
        omitted |= {tests[name] for name in tests.keys() - extended.share(tests, head(), int(shares))}
    if omitted:
        config.hook.pytest_deselected(items=[item for item in items if item in omitted])
        items[:] = [item for item in items if item not in omitted]


def pytest_terminal_summary(terminalreporter) -> None:
    """Writes the line that ``./check`` prints last, and says if the recordings of the original were missing."""
    if any(NO_RECORDINGS in str(report.longrepr) for report in terminalreporter.stats.get("skipped", ())):
        advice = f"To run them, set {VARIABLE} to the directory of the recordings."
        terminalreporter.write_line(f"Tests against recordings of the original were skipped. {advice}", yellow=True)
    if (path := os.environ.get("SHEEPDOG_TEST_SUMMARY")) and "PYTEST_XDIST_WORKER" not in os.environ:
        Path(path).write_text(summary.line(terminalreporter.stats), encoding="utf-8")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """The workers import each test file in turn, so that only the first one compiles it and what it imports."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_collection() -> None:
    """Collecting makes many objects and little garbage, so the garbage collector waits until it has ended."""
    gc.disable()


def pytest_collection_finish() -> None:
    """The garbage collector ignores the thousands of collected tests. Looking through them stops a test for a large
    part of a second, again and again."""
    gc.collect()
    gc.freeze()
    gc.enable()
