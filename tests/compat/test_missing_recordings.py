"""What a run says without the recordings of the original, and that the numeric vectors need none."""

import os
import subprocess
import sys

from tests.support.vectors import VARIABLE

TESTS = """
from tests.support.vectors import vectors, vectors_path

def test_numbers():
    assert vectors()["rings"]

def test_recordings():
    vectors_path()
"""


def run(checkout, tmp_path, recordings):
    (tmp_path / "test_it.py").write_text(TESTS)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-p",
        "conftest",
        tmp_path / "test_it.py",
    ]
    environment = {**os.environ, VARIABLE: recordings, "CI": "true", "PYTEST_ADDOPTS": ""}
    return subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True).stdout


def test_summary_names_the_variable(checkout, tmp_path):
    """A fresh clone passes, in CI too, and the summary says what was skipped and how to run it."""
    output = run(checkout, tmp_path, "")

    assert "1 passed, 1 skipped" in output
    assert f"were skipped. To run them, set {VARIABLE}" in output


def test_wrong_directory_fails(checkout, tmp_path):
    """A misspelled directory does not silently turn the tests off."""
    output = run(checkout, tmp_path, str(tmp_path))

    assert "1 failed, 1 passed" in output
    assert "has no recordings" in output
