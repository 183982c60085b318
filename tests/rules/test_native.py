"""The C extensions: they compile without a warning, a failure is reported, and sanitizers find nothing."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from sheepdog.testing.processes.services import missing_service

CHECKOUT = Path(__file__).resolve().parents[2]
USERS = (
    "core/tests/daemon/recovery/test_patching.py",
    "plugins/store_packs/tests/test_layered_reads.py",
    "core/tests/toolkit/test_block_sums.py",
    "core/tests/daemon/storage/test_checksums.py",
    "core/tests/daemon/storage/test_prefetch.py",
    "core/tests/encryption/test_sectors.py",
    "core/tests/toolkit/test_stripes.py",
    "core/tests/store",
    "plugins/store_plain/tests",
)


def build(directory, *flags, **environment):
    command = [sys.executable, CHECKOUT / "core" / "native" / "build.py", directory, *flags]
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)


@pytest.fixture
def compiler():
    if shutil.which("cc") is None or not Path(sysconfig.get_path("include"), "Python.h").exists():
        missing_service("no C compiler or no Python headers here (Debian: apt-get install gcc python3-dev)")


@pytest.mark.slow
def test_no_warnings(compiler, tmp_path):
    """Every extension compiles with -Wall -Wextra -Werror."""
    done = build(tmp_path)

    assert (done.returncode, done.stderr) == (0, "")
    assert list(tmp_path.rglob("*.so"))


def test_failure_is_reported(tmp_path):
    """A compile that fails names the source and the reason."""
    done = build(tmp_path, CC="false")

    assert done.returncode == 1
    assert "stripes.c was not compiled (false exited with 1)" in done.stderr


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_sanitizers(compiler, tmp_path):
    """The tests that use the extensions pass with AddressSanitizer and UndefinedBehaviorSanitizer."""
    shutil.copytree(CHECKOUT / "core" / "src", tmp_path / "src", ignore=shutil.ignore_patterns("*.so"))
    assert build(tmp_path, "-g", "-O1", "-fsanitize=address,undefined", "-fno-sanitize-recover=all").returncode == 0
    runtime = subprocess.run(["cc", "-print-file-name=libasan.so"], capture_output=True, text=True, check=True).stdout
    environment = os.environ | {
        "PYTHONPATH": str(tmp_path / "src"),
        "LD_PRELOAD": runtime.strip(),
        "PYTHONMALLOC": "malloc",  # so that the sanitizer knows the bounds of every buffer
        "ASAN_OPTIONS": "detect_leaks=0",  # the interpreter frees little at its end
    }

    def run(*words):
        command = [sys.executable, *words]
        return subprocess.run(command, cwd=CHECKOUT, env=environment, capture_output=True, text=True, check=False)

    assert str(tmp_path) in run("-c", "from sheepdog.toolkit import _stripes; print(_stripes.__file__)").stdout
    done = run("-m", "pytest", "-q", "--capture=sys", "-m", "not slow and not processes", *USERS)
    print(done.stdout[-200:])
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
