"""The fuzz targets: on their seeds and former findings in every run, and under atheris with ``./check --soak``."""

import os
import subprocess
import sys
from pathlib import Path

import fuzz_targets
import pytest

FINDINGS = [
    line.split()
    for line in Path(__file__).with_name("findings.txt").read_text().splitlines()
    if line and not line.startswith("#")
]


@pytest.mark.parametrize("name", fuzz_targets.TARGETS)
def test_known_inputs(name):
    """Each target passes on its seeds, and on every input that once made it fail."""
    target, seeds = fuzz_targets.TARGETS[name]

    assert seeds and {found for found, _ in FINDINGS} <= set(fuzz_targets.TARGETS)
    for data in (b"", *seeds, *(bytes.fromhex(data) for found, data in FINDINGS if found == name)):
        target(data)


@pytest.mark.soak
@pytest.mark.timeout(0)
@pytest.mark.parametrize("name", fuzz_targets.TARGETS)
def test_fuzz(name, tmp_path):
    """atheris finds no failing input in five minutes, or in SHEEPDOG_FUZZ_SECONDS."""
    pytest.importorskip("atheris")
    seconds = os.environ.get("SHEEPDOG_FUZZ_SECONDS", "300")
    command = [sys.executable, fuzz_targets.__file__, name, tmp_path / "corpus", f"-max_total_time={seconds}"]

    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)

    found = [f"{name} {path.read_bytes().hex()}" for path in tmp_path.glob("corpus-*")]
    assert done.returncode == 0, f"{done.stdout[-3000:]}{done.stderr[-2000:]}\nfor findings.txt: {found}"
