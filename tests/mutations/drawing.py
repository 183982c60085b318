"""Lists the small changes that can be made to a file, and makes one."""

import ast
import hashlib
from typing import NamedTuple

from .editing import install, parse

_OPPOSITES = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt, ast.Eq: ast.NotEq, ast.NotEq: ast.Eq}
_OPPOSITES |= {ast.Add: ast.Sub, ast.Sub: ast.Add}


class Mutation(NamedTuple):
    """
    :param place: of the syntax that it replaces.
    :param statement: the line and the column of the statement that has it.
    """

    path: str
    function: str
    old: str
    new: str
    place: tuple
    statement: tuple

    @property
    def name(self):
        """It stays the same when other lines change."""
        return f"{self.path.rpartition('/')[2]} {self.function}: {self.old} -> {self.new}"

    def rank(self, seed):
        return hashlib.sha256(f"{seed} {self.name}".encode()).digest()

    def apply(self):
        new = ast.parse(self.new).body[0]
        place = self.place

        class Replacing(ast.NodeTransformer):
            def visit(self, node):
                if not isinstance(node, ast.expr | ast.stmt) or _place(node) != place:
                    return self.generic_visit(node)
                made = new if isinstance(node, ast.stmt) else new.value
                for part in ast.walk(made):
                    ast.copy_location(part, node)
                # The old code stays where it cannot run, so that the function keeps its variables.
                if isinstance(node, ast.stmt):
                    return ast.copy_location(ast.If(ast.Constant(False), [node], [made]), node)
                return ast.copy_location(ast.IfExp(ast.Constant(False), node, made), node)

        install({self.path: Replacing().visit(parse(self.path))})


def _place(node):
    return type(node).__name__, node.lineno, node.col_offset, node.end_lineno, node.end_col_offset


def mutations_of(path):
    """Assertions, messages and annotations are left alone."""
    found = {}

    def visit(node, function, statement):
        if isinstance(node, ast.Assert | ast.Raise | ast.arguments | ast.JoinedStr) or _is_logging(node):
            return
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            for child in node.body:
                visit(child, f"{function}.{node.name}".lstrip("."), None)
            return
        statement = node if isinstance(node, ast.stmt) else statement
        for target, new in _changes(node) if function else ():
            at = statement.lineno, statement.col_offset
            mutation = Mutation(path, function, ast.unparse(target), new, _place(target), at)
            found.setdefault(mutation.name, mutation)
        for child in ast.iter_child_nodes(node):
            visit(child, function, statement)

    visit(parse(path), "", None)
    return list(found.values())


def _is_logging(node):
    return isinstance(node, ast.Expr) and ast.unparse(node).startswith("logger.")


def _changes(node):
    """Each is a part of the node, and the text that replaces it."""
    if isinstance(node, ast.If | ast.IfExp) and not any(isinstance(one, ast.NamedExpr) for one in ast.walk(node.test)):
        yield node.test, "False"
        yield node.test, "True"
    elif isinstance(node, ast.BoolOp) and not any(isinstance(one, ast.NamedExpr) for one in ast.walk(node)):
        for value in node.values:
            rest = [one for one in node.values if one is not value]
            yield node, ast.unparse(ast.BoolOp(node.op, rest) if len(rest) > 1 else rest[0])
    elif isinstance(node, ast.Compare) and type(node.ops[0]) in _OPPOSITES:
        operators = [_OPPOSITES[type(node.ops[0])](), *node.ops[1:]]
        yield node, f"({ast.unparse(ast.Compare(node.left, operators, node.comparators))})"
    elif isinstance(node, ast.BinOp) and type(node.op) in _OPPOSITES:
        yield node, ast.unparse(ast.BinOp(node.left, _OPPOSITES[type(node.op)](), node.right))
    elif isinstance(node, ast.Constant) and isinstance(node.value, bool):
        yield node, str(not node.value)
    elif (
        (isinstance(node, ast.Expr) and isinstance(node.value, ast.Call | ast.Await))
        or isinstance(node, ast.AugAssign)
        or (isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Attribute))
    ):
        yield node, "pass"
