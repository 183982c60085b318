"""tox.ini leaves no test out, and CI divides its time as tools/ci.py says."""

import configparser
import itertools
import re
import runpy
import shlex
import sys
import tomllib
from fnmatch import fnmatch
from pathlib import Path

import pytest
from tools import ci, venv

CHECKOUT = Path(__file__).resolve().parents[2]
PYTEST = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
MARKERS = [line.partition(":")[0] for line in PYTEST["markers"]]
COMBINATIONS = {some for count in range(len(MARKERS) + 1) for some in itertools.combinations(MARKERS, count)}
TOX = configparser.ConfigParser(interpolation=None)
TOX.read(CHECKOUT / "tox.ini")
SLOW = ci.slow_environments()


def pytest_words(environment):
    """The words of the pytest command of an environment that gets no arguments."""
    text = TOX[f"testenv:{environment}"]["commands"]
    while (match := re.search(r"\{\[(.+?)\](\w+)\}", text)) is not None:
        text = text.replace(match[0], TOX[match[1]][match[2]])
    return shlex.split(re.sub(r"\{posargs:?(.*?)\}", r"\1", text))


def chosen_markers(words):
    """The combinations of markers that this pytest command chooses."""
    if "-m" not in words:
        return COMBINATIONS
    expression = compile(words[words.index("-m") + 1], "-m", "eval")  # the syntax is a subset of Python's
    return {markers for markers in COMBINATIONS if eval(expression, {name: name in markers for name in MARKERS})}


def looks_into(words, folder):
    """Whether this pytest command collects the tests of that folder."""
    ignored = [value for option, value in itertools.pairwise(words) if option == "--ignore"]
    named = [word for word in words if word not in ignored and (CHECKOUT / word).is_dir()] or PYTEST["testpaths"]
    return any(map(folder.is_relative_to, named)) and not any(map(folder.is_relative_to, ignored))


def test_every_test_has_an_environment():
    """Whatever its folder and markers are, a test runs in ./check, in an environment of CI's rotation, or as a soak."""
    partial = {"backends", "core-alone", "lowest", "newest"}  # these repeat tests under other conditions
    names = ["tests", "soak", *(environment.name for environment in SLOW if environment.name not in partial)]
    commands = [(words, chosen_markers(words)) for words in map(pytest_words, names)]
    folders = {
        path.parent.relative_to(CHECKOUT)
        for top in CHECKOUT.glob("[!.]*/")
        for path in top.rglob("test_*.py")
        if "plugin_projects" not in path.parts  # test_new_plugins.py runs these
    }

    assert len(folders) > 20
    for folder in sorted(folders):
        chosen = set().union(*(markers for words, markers in commands if looks_into(words, folder)))
        assert chosen == COMBINATIONS, folder


def test_the_parts_of_slow_processes_share_all_files():
    """Each file of tests/integration is in exactly one part."""
    parts = [pytest_words(environment.name) for environment in SLOW if environment.name.startswith("slow-processes")]
    ignored = [words[words.index("--ignore-glob") + 1] for words in parts]

    for path in CHECKOUT.glob("tests/integration/test_*.py"):
        assert sum(not fnmatch(str(path.relative_to(CHECKOUT)), pattern) for pattern in ignored) == 1, path


def test_all_means_all():
    """``tox -m all`` leaves out only the two environments that ``newest`` runs."""
    sections = [name for name in TOX if name.startswith("testenv:")]

    assert {name for name in sections if "all" not in TOX[name].get("labels", "")} == {"testenv:quick", "testenv:demo"}


@pytest.mark.parametrize("environment", SLOW, ids=lambda environment: environment.name)
def test_named_paths_exist(environment):
    """A file that moves takes its patterns and its place among the tests of an environment with it."""
    section = TOX[f"testenv:{environment.name}"]
    tests = re.findall(r"(?m)^([\w/]+/[\w.]+)", section["commands"])
    patterns = [pattern for pattern in environment.touched_by if not pattern.startswith("*")]

    assert [pattern for pattern in (*tests, *patterns) if not any(CHECKOUT.glob(pattern))] == []


