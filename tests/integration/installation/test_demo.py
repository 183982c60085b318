"""The example that ``./demo`` runs is the main job of the whole system: it must work, and clean up, always."""

import fcntl
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from scenes import DRIVER

from sheepdog.testing.processes.cluster import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.matrix]

PROGRAM = Path(__file__).resolve().parents[3] / "examples" / "main_job.py"
CELL = [
    *("--driver", DRIVER),
    *("--store", os.environ.get("SHEEPDOG_TEST_STORE", "plain")),
    *("--redundancy", os.environ.get("SHEEPDOG_TEST_REDUNDANCY", "copies")),
]


@pytest.fixture(autouse=True)
def one_demo_at_a_time():
    """Cells of the matrix that run in parallel take turns here.

    ``sheep init`` takes the first free NBD port from 10809 on, so one demo can take the port of another's killed sheep.
    """
    with PROGRAM.open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@pytest.fixture
def image(tmp_path):
    """A disk image of our own: nothing is downloaded."""
    path = tmp_path / "disk.img"
    path.write_bytes(random.Random(3).randbytes(5 << 20) + bytes(3 << 20))
    return path


@pytest.fixture
def place():
    """The program's directory for temporary files; short, because the path of a Unix socket has a limit."""
    with tempfile.TemporaryDirectory(prefix="demo-") as directory:
        yield Path(directory)


def processes_below(directory):
    """Command lines of all processes that name the directory."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue  # it ended meanwhile
        if str(directory) in command:
            found.append(command)
    return found


def path_without(program, directory):
    """A search path with every other program, because each driver needs its own servers and tools."""
    directory.mkdir()
    names = {path.name for place in os.get_exec_path() for path in Path(place).glob("*")} - {program}
    for name in names:
        if found := shutil.which(name):
            (directory / name).symlink_to(found)
    return str(directory)


@pytest.mark.parametrize(
    "with_qemu",
    [
        pytest.param(True, id="qemu-img", marks=pytest.mark.covering),
        pytest.param(False, id="own-client", marks=pytest.mark.slow),
    ],
)
def test_main_job(place, image, tmp_path, with_qemu):
    """Import, snapshot, clone, change, kill -9: everything reads back identical, and nothing is left behind."""
    env = {**os.environ, "TMPDIR": str(place)}
    if not with_qemu:
        env["PATH"] = path_without("qemu-img", tmp_path / "bin")

    done = subprocess.run(
        [sys.executable, str(PROGRAM), "--image", str(image), *CELL], env=env, capture_output=True, text=True
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("identical") == 6 and "Nothing was lost." in done.stdout
    assert ("our own NBD client" in done.stdout) or with_qemu
    assert list(place.iterdir()) == []
    assert processes_below(place) == []


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["ctrl-c", "sigterm"])
def test_interrupted(place, image, number):
    """Stopped in the middle, the program ends with 130 and takes its sheep and files with it."""
    env = {**os.environ, "TMPDIR": str(place)}
    program = subprocess.Popen(
        [sys.executable, "-u", str(PROGRAM), "--image", str(image), *CELL],
        env=env,
        stdout=subprocess.PIPE,
        text=True,
        # as from a terminal: a job in the background of a shell hands on that Ctrl-C is ignored
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    for line in program.stdout:
        if "sheep join" in line:
            break
    wait_until(lambda: len(processes_below(place)) >= 3, "a second sheep to start")

    program.send_signal(number)
    rest = program.stdout.read()
    program.stdout.close()

    assert program.wait(30) == 130, rest
    assert list(place.iterdir()) == []
    assert processes_below(place) == []
