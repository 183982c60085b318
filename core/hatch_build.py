"""Compiles what core has in C (``native/``).

hatchling runs it (``pyproject.toml`` names it) for wheels and editable installations. The extensions keep to Python's
stable ABI: the file beside the sources serves every CPython that the package allows.
"""

from __future__ import annotations

import runpy
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


def compile_extensions(core: Path) -> list[str]:
    """The extensions. They lie beside the sources in ``core``, no older than their own."""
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
        if version != "editable":
            build_data["artifacts"].extend(made)  # git ignores them
            mark_platform(build_data)
