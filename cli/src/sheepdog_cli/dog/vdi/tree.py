"""``dog vdi tree`` and ``dog vdi graph``: the ancestry of snapshots and clones."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

from typer import Typer

from sheepdog.model.inode import InodeHeader
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import minute_text, print_json
from sheepdog_cli.dog.session import Session, name_text, pad
from sheepdog_cli.dog.vdi.walk import walk
from sheepdog_cli.sizes import format_size

HERE = "(you are here)"
BOLD, PLAIN = "\033[1m", "\033[0m"
INDENT_LEVELS_MAX = 64  # of JSON; the indentation of a thousand levels would be most of the output

app = Typer()


class Branch(NamedTuple):
    """A vdi and those made from it under the same name."""

    header: InodeHeader
    children: list[Branch]


@app.command("tree", context_settings=classic("aphT"))
def tree(session: Session, as_json: Json = False) -> None:
    """Show snapshots as a tree."""
    roots = grow([walked.header for walked in walk(session)])
    if as_json:
        _write_json(roots)
        return
    bold = sys.stdout.isatty()
    for root in roots:
        sys.stdout.writelines(line + "\n" for line in _draw(root, name_text(root.header.name), bold))


def grow(headers: list[InodeHeader]) -> list[Branch]:
    """The trees, in the order of the headers. A parent counts only if it has the same name."""
    branches = {header.vdi_id: Branch(header, []) for header in headers}
    roots = []
    for branch in branches.values():
        parent = branches.get(branch.header.parent_vdi_id)
        if parent is None or parent is branch or parent.header.name != branch.header.name:
            roots.append(branch)
        else:
            parent.children.append(branch)
    return roots


def _draw(root: Branch, name: str, bold: bool) -> Iterator[str]:
    """The lines of a tree. A volume may have any number of snapshots, each made from the one before."""
    line = name + "---"
    # Each entry has a branch, the text before its label, and the vertical bars and number of blanks below that text.
    todo = [(root, "", "", len(name) + 3)]
    while todo:
        branch, start, bars, blanks = todo.pop()
        if branch.header.is_snapshot:
            label = shown = f"[{minute_text(branch.header.create_time >> 32)}]"
        else:
            label, shown = HERE, f"{BOLD}{HERE}{PLAIN}" if bold else HERE
        line += start + shown
        blanks += len(label) + 1
        match branch.children:
            case []:
                yield line
                line = ""
            case [child]:
                todo.append((child, "---", bars, blanks + 2))
            case [first, *others, last]:
                below = bars + " " * blanks
                todo.append((last, below + "`-", bars, blanks + 2))
                todo += [(child, below + "|-", below + "| ", 0) for child in reversed(others)]
                todo.append((first, "-+-", below + "| ", 0))


def _write_json(roots: list[Branch]) -> None:
    """Prints one JSON document without recursion, because a long chain of snapshots is too deep for ``print_json``."""
    out = sys.stdout.write
    if not roots:
        print_json([])
        return
    out("[\n")
    levels = [iter(roots)]
    first = True
    while levels:
        branch = next(levels[-1], None)
        outer = "  " * min(2 * len(levels) - 1, INDENT_LEVELS_MAX)
        if branch is None:
            levels.pop()
            outer = "  " * min(2 * len(levels), INDENT_LEVELS_MAX)
            out(f"\n{outer}]" + (f"\n{outer[2:]}}}" if levels else "\n"))
            first = False
            continue
        inner = "  " * min(2 * len(levels), INDENT_LEVELS_MAX)
        values = _fields(branch.header).items()
        fields = "".join(f'{inner}"{key}": {json.dumps(value, ensure_ascii=False)},\n' for key, value in values)
        out(("" if first else ",\n") + f'{outer}{{\n{fields}{inner}"children": [')
        first = bool(branch.children)
        if branch.children:
            out("\n")
            levels.append(iter(branch.children))
        else:
            out(f"]\n{outer}}}")


def _fields(header: InodeHeader) -> dict[str, object]:
    return {
        "name": os.fsdecode(header.name),
        "vid": f"{header.vdi_id:x}",
        "snapshot": header.is_snapshot,
        "tag": os.fsdecode(header.tag),
        "created": header.create_time >> 32,
    }


@app.command("graph", context_settings=classic("aphT"))
def graph(session: Session) -> None:
    """Print the snapshot and clone graph in Graphviz format."""
    out = sys.stdout.write
    out('digraph G {\n  node [shape = "box", fontname = "Courier"];\n\n')
    out('  "0" [shape = "ellipse", label = "root"];\n\n')
    for walked in walk(session):
        out(_node(walked.header))
    out("}\n")


def _node(header: InodeHeader) -> str:
    created = time.localtime(header.create_time >> 32)
    name = name_text(header.name)
    snap_id = header.snap_id if header.is_snapshot else 0
    label = (
        f"Name: {_quoted(pad(name, -10))}\\n"
        f"Tag:  {snap_id:10x}\\n"
        f"Size: {format_size(header.vdi_size):>10}\\n"
        f"Date: {time.strftime('%Y-%m-%d', created):>10}\\n"
        f"Time: {time.strftime('%H:%M:%S', created):>10}"
    )
    color = "" if header.is_snapshot else ',\n    color="red"'
    return (
        f'  "{header.parent_vdi_id:x}" -> "{header.vdi_id:x}";\n'
        f'  "{header.vdi_id:x}" [\n'
        f'    group = "{_quoted(name)}",\n'
        f'    label = "{label}"{color}\n'
        "  ];\n\n"
    )


def _quoted(text: str) -> str:
    """The text, escaped for a quoted string of Graphviz."""
    return text.replace("\\", "\\\\").replace('"', '\\"')
