"""Each benchmark runs on real sheep and fills its table. The figures themselves are not judged."""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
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
    """The numbers of each line, by its first cell, in the first table."""
    done = benchmarks(words[0], *SHORT, *words[1:])
    assert done.returncode == 0, done.stderr
    first_table = re.search(r"^(\|.*\n)+", done.stdout, re.MULTILINE)[0]
    lines = [line.strip("| ").split(" | ") for line in first_table.splitlines()][2:]
    numbers = re.compile(r"[\d,.() ]+")
    return {
        first.strip("`"): [float(cell.split()[0].replace(",", "")) for cell in cells if numbers.fullmatch(cell)]
        for first, *cells in lines
    }


@pytest.fixture
def hosts():
    if reason := why_not() or (shutil.which("fio") is None and "no fio here (Debian: fio)"):
        missing_service(reason)
    if not os.path.exists("/dev/loop-control"):
        missing_service("no loop devices here")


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
        pytest.param(
            "main --systems plain,disk@./core/.. --rows sixteen,neighbour,aged,snap,thin", 5, marks=pytest.mark.soak
        ),
        pytest.param("options --rows w16", 3, marks=pytest.mark.soak),
        pytest.param("erasure ./core/.. --rows w16", 1, marks=pytest.mark.soak),
        ("nvme --rows w16,r16", 1),
        ("recovery", 3),
        pytest.param("disruptions --seconds 2", 2, marks=pytest.mark.soak),
        pytest.param("space", 4, marks=pytest.mark.soak),
        pytest.param("memory --size 400", 4, marks=pytest.mark.soak),
        pytest.param("census --size 400", 3, marks=pytest.mark.soak),
        pytest.param("events", 4, marks=pytest.mark.soak),
        pytest.param("node --size 400", 5, marks=pytest.mark.soak),
        pytest.param("volumes", 7, marks=pytest.mark.soak),
        pytest.param("ageing --nights 2 --snapshots 4 --volumes 2 --reboots 1 --disks 1", 26, marks=pytest.mark.soak),
        pytest.param("shards", 1, marks=pytest.mark.soak),
        pytest.param("snapshots", 1, marks=pytest.mark.soak),
        ("s3 --rows put1,new16,get16", 3),
        pytest.param("main --wide-size 64 --systems disk,ceph --rows wide-r1,w16,clone", 3, marks=pytest.mark.soak),
    ],
)
def test_tables(hosts, words, lines):
    """The subcommands that set up hosts fill every line."""
    if "ceph" in words and shutil.which("ceph-osd") is None:
        pytest.skip("no Ceph here")

    rows = table(*words.split())

    assert len(rows) >= lines
    assert all(numbers and min(numbers) > 0 for numbers in rows.values())


@pytest.mark.processes
@pytest.mark.slow
def test_kept_cluster(hosts, tmp_path):
    """The main benchmark has a separate disk and full layouts. A second command reuses them, and remove ends all."""
    kept, page = tmp_path / "kept", tmp_path / "page.md"
    page.write_text("".join(f"<!-- benchmarks {name} -->\n\n\n" for name in ("main", "main-limits", "main-wide")))
    words = ("main", "--keep", kept, "--systems", "disk", "--wide-size", 64, "--rows", "wide-w16,w16")
    try:
        first = table(*words, "--update", page)
        second = benchmarks(*words, *SHORT)
        other_size = benchmarks(*words, "--size", 64)
        devices = {(kept / "disk" / name).stat().st_dev for name in ("disk0", "system/data0")}
        for path in (kept / "disk" / "disk0").rglob("index.db*"):
            shutil.copy(path, tmp_path)
    finally:
        removed = benchmarks("remove", kept)
    with closing(sqlite3.connect(tmp_path / "index.db")) as index:
        (full,) = index.execute("SELECT count(*) FROM shards WHERE used = 1024 AND NOT high >> 31").fetchone()

    assert list(first) == ["wide-w16", "w16"]
    assert page.read_text().count("| `w16` |") == 3
    assert (len(devices), full) == (2, (64 + 32) // 4)
    assert second.returncode == 0, second.stderr
    assert "restarting" in second.stderr
    assert "writing" not in second.stderr
    assert "prepared with other sizes" in other_size.stderr
    assert removed.returncode == 0, removed.stderr
    assert not kept.exists()
    pids = re.search(r"pids (.*)", second.stderr)[1].split()
    assert len(pids) == 3
    assert not any(Path(f"/proc/{pid}/ns/net").exists() for pid in pids)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("classic docs", "docs has no core/src"),
        ("main --systems disks", "there is no system 'disks'; choose from disk,"),
        ("main --wide-size 6", "a multiple of 4"),
        ("remove docs", "docs has no kept cluster"),
        ("main --rows w2", "there is no row 'w2'; choose from w1,"),
        ("ageing --nights 0", "invalid number value: '0'"),
        ("ageing --snapshots 150", "a multiple of that of the volumes"),
        ("all --rounds 0", "invalid number value: '0'"),
    ],
)
def test_bad_arguments(words, message):
    """A wrong argument is named before any cluster starts."""
    done = benchmarks(*words.split())

    assert done.returncode
    assert message in done.stderr
