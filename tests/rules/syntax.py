"""Fast walks through Python source, for the rules that read all of it. ``ast.walk`` costs more than a parse."""

import ast
import gc
from collections.abc import Iterator


def parse(source: str) -> ast.Module:
    """A tree has many objects and no garbage, so the garbage collector waits."""
    gc.disable()
    try:
        return ast.parse(source)
    finally:
        gc.enable()


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """The statements below the node, at any depth."""
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child)


def strings(source: str, *, asserts: bool = True) -> Iterator[ast.Constant]:
    """The string literals without docstrings, in no particular order. An f-string gives its constant parts."""
    pending = [parse(source)]
    while pending:
        node = pending.pop()
        kind = type(node)
        if kind is ast.Constant:
            if isinstance(node.value, str):
                yield node
        elif kind is list:
            pending += node
        elif kind is ast.Name or (kind is ast.Assert and not asserts):
            continue
        elif isinstance(node, ast.AST) and not (kind is ast.Expr and type(node.value) is ast.Constant):
            pending += [getattr(node, field) for field in node._fields]
