"""The measurement of objects over HTTP runs and reports."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "benchmarks" / "http_load.py"


@pytest.mark.processes
def test_rows():
    """A row for each load, with numbers in it."""
    arguments = [sys.executable, str(SCRIPT), "--servers", "sheep", "--copies", "1", "--seconds", "0.3", "--json"]
    done = subprocess.run(arguments, capture_output=True, check=True, timeout=110)

    rows = json.loads(done.stdout)
    assert len(rows) == 8 and {row["server"] for row in rows} == {"sheep"}
    assert all(row["per_s"] > 0 and row["median_ms"] > 0 for row in rows)


def test_listing_rows():
    """The benchmark of listings gives a row for each state of the listing sheep."""
    arguments = [sys.executable, str(SCRIPT.with_name("http_listing.py")), "--keys", "50", "--rounds", "1", "--json"]
    done = subprocess.run(arguments, capture_output=True, check=True, timeout=110)

    rows = json.loads(done.stdout)
    assert [row["sheep"] for row in rows] == ["cold", "behind", "next page"]
    assert all(row["reads"] > 0 for row in rows)
