#!/usr/bin/env python3
"""Writes docs/api.md and docs/reference/management-api.md from the docstrings of the plugin and the management API.

    .venv/bin/python tools/apireference.py

The sources are read, not imported: so constants and type aliases have their text too, the string below them. A test
compares the file with the sources, and names what has no text.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

CHECKOUT = Path(__file__).resolve().parent.parent
SOURCES = CHECKOUT / "core" / "src"
PAGE = CHECKOUT / "docs" / "api.md"
MANAGEMENT_PAGE = CHECKOUT / "docs" / "reference" / "management-api.md"

Function = ast.FunctionDef | ast.AsyncFunctionDef

# What stands together, by the module that defines it, in the order of the page.
CHAPTERS = {
    "Plugins": ("sheepdog.api", "sheepdog.contracts.hookspecs"),
    "Cluster drivers": (
        "sheepdog.contracts.cluster",
        "sheepdog.toolkit.group.session",
        "sheepdog.toolkit.group.log",
        "sheepdog.toolkit.linux",
    ),
    "Object stores": (
        "sheepdog.contracts.store",
        "sheepdog.contracts.incoming",
        "sheepdog.toolkit.filestore.store",
        "sheepdog.contracts.store_interfaces",
        "sheepdog.toolkit.filestore.direct",
        "sheepdog.contracts.stopped_disks",
        "sheepdog.toolkit.filestore.disk",
        "sheepdog.toolkit.filestore.disk_set",
        "sheepdog.toolkit.block_sums",
        "sheepdog.toolkit.filestore.open_files",
        "sheepdog.toolkit.net.file_ranges",
        "sheepdog.toolkit.held",
        "sheepdog.toolkit.reserve",
    ),
    "Redundancy": ("sheepdog.contracts.redundancy", "sheepdog.toolkit.stripes"),
    "Transports": (
        "sheepdog.contracts.transport",
        "sheepdog.toolkit.net.tcp",
        "sheepdog.toolkit.net.streams",
        "sheepdog.toolkit.net.tls",
        "sheepdog.toolkit.pki.credentials",
        "sheepdog.contracts.access",
        "sheepdog.toolkit.net.handshakes",
        "sheepdog.model.identity",
    ),
    "Front ends": (
        "sheepdog.contracts.frontend",
        "sheepdog.contracts.siblings",
        "sheepdog.contracts.overview",
        "sheepdog.model.attachments",
        "sheepdog.contracts.orders",
        "sheepdog.contracts.commands",
        "sheepdog.contracts.measurements",
        "sheepdog.contracts.hypervolumes",
        "sheepdog.contracts.changed_blocks",
        "sheepdog.contracts.host_paths",
        "sheepdog.model.nvme",
        "sheepdog.contracts.outside",
        "sheepdog.contracts.traces",
        "sheepdog.toolkit.audit",
        "sheepdog.toolkit.net.http_server",
        "sheepdog.toolkit.pki.server_certificate",
        "sheepdog.model.health",
        "sheepdog.model.sizes",
        "sheepdog.model.plural",
        "sheepdog.model.http_users",
        "sheepdog.toolkit.httpusers",
    ),
    "Services of core": (
        "sheepdog.contracts.services",
        "sheepdog.toolkit.options",
        "sheepdog.toolkit.textfiles",
        "sheepdog.toolkit.directories",
        "sheepdog.toolkit.file_access",
    ),
    "Nodes, objects and placement": (
        "sheepdog.model.node",
        "sheepdog.model.ids",
        "sheepdog.model.overlays",
        "sheepdog.model.ordering",
        "sheepdog.model.hashing",
        "sheepdog.model.ring",
    ),
    "Errors": ("sheepdog.errors",),
}

HEAD = """\
<!-- Made by tools/apireference.py from the docstrings; changes are lost. -->

# Plugin API

`sheepdog.api` exports everything on this page. A plugin imports only this and the management API. The
[plugin guide](plugins.md) shows how the parts fit together, and which compatibility they promise. A *mutator* is a
method of a store that changes a shard; core never runs two of them at once for one key.
"""

# The modules of ``sheepdog.management`` with operations, by their headings.
OPERATIONS = {
    "Volumes": "volumes",
    "Snapshots and clones": "snapshots",
    "Labels, limits and caching": "volume_settings",
    "Trash": "trash",
    "Attachments": "attachments",
    "NVMe over TCP": "nvme",
    "Schedules": "schedules",
    "Nodes and health": "cluster",
    "Moves": "moves",
    "One volume as a whole": "details",
    "Hosts and capacity": "hosts",
    "Jobs": "jobs",
    "Tokens": "tokens",
}

MANAGEMENT_HEAD = """\
<!-- Made by tools/apireference.py from the docstrings; changes are lost. -->

