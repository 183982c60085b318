"""Each benchmark runs on real sheep and fills its table. The figures themselves are not judged."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from sheepdog.testing.processes.network import why_not
from sheepdog.testing.processes.server import missing_service

ROOT = Path(__file__).resolve().parents[2]
SHORT = ("--rounds", "1", "--seconds", "0.2", "--size", "32")


def benchmarks(*words):
    command = [sys.executable, "-m", "benchmarks", *map(str, words)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def table(*words):
    """The numbers of each line, by its first cell."""
    done = benchmarks(words[0], *SHORT, *words[1:])
    assert done.returncode == 0, done.stderr
    lines = [line.strip("| ").split(" | ") for line in done.stdout.splitlines() if line.startswith("|")][2:]
    numbers = re.compile(r"[\d,.() ]+")
    return {
        first.strip("`"): [float(cell.split()[0].replace(",", "")) for cell in cells if numbers.fullmatch(cell)]
        for first, *cells in lines
    }


@pytest.fixture
def hosts():
    if reason := why_not() or (shutil.which("fio") is None and "no fio here (Debian: fio)"):
        missing_service(reason)


@pytest.mark.slow
@pytest.mark.processes
def test_classic_checkouts(tmp_path):
    """Two checkouts get rate, p99, CPU and a ratio, and --update replaces nothing but the table."""
    page = tmp_path / "page.md"
    page.write_text("before\n\n<!-- benchmarks classic -->\n\n| old |\n| table |\n\nafter\n")

    rows = table("classic", ROOT, ROOT, "--rows", "w16,r4m", "--update", page)

    assert list(rows) == ["w16", "r4m"]
    assert all(len(numbers) == 8 and min(numbers) > 0 for numbers in rows.values())
    assert re.fullmatch(r"before\n\n<!-- benchmarks classic -->\n\n\| row (.*\n){4}\nafter\n", page.read_text())


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "lines"),
    [
        ("product --rows mix16,thin,snap", 3),
        pytest.param("endurance ./core/..", 5, marks=pytest.mark.soak),
        pytest.param("wide ./core/.. --rows w16,r16", 2, marks=pytest.mark.soak),
        pytest.param("options --rows w16", 3, marks=pytest.mark.soak),
        pytest.param("erasure ./core/.. --rows w16", 1, marks=pytest.mark.soak),
        ("nvme --rows w16,r16", 1),
        ("recovery", 3),
        pytest.param("absence", 4, marks=pytest.mark.soak),
        pytest.param("space", 4, marks=pytest.mark.soak),
        pytest.param("memory --size 400", 4, marks=pytest.mark.soak),
        pytest.param("census --size 400", 3, marks=pytest.mark.soak),
        pytest.param("events", 4, marks=pytest.mark.soak),
        pytest.param("node --size 400", 4, marks=pytest.mark.soak),
        pytest.param("volumes", 7, marks=pytest.mark.soak),
        pytest.param("shards", 1, marks=pytest.mark.soak),
        pytest.param("snapshots", 1, marks=pytest.mark.soak),
        ("s3 --rows put1,new16,get16", 3),
        pytest.param("ceph --rows w16,snap", 2, marks=pytest.mark.soak),
    ],
)
def test_tables(hosts, words, lines):
    """The subcommands that set up hosts fill every line."""
    if words.startswith("ceph") and shutil.which("ceph-osd") is None:
        pytest.skip("no Ceph here")

    rows = table(*words.split())

    assert len(rows) >= lines
    assert all(numbers and min(numbers) > 0 for numbers in rows.values())


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("classic docs", "docs has no core/src"),
        ("product --rows w2", "there is no row 'w2'; choose from w1,"),
        ("all --rounds 0", "invalid number value: '0'"),
    ],
)
def test_bad_arguments(words, message):
    """A wrong argument is named before any cluster starts."""
    done = benchmarks(*words.split())

    assert done.returncode
    assert message in done.stderr
