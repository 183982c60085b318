"""The fuzz targets: on their seeds and former findings in every run, and under atheris with ``./check --soak``."""

import copy
import json
import os
import subprocess
import sys
from pathlib import Path

import cbor2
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
    fuzz_targets.management_targets.NODE.stop()


def confused(value, odd):
    """Copies of the value in which one item, at any depth, is replaced by one of ``odd``."""
    yield from odd
    if isinstance(value, dict | list):
        for key in [key for key in value if key != "do"] if isinstance(value, dict) else range(len(value)):
            for other in confused(value[key], odd):
                changed = copy.copy(value)
                changed[key] = other
                yield changed


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ["management", "rest"])
def test_wrong_types(name):
    """Each field of each seed gets values of other types and extreme sizes, which random bytes rarely make."""
    target, seeds = fuzz_targets.TARGETS[name]
    odd = [None, True, -1, 0, 255, (1 << 64) - 1, float("nan"), "", "x" * 300, "\0", "[" * 300, [[]], {"a": 1}]
    failures = []
    for seed in seeds:
        line, _, body = seed.partition(b"\n")
        if name == "management":
            inputs = map(cbor2.dumps, confused(cbor2.loads(seed), [*odd, b"", b"\xff\0" * 200]))
        else:
            inputs = (
                line + b"\n" + json.dumps(one).encode() for one in confused(json.loads(body or "0"), [*odd, "\ud800"])
            )
        for data in inputs:
            try:
                target(data)
            except Exception as error:
                failures.append(f"{error}: {data!r:.200}")
    fuzz_targets.management_targets.NODE.stop()

    assert not failures, "\n".join(failures)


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
