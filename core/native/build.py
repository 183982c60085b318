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
    "src/sheepdog/daemon/runtime/_ring.abi3.so": ("ring.c", "open_file.h"),
    "src/sheepdog/toolkit/_stripes.abi3.so": ("stripes.c",),
}
X86_ONLY = "block_sums.c"
NATIVE = Path(__file__).resolve().parent


def wanted() -> dict[str, list[Path]]:
    """The extensions for this kind of machine, and their sources."""
    platform = sysconfig.get_platform()
    return {
        name: [NATIVE / source for source in sources]
        for name, sources in EXTENSIONS.items()
        if platform.startswith("linux") and (platform.endswith("x86_64") or X86_ONLY not in sources)
    }


def compile_extensions(root: Path, flags: Sequence[str] = ()) -> list[str]:
    """The extensions that are below ``root`` now, no older than their sources. Each failure is reported on stderr."""
    return [name for name, sources in wanted().items() if _compile(root / name, sources, flags)]


def _compile(extension: Path, sources: list[Path], flags: Sequence[str]) -> bool:
    if extension.exists() and all(extension.stat().st_mtime > source.stat().st_mtime for source in sources):
        return True
    compiler = shlex.split(os.environ.get("CC") or "cc")
    made = extension.with_suffix(f".{os.getpid()}")  # running processes may have the old file mapped
    command = [*compiler, "-O3", "-Wall", "-Wextra", "-shared", "-fPIC", "-isystem", sysconfig.get_path("include")]
    try:
        extension.parent.mkdir(parents=True, exist_ok=True)
        status = subprocess.run([*command, *flags, "-o", str(made), str(sources[0])], check=False).returncode
        if status == 0:
            made.replace(extension)
            return True
        reason = f"{compiler[0]} exited with {status}"
    except OSError as error:
        reason = f"{error.filename}: {error.strerror}"
    sys.stderr.write(f"warning: {sources[0].name} was not compiled ({reason}); slower Python code takes its place\n")
    for left in (made, extension):  # the latter is of older sources
        with suppress(OSError):
            left.unlink()
    return False


if __name__ == "__main__":
    sys.exit(compile_extensions(Path(sys.argv[1]), ["-Werror", *sys.argv[2:]]) != list(wanted()))
