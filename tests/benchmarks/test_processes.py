"""The measurement of several sheep on a host runs and reports."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "benchmarks" / "processes.py"


@pytest.mark.processes
@pytest.mark.usefixtures("fio")
def test_rows():
    """A line for each load."""
    arguments = [sys.executable, str(SCRIPT), "--processes", "2", "--seconds", "0.2", "--size", "4M"]
    lines = subprocess.check_output(arguments, text=True, timeout=110).splitlines()[1:]

    assert [line.split()[:5] for line in lines] == [
        ["2", "processes", op, "depth", depth] for op in ("read", "write") for depth in ("1", "16")
    ]