# Management API

`sheepdog.client.management` exports everything on this page. `Client` has each operation as a blocking method, and
`AsyncClient` and `Management` have it as a coroutine. The [guide](../management-api.md) explains ids, retries and
errors.
"""


class Entry(NamedTuple):
    """Something that can be described."""

    name: str
    """With its class before it."""

    form: str
    """How it is written: a call with its arguments, a name with its type."""

    text: str
    """The docstring; empty if there is none."""

    bases: tuple[str, ...] = ()
    """Of a class, those that are on the page, too."""


@cache
def parse(module: str) -> ast.Module:
    return ast.parse((SOURCES / Path(*module.split("."))).with_suffix(".py").read_text(encoding="utf-8"))


@cache
def definitions(module: str) -> dict[str, tuple[ast.stmt, str]]:
    """What a module defines, and the string below it."""
    return described(parse(module).body)


def imports(module: str) -> dict[str, str]:
    """Each name that a module imports and where from, also what it imports for types only."""
    found = (node for node in ast.walk(parse(module)) if isinstance(node, ast.ImportFrom) and node.module)
    return {alias.name: str(node.module) for node in found for alias in node.names}


def described(body: list[ast.stmt]) -> dict[str, tuple[ast.stmt, str]]:
    """The definitions of a module or class by name, with their text."""
    found: dict[str, tuple[ast.stmt, str]] = {}
    for at, node in enumerate(body):
        if isinstance(node, ast.ClassDef | Function):
            found[node.name] = node, ast.get_docstring(node) or ""
        elif isinstance(node, ast.AnnAssign | ast.Assign):
            target = node.target if isinstance(node, ast.AnnAssign) else node.targets[0]
            below = body[at + 1] if at + 1 < len(body) else None
            if isinstance(target, ast.Name):
                text = ""
                if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant):
                    text = inspect.cleandoc(str(below.value.value))
                found[target.id] = node, text
    return found


@cache
def exported() -> dict[str, str]:
    """Each name of ``sheepdog.api.__all__`` and the module that defines it."""
    names, _ = definitions("sheepdog.api")["__all__"]
    assert isinstance(names, ast.Assign)
    homes = {}
    for name in ast.literal_eval(names.value):
        home = "sheepdog.api"
        while name not in definitions(home):
            home = imports(home)[name]
        homes[name] = home
    return homes


def signature(node: Function, *, method: bool = False) -> str:
    """As one writes the call."""
    arguments = ast.unparse(node.args)
    if method:
        arguments = re.sub(r"^(self|cls)(, )?", "", arguments)
    returns = f" -> {ast.unparse(node.returns)}" if node.returns is not None else ""
    return f"{node.name}({arguments}){returns}"


def entries(name: str, module: str) -> Iterator[Entry]:
    """What is to be said of an exported name: of itself, then of the public members of a class.

    A method that a base class describes is left out, and so is one that says nothing but what it overrides.
    """
    node, text = definitions(module)[name]
    if isinstance(node, Function):
        yield Entry(name, signature(node), text)
    elif not isinstance(node, ast.ClassDef):
        value = ast.unparse(node.value) if isinstance(node, ast.AnnAssign | ast.Assign) and node.value else ""
        yield Entry(name, f"{name} = {value}", text)
    else:
        bases = [ast.unparse(base) for base in node.bases]
        members = described(node.body)
        start, said = members.get("__init__", (None, ""))
        form = name
        if isinstance(start, Function):
            form = signature(start, method=True).replace("__init__", name).removesuffix(" -> None")
        elif is_record(node):
            fields = ", ".join(ast.unparse(inner) for inner in node.body if isinstance(inner, ast.AnnAssign))
            form = f"{name}({re.sub(r'= field[(]default=[^()]*[)]', '= ...', fields)})"
        yield Entry(
            name, form, "\n\n".join(filter(None, (text, said))), tuple(base for base in bases if base in exported())
        )
        inherited = {member for base in bases for member in members_of(base)}
        for member, (inner, said) in members.items():
            if member.startswith("_") or (member in inherited and not said):
                continue
            if isinstance(inner, Function):
                marks = [ast.unparse(mark) for mark in inner.decorator_list]
                result = ast.unparse(inner.returns) if inner.returns is not None else ""
                form = f"{member}: {result}" if "property" in marks else signature(inner, method=True)
                yield Entry(f"{name}.{member}", form, said)
            elif isinstance(inner, ast.AnnAssign) and (said or not is_record(node)):
                yield Entry(f"{name}.{member}", f"{member}: {ast.unparse(inner.annotation)}", said)


def is_record(node: ast.ClassDef) -> bool:
    """Its fields are told by their names and types, or by the text of the class."""
    marks = [ast.unparse(mark) for mark in node.decorator_list]
    return any("dataclass" in mark for mark in marks) or "NamedTuple" in [ast.unparse(base) for base in node.bases]


def members_of(base: str) -> set[str]:
    """The names that a class of the API and its own bases describe."""
    node = definitions(exported()[base])[base][0] if base in exported() else None
    if not isinstance(node, ast.ClassDef):
        return set()
    own = {name for name, (_, text) in described(node.body).items() if text}
    return own.union(*(members_of(ast.unparse(above)) for above in node.bases))


def gaps() -> list[str]:
    """What has no text."""
    shown = ((name, module) for modules in CHAPTERS.values() for module in modules for name in shown_of(module))
    return [entry.name for name, module in shown for entry in entries(name, module) if not entry.text]


def shown_of(module: str) -> list[str]:
    """What a module has for plugins: the names that the API exports, and the hooks."""
    homes = exported()
    return [name for name in definitions(module) if homes.get(name) == module or name.startswith("sheepdog_")]


def markdown(text: str) -> str:
    """A docstring as Markdown: its fields become a list."""
    text = re.sub(r":\w+:`~?([^`]+)`", r"`\1`", text).replace("``", "`")
    text = re.sub(r"^:param (\w+):", r"* `\1`:", text, flags=re.MULTILINE)
    text = re.sub(r"^:returns?:", r"* returns", text, flags=re.MULTILINE)
    text = re.sub(r"^:raises (\w+):", r"* raises `\1`:", text, flags=re.MULTILINE)
    return re.sub(r"::$", ":", text, flags=re.MULTILINE)


def page() -> str:
    """The whole file."""
    without = set(exported().values()) - {module for modules in CHAPTERS.values() for module in modules}
    assert not without, f"in which chapter is {', '.join(sorted(without))}?"
    parts = [HEAD]
    for chapter, modules in CHAPTERS.items():
        parts.append(f"## {chapter}\n")
        for module in modules:
            for name in shown_of(module):
                parts += section(name, module)
    return "\n".join(parts)


def section(name: str, module: str) -> Iterator[str]:
    """The paragraphs about one name."""
    first, *members = entries(name, module)
    above = f", from `{first.bases[0]}`" if first.bases else ""
    yield f"### {name}\n\n`{first.form}`{above}\n\n{markdown(first.text)}\n"
    for member in members:
        said = textwrap.indent(markdown(member.text), "    ")  # MkDocs needs four spaces
        yield f"* **`{member.form}`**\n\n{said}\n"


def management_page() -> str:
    """The whole reference of the management API."""
    public = "sheepdog.client.management"
    parts = [MANAGEMENT_HEAD, "## Clients\n"]
    for name in ("Client", "AsyncClient"):
        parts += section(name, public)
    for heading, short in OPERATIONS.items():
        module = f"sheepdog.management.{short}"
        parts.append(f"## {heading}\n")
        (group,) = (name for name in definitions(module) if name.endswith("Operations"))
        for entry in list(entries(group, module))[1:]:
            parts.append(f"### {entry.name.partition('.')[2]}\n\n`{entry.form}`\n\n{markdown(entry.text)}\n")
    names, _ = definitions(public)["__all__"]
    assert isinstance(names, ast.Assign)
    homes = {name: imports(public).get(name) for name in ast.literal_eval(names.value) if name != "Management"}
    for heading, errors in (("Records", False), ("Errors", True)):
        parts.append(f"## {heading}\n")
        for name, home in homes.items():
            if home is not None and home.endswith(".errors") == errors:
                parts += section(name, home)
    return "\n".join(parts)


def main() -> None:
    """The files are as the sources say."""
    MANAGEMENT_PAGE.write_text(management_page(), encoding="utf-8")
    PAGE.write_text(page(), encoding="utf-8")


if __name__ == "__main__":
    main()
