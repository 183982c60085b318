"""Compiles what core has in C (``native/``), where there are a compiler and Python's headers.

hatchling runs it (``pyproject.toml`` names it) for wheels and editable installations. An extension only makes things
cheaper that Python code does as well, so where it cannot be made the packages are installed without it. It keeps to
Python's stable ABI: the file beside the sources serves every CPython that the package allows.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

EXTENSIONS = {
    "src/sheepdog/daemon/storage/_block_sums.abi3.so": ("native/block_sums.c", "native/sum_blocks.h"),  # x86-64 only
    "src/sheepdog/toolkit/_open_files.abi3.so": ("native/open_files.c",),
    "src/sheepdog/toolkit/_stripes.abi3.so": ("native/stripes.c",),
}


def compile_extensions(core: Path) -> list[str]:
    """The extensions that can be made here. They lie beside the sources in ``core``, no older than their own."""
    if sys.platform != "linux":
        return []
    return [name for name, sources in EXTENSIONS.items() if _compile(core / name, [core / one for one in sources])]


def _compile(extension: Path, sources: list[Path]) -> bool:
    if extension.exists() and all(extension.stat().st_mtime > source.stat().st_mtime for source in sources):
        return True
    compiler = shlex.split(os.environ.get("CC") or "cc")
    made = extension.with_suffix(f".{os.getpid()}")  # running processes may have the old file mapped
    command = [*compiler, "-O3", "-shared", "-fPIC", f"-I{sysconfig.get_path('include')}", "-o", str(made)]
    try:
        done = subprocess.run([*command, str(sources[0])], capture_output=True, check=False)
        if done.returncode == 0:
            made.replace(extension)
            return True
    except OSError:
        pass  # there is no such compiler, or nothing can be written here
    for left in (made, extension):  # the latter is of older sources
        with suppress(OSError):
            left.unlink()
    return False


def mark_platform(build_data: dict[str, Any]) -> None:
    """The wheel is for this kind of machine."""
    build_data["pure_python"] = False
    build_data["tag"] = f"cp311-abi3-{sysconfig.get_platform().replace('-', '_').replace('.', '_')}"


class Extension(BuildHookInterface[Any]):
    """Puts the extensions into the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        made = compile_extensions(Path(self.root))
        if made and version != "editable":
            build_data["artifacts"].extend(made)  # git ignores them
            mark_platform(build_data)
