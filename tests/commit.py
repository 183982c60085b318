"""The id of the checked-out commit, from which CI draws its seeds and its share of the extended tests."""

import subprocess
from pathlib import Path


def head():
    """It is empty outside a Git checkout."""
    try:
        command = ["git", "-c", "safe.directory=*", "rev-parse", "HEAD"]
        return subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True).stdout.strip()
    except OSError:
        return ""
