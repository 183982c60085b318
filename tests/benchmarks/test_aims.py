"""Ways of writing can be compared with each other and with bare loops; how good they are is not judged here."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "benchmarks" / "aims.py"


@pytest.mark.processes
@pytest.mark.parametrize(
    ("aim", "ways"),
    [("log", ["one flush each", "with the log"]), ("bytes", ["3 copies", "4:2", "3 copies, bare", "4:2, bare"])],
)
def test_rows(aim, ways):
    """A row for each way, of which the first is what the others are compared with."""
    arguments = ["--only", aim, "--rounds", "1", "--seconds", "0.2", "--json"]
    rows = json.loads(subprocess.check_output([sys.executable, str(SCRIPT), *arguments], timeout=110))

    assert [row["way"] for row in rows] == ways
    assert rows[0]["ratios"] == [1]
    assert all(row["per_second"] > 0 and row["cpu_us"] > 0 for row in rows)
