"""A new release of a library cannot break a commit: the checks install exact versions, and internals have a bound."""

import ast
import importlib.metadata
import os
import re
import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tools import lock, venv

LINES = [line for line in venv.LOCK.read_text().splitlines() if not line.startswith("#")]
WANTED = [Requirement(line) for line in lock.requirements()]
PROJECTS = [*venv.packages(), *(path.parent for path in venv.CHECKOUT.glob("integrations/*/pyproject.toml"))]

DOCUMENTED_BASES = {  # their libraries document them for subclassing
    "anyio.abc.ObjectReceiveStream",
    "cinder.volume.driver.BaseVD",
    "cinder.volume.driver.ManageableVD",
    "opentelemetry.sdk.trace.export.SpanExporter",
    "prometheus_client.registry.Collector",
    "pydantic.BaseModel",
    "starlette.responses.JSONResponse",
}
DISTRIBUTIONS = {"etcd3": "cslab-etcd3"}
INDIRECT = {"kazoo", "pluggy", "pyeclib"}  # private attributes of instances, the form of its marks, a file of its wheel


def locked(python=None):
    """The versions by name, for that version of Python or the running one."""
    environment = python and {"python_version": python, "python_full_version": f"{python}.0"}
    pins = [pin for pin in map(Requirement, LINES) if pin.marker is None or pin.marker.evaluate(environment)]
    versions = {canonicalize_name(pin.name): str(pin.specifier).removeprefix("==") for pin in pins}
    assert len(versions) == len(pins)
    return versions


def test_only_names_and_versions():
    """The lock names no index and no URL, so it serves behind any mirror."""
    assert [line for line in LINES if not re.fullmatch(r"[a-z0-9-]+==[\w.!+]+( ; [^/:@]+)?", line)] == []


@pytest.mark.parametrize("python", ["3.11", "3.12", "3.13", "3.14", "3.15"])
def test_every_requirement_is_locked(python):
    """After a change of a requirement, run: python3 -m tools.lock --keep"""
    versions, environment = locked(python), {"python_version": python}
    wanted = [one for one in WANTED if one.marker is None or one.marker.evaluate(environment)]

    assert len(wanted) > 40
    assert [str(one) for one in wanted if canonicalize_name(one.name) not in versions] == []
    assert [str(one) for one in wanted if versions[canonicalize_name(one.name)] not in one.specifier] == []


def test_this_environment_follows_the_lock():
    """The libraries that run these tests, and those that they need in turn, have the locked versions."""
    if os.environ.get("SHEEPDOG_LOCK"):
        pytest.skip("this environment ignores the lock")
    installed = {canonicalize_name(one.name): one for one in importlib.metadata.distributions()}
    waiting, versions = list(WANTED), {}
    while waiting:
        one = waiting.pop()
        name = canonicalize_name(one.name)
        if name in installed and name not in versions and (one.marker is None or one.marker.evaluate({"extra": ""})):
            versions[name] = installed[name].version
            waiting += map(Requirement, installed[name].requires or ())

    assert "uvicorn" in versions
    assert dict(versions.items() - locked().items()) == {}


def test_a_new_lock_installs_again(tmp_path, monkeypatch):
    """uv gets the lock for libraries and for build systems, and runs again when the lock has changed."""
    calls, file, python = [], tmp_path / "a lock", tmp_path / "bin" / "python"
    monkeypatch.setenv("SHEEPDOG_LOCK", str(file))
    monkeypatch.setattr(venv, "_has", lambda *_: True)
    monkeypatch.setattr(subprocess, "run", lambda words, **_: calls.append(words) or subprocess.CompletedProcess([], 0))
    for text in ("anyio==4.16.0", "anyio==4.16.0", "anyio==4.17.0"):
        file.write_text(text)
        venv._install(python, "some", ["anyio"])

    assert len(calls) == 2
    assert {f"--constraints={file.as_uri()}", f"--build-constraints={file.as_uri()}"} < set(calls[1])


def internals(tree):
    """The libraries of which a module subclasses an undocumented class, or reads or replaces a private part."""
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names.update({(name := alias.name.partition(".")[0]): name for alias in node.names})
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names.update({alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names})
    used = [base for node in ast.walk(tree) if isinstance(node, ast.ClassDef) for base in node.bases]
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and (isinstance(node.ctx, ast.Store) or re.match("_[^_]", node.attr)):
            used.append(node)
    for node in used:
        first, dot, rest = ast.unparse(node).partition("[")[0].partition(".")
        if first in names and names[first] + dot + rest not in DOCUMENTED_BASES:
            library = names[first].partition(".")[0]
            if not library.startswith("sheepdog") and library not in sys.stdlib_module_names:
                yield DISTRIBUTIONS.get(library, library)


def test_internals_have_an_upper_bound():
    """Users install without the lock, and a library may change its internals in any release."""
    sources = [path for project in PROJECTS for path in project.glob("src/**/*.py")]
    libraries = INDIRECT.union(*(internals(ast.parse(path.read_bytes())) for path in sources))
    requirements = []
    for project in PROJECTS:
        table = tomllib.loads((project / "pyproject.toml").read_text())["project"]
        for some in (table.get("dependencies", ()), *table.get("optional-dependencies", {}).values()):
            requirements += [one for one in map(Requirement, some) if one.name in libraries]

    assert {"uvicorn", "pysyncobj"} < libraries
    assert {one.name for one in requirements} == libraries
    assert [str(one) for one in requirements if not {part.operator for part in one.specifier} & {"<", "=="}] == []
