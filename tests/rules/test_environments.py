"""tox.ini leaves no test out, and CI leaves out only those that it names."""

import configparser
import itertools
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests import extended, summary
from tools import ci, venv

from sheepdog.testing.processes.services import missing_service

CHECKOUT = Path(__file__).resolve().parents[2]
PYTEST = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
MARKERS = ["extended", *(line.partition(":")[0] for line in PYTEST["markers"])]
COMBINATIONS = {some for count in range(len(MARKERS) + 1) for some in itertools.combinations(MARKERS, count)}
TOX = configparser.ConfigParser(interpolation=None)
TOX.read(CHECKOUT / "tox.ini")
IN_CI = ci.environments((CHECKOUT / "tox.ini").read_text())


def pytest_words(environment):
    """The words of the pytest command of an environment that gets no arguments."""
    text = TOX[f"testenv:{environment}"]["commands"]
    while (match := re.search(r"\{\[(.+?)\](\w+)\}", text)) is not None:
        text = text.replace(match[0], TOX[match[1]][match[2]])
    text = re.sub(r"\{env:\w+:(.*?)\}", r"\1", text)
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
    """Whatever its folder and markers are, a test runs in an environment of CI, in extended, or as a soak."""
    partial = {"extended-share", "guest", "seeds", "backends", "core-alone", "sanitizers", "lowest", "newest"}
    names = ["tests", "extended", "soak", *IN_CI.keys() - partial]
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


def test_the_list_of_extended_tests():
    """A file, a test or a case is listed, and nothing beside it."""
    files = extended.read("# why\na.py\nb.py\n    test_one\n    test_two except 2:1-1, by disk\n")
    listed = ["a.py::test_any[1]", "b.py::test_one", "b.py::test_one[x]", "b.py::test_two[2:1-2]"]
    others = ["c.py::test_one", "b.py::test_one_more", "b.py::test_two[2:1-1]", "b.py::test_two[by disk]"]

    assert [name for name in listed + others if extended.is_listed(files, name)] == listed


def test_commits_share_the_extended_tests():
    """Each commit gets the same number of tests in any order of collection, and some commits cover them all."""
    tests = [f"test_one.py::test_{number}" for number in range(120)]
    drawn = [extended.share(tests, f"{commit:040x}", 12) for commit in range(100)]

    assert set(map(len, drawn)) == {10} and set().union(*drawn) == set(tests)
    assert extended.share(reversed(tests), f"{0:040x}", 12) == drawn[0]


@pytest.mark.slow
def test_the_extended_tests_exist():
    """Otherwise a case that gets another name would drop out of CI unnoticed."""
    files = extended.read(extended.LIST.read_text())
    words = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "slow", *files]
    lines = subprocess.run(words, cwd=CHECKOUT, capture_output=True, text=True, check=True).stdout.splitlines()
    slow = {extended.split(line)[:length] for line in lines for length in (1, 2, 3)}
    named = {(file,) for file in files}
    for file, tests in files.items():
        named |= {(file, name) for name in tests} | {(file, name, case) for name in tests for case in tests[name]}

    assert named - slow == set()


def test_all_means_all():
    """``tox -m all`` leaves out only the two environments that ``newest`` runs."""
    sections = [name for name in TOX if name.startswith("testenv:")]

    assert {name for name in sections if "all" not in TOX[name].get("labels", "")} == {"testenv:quick", "testenv:demo"}


def test_named_paths_exist():
    """A file that moves takes its patterns and its place among the tests of an environment with it."""
    tests = re.findall(r"(?m)^([\w/]+/[\w.]+)", TOX["tools"]["library_tests"])
    patterns = [pattern for section in IN_CI.values() for pattern in section.get("touched_by", "").split()]

    assert tests
    assert [one for one in (*tests, *patterns) if not one.startswith("*") and not any(CHECKOUT.glob(one))] == []


ALWAYS = ["slow", "extended-share", "conformance", "guest", "seeds"]


@pytest.fixture
def run_ci(tmp_path, monkeypatch):
    """Commits some files in a repository with our tox.ini, and runs tools.ci. Gives its exit code and what it ran."""

    def git(*words):
        subprocess.run(["git", "-c", "user.name=t", "-c", "user.email=t@invalid", *words], cwd=tmp_path, check=True)

    def run(files, *words, failing=()):
        ran = []
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        git("add", "-A")
        git("commit", "-q", "--allow-empty", "-m", "change")
        monkeypatch.setattr(venv, "tox", lambda *arguments: ran.append(arguments[-1]) or arguments[-1] in failing)
        monkeypatch.setattr(sys, "argv", ["ci", *words])
        return ci.main(), ran

    git("init", "-q")
    (tmp_path / ".ci").mkdir()
    shutil.copy(CHECKOUT / "tox.ini", tmp_path)
    monkeypatch.setattr(venv, "CHECKOUT", tmp_path)
    monkeypatch.setattr(venv, "prepare_process", lambda: None)
    return run


def test_ci_runs_everything_without_a_record(run_ci):
    """That is also so if the record is of other content. A failure stops nothing, and is not tried again."""
    assert run_ci({}) == (0, list(IN_CI))
    assert run_ci({".ci/passed": f"vm {'1' * 40}\n"}, failing=["slow"]) == (1, list(IN_CI))


