"""The measurement of a greedy neighbour runs, and its limit holds."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "benchmarks" / "neighbours.py"


@pytest.mark.processes
@pytest.mark.usefixtures("fio")
def test_rows():
    """Three rows; the greedy guest gets what it was left."""
    arguments = [sys.executable, str(SCRIPT), "--seconds", "2", "--iops", "50", "--json"]
    done = subprocess.run(arguments, capture_output=True, check=True, timeout=150)

    alone, beside, limited = json.loads(done.stdout)
    assert (alone["greedy"], beside["greedy"] > 0) == (0, True)
    assert 0 < limited["greedy"] < 100
    assert all(row["p99_ms"] >= row["p50_ms"] > 0 for row in (alone, beside, limited))
