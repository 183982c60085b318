"""Compiles what core has in C (``native/``), where there are a compiler and Python's headers.

hatchling runs it (``pyproject.toml`` names it) for wheels and editable installations. An extension only makes things
cheaper that Python code does as well, so where it cannot be made the packages are installed without it: the build
says why, and the log of a sheep names it. It keeps to Python's stable ABI: the file beside the sources serves
every CPython that the package allows.
"""

from __future__ import annotations

import ast
import runpy
import sysconfig
from pathlib import Path
from tempfile import TemporaryDirectory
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


def add_stubs(core: Path, build_data: dict[str, Any]) -> TemporaryDirectory[str]:
    """The wheel gets a type stub for each old public path, because type checkers run no ``sheepdog._moved``.

    Returns the directory of the stubs, which the caller keeps until the wheel is built.
    """
    directory = TemporaryDirectory()
    for package in ("client", "testing"):
        source = ast.parse((core / "src" / "sheepdog" / package / "__init__.py").read_text(encoding="utf-8"))
        moves = ast.literal_eval(next(node for node in ast.walk(source) if isinstance(node, ast.Dict)))
        for old, new in moves.items():
            stub = Path(directory.name) / f"{package}.{old}.pyi"
            module = new[1:] if new[0] == ":" else f"sheepdog.{package}.{new}"
            stub.write_text(f"from {module} import *\n", encoding="utf-8")
            inner = "/__init__" if any(other.startswith(f"{old}.") for other in moves) else ""
            build_data["force_include"][str(stub)] = f"sheepdog/{package}/{old.replace('.', '/')}{inner}.pyi"
    return directory


class Extension(BuildHookInterface[Any]):
    """Puts the extensions and the type stubs into the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        made = compile_extensions(Path(self.root))
        if version == "editable":
            return
        self._stubs = add_stubs(Path(self.root), build_data)
        if made:
            build_data["artifacts"].extend(made)  # git ignores them
            mark_platform(build_data)