def test_ci_runs_the_platforms_that_are_touched(run_ci):
    """The default product's tests run for every change, and a platform's until they have passed on its change."""
    chart, changed_cinder = "integrations/csi/deploy/values.yaml", IN_CI["cinder"]["description"]
    assert run_ci({}, "--record") == (0, [name for name in IN_CI if name not in ALWAYS])

    assert run_ci({"README.md": "text"}) == (0, ALWAYS)
    assert run_ci({chart: "text"}) == (0, [*ALWAYS, "kubernetes"])
    assert run_ci({}, "--record", failing=["kubernetes"]) == (1, ["kubernetes"])
    assert run_ci({}, "--record") == (0, ["kubernetes"])
    assert run_ci({"tox.ini": (CHECKOUT / "tox.ini").read_text().replace(changed_cinder, "")}) == (
        0,
        [*ALWAYS, "cinder"],
    )


def test_the_record_survives_another_history(run_ci, tmp_path):
    """A rebase, a squash or a shallow clone does not make every platform run again."""
    run_ci({"integrations/csi/deploy/values.yaml": "text"}, "--record")
    shutil.rmtree(tmp_path / ".git")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)

    assert run_ci({}) == (0, ALWAYS)


@pytest.mark.parametrize(
    ("words", "tests", "omits"),
    [
        ("", "tests", ""),
        ("--quick", "tests", "(slow or processes)"),
        ("--lowest", "lowest", ""),
        ("-k recovery", "tests -- -k recovery", ""),
        ("--soak 5 -k everybody", "soak -- -k everybody", ""),
    ],
)
def test_options_of_check(words, tests, omits, monkeypatch, capsys):
    """./check hands tox only the words that it got for pytest, and fails if tox does."""
    calls = []
    monkeypatch.setattr(venv, "prepare_process", lambda: None)
    monkeypatch.setattr(venv, "tox", lambda *arguments: calls.append(" ".join(arguments)) or 1)
    monkeypatch.setattr("sys.argv", ["check", *words.split()])
    for name in ("SHEEPDOG_SOAK_MINUTES", "SHEEPDOG_CHECK_OMITS", "SHEEPDOG_TEST_SUMMARY"):
        monkeypatch.setenv(name, "")  # so that it is restored
    monkeypatch.setattr(venv, "discard_demo", lambda: None)

    assert runpy.run_path(str(CHECKOUT / "check"))["main"]() == 1
    assert (calls, os.environ["SHEEPDOG_CHECK_OMITS"]) == ([f"run -q -e {tests}"], omits)
    assert capsys.readouterr().out.splitlines()[-1].startswith("FAILED in 0 min ")


def test_last_line_of_check():
    """It counts the tests, and names the packages for lack of which some were skipped."""

    def skip(reason, file=summary.SKIPS_FOR_LACK):
        return SimpleNamespace(longrepr=(file, 1, f"Skipped: {reason}"))

    passed, broken = {"passed": [None] * 1200}, [SimpleNamespace(nodeid="one")]
    optional = skip("this store has one disk", "kits/store.py")
    lacking = ["no etcd (Debian: apt-get install etcd-server)", "qemu-io is not installed", "fio is not installed"]
    skipped = [*map(skip, lacking), skip("mounting needs root"), optional]

    assert summary.line({**passed, "skipped": [optional]}) == "1,200 tests passed, none skipped for lack of a package"
    assert summary.line({**passed, "failed": broken, "error": broken, "skipped": skipped}) == (
        "1,200 tests passed, 1 failed, 3 skipped for lack of packages (apt-get install etcd-server fio qemu-utils), "
        "1 skipped for lack of root or of something else (-rs lists them)"
    )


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
    monkeypatch.setattr(sys, "argv", ["check"])
    monkeypatch.setenv("SHEEPDOG_TEST_SUMMARY", "")  # so that it is restored

    assert runpy.run_path(str(CHECKOUT / "check"))["main"]() == 0
    assert seen == [stays]


def test_an_old_python_hands_over(tmp_path):
    """./check continues with a newer Python from the PATH, and says what it needs if there is none."""
    old = Path("/usr/bin/python3.11")
    if not old.exists():
        missing_service(f"no {old} here (Debian 12: apt-get install python3-venv)")
    script = (
        "import pathlib, sys; from tools import venv; venv.STANDARD_PATH = ''; "
        "venv.PYTHON_OF_CONDA = pathlib.Path('/nonexistent'); venv.prepare_process(); print(sys.version, sys.argv[1:])"
    )

    def start():
        command, environment = [old, "-B", "-c", script, "a word"], {"PATH": str(tmp_path)}
        return subprocess.run(command, cwd=CHECKOUT, env=environment, capture_output=True, text=True, check=False)

    (tmp_path / "python3.16").symlink_to(old)  # like a name that pyenv has for a version that is not active
    refused = start()
    (tmp_path / "python3.17").symlink_to(Path(sys.executable).resolve())

    assert refused.returncode == 1 and refused.stderr.startswith("Python 3.14 or newer is needed; this is 3.11.")
    assert start().stdout == f"{sys.version} ['a word']\n"
