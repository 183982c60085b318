"""No module needs, by any detour, a module that needs it.

Modules in a circle can only be read, tested and moved together. An import inside a function or under TYPE_CHECKING
hides a circle from the interpreter, not from the reader, so it counts like any other.
"""

import ast
import re
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

from .syntax import parse, statements

CHECKOUT = Path(__file__).resolve().parents[2]
ROOTS = sorted(path for pattern in ("*/src", "*/*/src") for path in CHECKOUT.glob(pattern) if path.parts[-2][0] != ".")


def modules(roots):
    """Every module below these directories by its full name; a package stands for its ``__init__.py``."""
    found = {}
    for root in roots:
        for path in sorted(root.rglob("*.py")):
            parts = path.relative_to(root).with_suffix("").parts
            found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


def all_statements(source):
    return statements(parse(source))


def lines_like_imports(source):
    """Every import, and the examples in docstrings too. It costs a tenth of a parse of the whole file."""
    for line in re.findall(r"\n *((?:from [\w.]+ )?import (?:\([^)]*\)|.*))", re.sub("#.*", "", "\n" + source)):
        with suppress(SyntaxError):
            yield from ast.parse(line).body


def needed(name, path, known, read):
    """The known modules that this one imports, wherever the import stands.

    That Python also runs the packages around an imported module does not count: a package may gather what is in it.
    """
    package = name.split(".") if path.name == "__init__.py" else name.split(".")[:-1]
    for node in read(path.read_text(encoding="utf-8")):
        if isinstance(node, ast.Import):
            wanted = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            above = package[: len(package) - node.level + 1] if node.level else []
            source = ".".join([*above, *([node.module] if node.module else [])])
            wanted = [f"{source}.{alias.name}" if f"{source}.{alias.name}" in known else source for alias in node.names]
        else:
            continue
        yield from (module for module in wanted if module in known)


def circles(roots, read=all_statements):
    """One line for each circle, in the order of the imports; opening the first may open others."""
    known = modules(roots)
    graph = {name: set(needed(name, path, known, read)) for name, path in known.items()}
    found = []
    while True:
        try:
            TopologicalSorter({name: sorted(graph[name]) for name in sorted(graph)}).prepare()
        except CycleError as error:
            circle = error.args[1][:0:-1]  # without its repeated end; each was needed by the next one
            first = circle.index(min(circle))
            circle = [*circle[first:], *circle[: first + 1]]
            found.append(" -> ".join(circle))
            graph[circle[0]].remove(circle[1])
        else:
            return found


def test_no_circle_of_imports():
    """The modules of all distributions can be put in one order in which each needs only those before it."""
    assert ROOTS

    found = circles(ROOTS, lines_like_imports) and circles(ROOTS)

    assert not found, "circles of imports:\n" + "\n".join(found)


def test_hidden_circles_are_found(tmp_path):
    """Imports count in functions, under TYPE_CHECKING, relative ones, and those that lead through a third module."""
    package = tmp_path / "flock"
    package.mkdir()
    (package / "__init__.py").write_text("from flock.ram import Ram\n")
    (package / "ewe.py").write_text("def lamb():\n    from flock import ram\n")
    (package / "ram.py").write_text("if TYPE_CHECKING:\n    from .shepherd import Shepherd\n")
    (package / "shepherd.py").write_text("import flock.ewe\n")

    assert circles([tmp_path]) == ["flock.ewe -> flock.ram -> flock.shepherd -> flock.ewe"]
    assert circles([tmp_path], lines_like_imports) == circles([tmp_path])

    (package / "shepherd.py").write_text("import flock_of_others.ewe\n")
    assert circles([tmp_path]) == []
