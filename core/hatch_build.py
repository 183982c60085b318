"""Compiles what core has in C (``native/``), where there are a compiler and Python's headers.

hatchling runs it (``pyproject.toml`` names it) for wheels and editable installations. An extension only makes things
cheaper that Python code does as well, so where it cannot be made the packages are installed without it: the build
says why, and the log of a sheep names it. It keeps to Python's stable ABI: the file beside the sources serves
every CPython that the package allows.
"""

from __future__ import annotations

import runpy
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


def compile_extensions(core: Path) -> list[str]:
    """The extensions that can be made here. They lie beside the sources in ``core``, no older than their own."""
    made: list[str] = runpy.run_path(str(core / "native" / "build.py"))["compile_extensions"](core)
    return made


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
