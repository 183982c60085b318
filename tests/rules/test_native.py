"""The C extensions: they compile without a warning, a failure is reported, and sanitizers find nothing."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from sheepdog.testing.processes.services import missing_service

CHECKOUT = Path(__file__).resolve().parents[2]
THREADED_USERS = (
    "core/tests/toolkit/test_native_threads.py",
    "core/tests/daemon/runtime/test_ring.py",
    "core/tests/daemon/storage/test_open_files.py",
    "plugins/store_packs/tests/test_located_reads.py",
)
USERS = (
    *THREADED_USERS,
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


def test_no_format_with_a_length():
    """If the headers are of Python 3.13 or later, a format such as ``y#`` fails on 3.11, which the wheel allows."""
    sources = sorted((CHECKOUT / "core" / "native").glob("*.[ch]"))

    assert sources
    assert [path.name for path in sources if re.search(r'"[^"\n]*[suyzU]#[^"\n]*"', path.read_text())] == []


def test_failure_is_reported(tmp_path):
    """A compile that fails names the source, the reason, and what to install."""
    done = build(tmp_path, CC="false")

    assert done.returncode == 1
    assert "block_sums.c was not compiled (false exited with 1)" in done.stderr and "install gcc" in done.stderr


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("sanitizers", "library", "users"),
    [("address,undefined", "libasan.so", USERS), ("thread", "libtsan.so", THREADED_USERS)],
    ids=["address", "thread"],
)
def test_sanitizers(compiler, tmp_path, sanitizers, library, users):
    """The tests that use the extensions pass with the sanitizers for addresses, undefined behaviour and threads."""
    shutil.copytree(CHECKOUT / "core" / "src", tmp_path / "src", ignore=shutil.ignore_patterns("*.so"))
    assert build(tmp_path, "-g", "-O1", f"-fsanitize={sanitizers}", "-fno-sanitize-recover=all").returncode == 0
    runtime = subprocess.run(["cc", f"-print-file-name={library}"], capture_output=True, text=True, check=True).stdout
    variables = {
        "PYTHONPATH": str(tmp_path / "src"),
        "LD_PRELOAD": runtime.strip(),
        "PYTHONMALLOC": "malloc",  # so that the sanitizer knows the bounds of every buffer
        "ASAN_OPTIONS": "detect_leaks=0",  # the interpreter frees little at its end
        "TSAN_OPTIONS": "halt_on_error=1 ignore_noninstrumented_modules=1",
    }

    def run(*words):
        # The sanitizers of GCC 12 need fixed addresses on newer kernels.
        settings = (f"{name}={value}" for name, value in variables.items())
        command = ["setarch", "--addr-no-randomize", "env", *settings, sys.executable, *words]
        return subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False)

    found = run("-c", "from sheepdog.toolkit import _stripes; print(_stripes.__file__)")
    assert str(tmp_path) in found.stdout, found.stderr
    done = run("-m", "pytest", "-q", "--capture=sys", "-m", "not slow and not processes", *users)
    print(done.stdout[-200:])
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
