"""Makes one distribution of all packages of the checkout, for ``pip install .`` and ``pip install git+URL``.

hatchling runs it (``pyproject.toml`` of the checkout names it). What the distribution needs and offers is what
``core/``, ``cli/`` and ``plugins/*`` say in their own files: a new plugin is in it as soon as its directory exists.
"""

from __future__ import annotations

import runpy
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

OWN = "sheepdog-"  # requirements that begin so are parts of the bundle


def members(root: Path) -> Iterator[Path]:
    """The directories of the distributions that the bundle has."""
    yield root / "core"
    yield root / "cli"
    yield from sorted(path.parent for path in root.glob("plugins/*/pyproject.toml"))


def foreign(requirements: list[str]) -> list[str]:
    return [requirement for requirement in requirements if not requirement.startswith(OWN)]


def gather(root: Path) -> dict[str, Any]:
    """What the members say under ``[project]``, as one project would."""
    version = ""
    dependencies: set[str] = set()
    scripts: dict[str, str] = {}
    groups: dict[str, dict[str, str]] = {}
    extras: dict[str, list[str]] = {}
    for member in members(root):
        project = tomllib.loads((member / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        version = version or project["version"]
        dependencies.update(foreign(project.get("dependencies", [])))
        scripts.update(project.get("scripts", {}))
        for group, entries in project.get("entry-points", {}).items():
            groups.setdefault(group, {}).update(entries)
        for extra, wanted in project.get("optional-dependencies", {}).items():
            if others := foreign(wanted):
                extras.setdefault(extra, []).extend(others)
    return {
        "version": f"{version}+all",
        "dependencies": sorted(dependencies),
        "optional-dependencies": extras,
        "scripts": scripts,
        "entry-points": groups,
    }


def shared(root: Path) -> dict[str, str]:
    """What the members put beside the Python packages, such as man pages: file and place."""
    found = {}
    for member in members(root):
        project = tomllib.loads((member / "pyproject.toml").read_text(encoding="utf-8"))
        wheel = project["tool"]["hatch"]["build"]["targets"]["wheel"]
        found.update({str(member / source): place for source, place in wheel.get("shared-data", {}).items()})
    return found


class Metadata(MetadataHookInterface):
    """Fills in what ``pyproject.toml`` calls dynamic."""

    def update(self, metadata: dict[str, Any]) -> None:
        metadata.update(gather(Path(self.root)))


class Content(BuildHookInterface[Any]):
    """Puts the packages and other files of all members into the wheel; an editable one points to their sources."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        build_data["shared_data"].update(shared(Path(self.root)))
        sources = [member / "src" for member in members(Path(self.root))]
        core = runpy.run_path(str(Path(self.root) / "core" / "hatch_build.py"))
        core["compile_extensions"](Path(self.root) / "core")
        if version == "editable":
            paths = Path(self.directory) / "sheepdog-all.pth"
            paths.parent.mkdir(parents=True, exist_ok=True)
            paths.write_text("".join(f"{source}\n" for source in sources), encoding="utf-8")
            build_data["force_include_editable"] = {str(paths): paths.name}
            return
        core["mark_platform"](build_data)
        for source in sources:
            for package in source.iterdir():
                if (package / "__init__.py").exists():
                    build_data["force_include"][str(package)] = package.name
