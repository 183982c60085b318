"""The programs end quietly when their output goes to a pipe that its reader has closed."""

import os
import subprocess
import sys

import pytest


@pytest.mark.parametrize("unbuffered", ["", "1"], ids=["buffered", "unbuffered"])
@pytest.mark.parametrize(
    "command", ["sheep init --help", "sheep --help", "dog --help", "sheepfs --help", "service absent.toml"]
)
def test_closed_pipe(command: str, unbuffered: str) -> None:
    """The program exits with 2 and prints no traceback, whether a write fails or the last flush."""
    program, *words = command.split()
    reader, writer = os.pipe()
    os.close(reader)

    with open(writer, "wb") as pipe:
        done = subprocess.run(
            [sys.executable, "-c", f"from sheepdog_cli.{program} import main; main()", *words],
            env={**os.environ, "PYTHONUNBUFFERED": unbuffered},
            stdout=pipe,
            stderr=subprocess.PIPE,
            check=False,
        )

    assert (done.returncode, done.stderr) == (2, b"")