def run_as_declared(changed, turn, check_minutes=17):
    """The names that CI runs, and its minutes in all, if every environment takes what it declares."""
    ran = []

    def used():
        return check_minutes + sum(environment.minutes for environment in ran)

    ci.run_within_budget(ci.in_order(SLOW, changed, turn), lambda environment: not ran.append(environment), used)
    return [environment.name for environment in ran], used()


@pytest.mark.parametrize("changed", [None, ["tox.ini"], ["README.md"], ["core/src/sheepdog/daemon/sheep.py"]])
def test_ci_keeps_its_budget(changed):
    """No change makes CI take longer than its budget."""
    assert max(run_as_declared(changed, turn)[1] for turn in range(len(SLOW))) <= ci.BUDGET_MINUTES


@pytest.mark.parametrize("changed", [None, ["README.md"]])
def test_every_environment_has_its_turn(changed):
    """A series of commits runs every slow environment."""
    ran = {name for turn in range(len(SLOW)) for name in run_as_declared(changed, turn)[0]}

    assert ran == {environment.name for environment in SLOW}


def test_touched_environments_come_first():
    """A change of the ZooKeeper driver runs the driver's tests, whatever the turn is."""
    for turn in range(len(SLOW)):
        assert "drivers" in run_as_declared(["plugins/cluster_zk/src/sheepdog_cluster_zk/driver.py"], turn)[0]


def test_failure_is_reported_and_not_repeated():
    """An environment that fails runs once, and the others still run."""
    ran = []
    outcomes = ci.run_within_budget(SLOW[:2], lambda environment: ran.append(environment) or len(ran) > 1, lambda: 0)

    assert ran == SLOW[:2]
    assert list(outcomes.values()) == ["FAILED", "passed"]


@pytest.mark.parametrize(
    ("words", "static", "tests"),
    [
        ("", True, "tests"),
        ("--quick", True, "quick"),
        ("--tests-only", False, "tests"),
        ("--lowest", False, "lowest"),
        ("-k recovery", False, "tests -- -k recovery"),
        ("--soak 5 -k everybody", False, "soak -- -k everybody"),
    ],
)
def test_options_of_check(words, static, tests, monkeypatch):
    """./check hands tox only the words that it got for pytest, and fails if tox does."""
    calls = []
    monkeypatch.setattr(venv, "prepare_process", lambda: None)
    monkeypatch.setattr(venv, "tox", lambda *arguments: calls.append(" ".join(arguments)) or 1)
    monkeypatch.setattr("sys.argv", ["check", *words.split()])
    monkeypatch.setenv("SHEEPDOG_SOAK_MINUTES", "1")  # so that it is restored
    monkeypatch.setattr(venv, "discard_demo", lambda: None)

    assert runpy.run_path(str(CHECKOUT / "check"))["main"]() == 1
    assert calls == ["run-parallel --parallel-no-spinner -m static"] * static + [f"run -e {tests}"]


@pytest.mark.parametrize(
    ("files", "stays"),
    [(["packages.stamp"], False), (["packages.stamp", ".tox-info.json"], True), (["pyvenv.cfg"], True)],
    ids=["of the demo", "of tox", "of the user"],
)
def test_check_replaces_only_the_environment_of_the_demo(tmp_path, monkeypatch, files, stays):
    """./check works after ./demo, although tox refuses an environment that it has not made."""
    place, seen = tmp_path / ".venv", []
    place.mkdir()
    for name in files:
        (place / name).touch()
    monkeypatch.setattr(venv, "VENV", place)
    monkeypatch.setattr(venv, "prepare_process", lambda: None)
    monkeypatch.setattr(venv, "tox", lambda *_: seen.append(place.exists()) or 0)
    monkeypatch.setattr(sys, "argv", ["check", "--tests-only"])

    assert runpy.run_path(str(CHECKOUT / "check"))["main"]() == 0
    assert seen == [stays]
