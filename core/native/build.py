"""Compiles the C extensions of core. It needs nothing but the standard library, a compiler and Python's headers.

    python core/native/build.py DIRECTORY [FLAG...]

compiles them below DIRECTORY with warnings as errors, and exits with 1 if one fails. A test runs that.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

EXTENSIONS = {
    "src/sheepdog/toolkit/_block_sums.abi3.so": ("block_sums.c", "sum_blocks.h"),
    "src/sheepdog/encryption/_xts.abi3.so": ("xts.c",),
    "src/sheepdog/toolkit/_open_files.abi3.so": ("open_files.c", "open_file.h"),
    "src/sheepdog/daemon/data/runtime/_ring.abi3.so": ("ring.c", "open_file.h"),
    "src/sheepdog/toolkit/_stripes.abi3.so": ("stripes.c",),
}
ADVICE = "Sheepdog needs Linux, a C compiler and Python's headers; on Debian: apt-get install gcc python3-dev"
NATIVE = Path(__file__).resolve().parent


def compile_extensions(root: Path, flags: Sequence[str] = ()) -> list[str]:
    """The extensions, which are below ``root`` now, no older than their sources.

    :raises SystemExit: one was not compiled. The message says why, and what to install.
    """
    for name, sources in EXTENSIONS.items():
        _compile(root / name, [NATIVE / source for source in sources], flags)
    return list(EXTENSIONS)


def _compile(extension: Path, sources: list[Path], flags: Sequence[str]) -> None:
    if extension.exists() and all(extension.stat().st_mtime > source.stat().st_mtime for source in sources):
        return
    compiler = shlex.split(os.environ.get("CC") or "cc")
    made = extension.with_suffix(f".{os.getpid()}")  # running processes may have the old file mapped
    command = [*compiler, "-O3", "-Wall", "-Wextra", "-shared", "-fPIC", "-isystem", sysconfig.get_path("include")]
    try:
        extension.parent.mkdir(parents=True, exist_ok=True)
        status = subprocess.run([*command, *flags, "-o", str(made), str(sources[0])], check=False).returncode
        if status == 0:
            made.replace(extension)
            return
        reason = f"{compiler[0]} exited with {status}"
    except OSError as error:
        reason = f"{error.filename}: {error.strerror}"
    for left in (made, extension):  # the latter is of older sources
        with suppress(OSError):
            left.unlink()
    raise SystemExit(f"{sources[0].name} was not compiled ({reason}). {ADVICE}")


if __name__ == "__main__":
    compile_extensions(Path(sys.argv[1]), ["-Werror", *sys.argv[2:]])
