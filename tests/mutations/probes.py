"""Finds out which branches of some files run, with a probe at the beginning of each block.

A probe is one store to a byte array. A tracer would double the time of a run, and call into the simulated system.
"""

import ast
import builtins
from typing import NamedTuple

from .editing import CHECKOUT, install, parse

FUNCTION, REST = "function", "rest"  # the latter follows a statement that may have left the block
_COMPOUND = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.Try, ast.With, ast.AsyncWith, ast.Match)


class Probe(NamedTuple):
    """:param parent: the number of the probe that comes before it on every path; -1 for a function."""

    path: str
    line: int
    function: str
    kind: str
    parent: int


def files_of(patterns):
    return tuple(sorted({str(path.relative_to(CHECKOUT)) for one in patterns for path in CHECKOUT.glob(one)}))


class Probes:
    """``reached`` has a byte for each probe of ``all``."""

    def __init__(self, paths):
        self.all, self._trees = [], {path: parse(path) for path in paths}
        self.before = {}
        """By the path, line and column of a statement, the number of the last probe before it."""
        for path, tree in self._trees.items():
            self._definitions(path, tree.body, "")
        self.reached = bytearray(len(self.all))

    def install(self):
        builtins._reached_ = self.reached
        install(self._trees)

    def _definitions(self, path, body, prefix):
        for node in body:
            if isinstance(node, ast.ClassDef):
                self._definitions(path, node.body, f"{prefix}{node.name}.")
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not all(map(_is_constant, node.body)):
                node.body = self._block(Probe(path, node.lineno, prefix + node.name, FUNCTION, -1), node.body)

    def _probe(self, probe):
        self.all.append(probe)
        place = {"lineno": probe.line, "end_lineno": probe.line, "col_offset": 0, "end_col_offset": 0}
        target = ast.Subscript(ast.Name("_reached_", ast.Load()), ast.Constant(len(self.all) - 1), ast.Store())
        return ast.Assign([target], ast.Constant(1), **place)

    def _block(self, probe, statements):
        made, last, is_after = [self._probe(probe)], len(self.all) - 1, False
        for node in statements:
            if is_after:
                made.append(self._probe(probe._replace(line=node.lineno, kind=REST, parent=last)))
                last = len(self.all) - 1
            self.before[probe.path, node.lineno, node.col_offset] = last
            self._within(probe._replace(line=node.lineno, parent=last), node)
            made.append(node)
            is_after = isinstance(node, _COMPOUND)
        return made

    def _within(self, probe, node):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            self._definitions(probe.path, [node], f"{probe.function}.")
        elif isinstance(node, ast.If):
            node.body = self._block(probe._replace(kind="true"), node.body)
            node.orelse = self._block(probe._replace(kind="false"), node.orelse)
        elif isinstance(node, _COMPOUND):
            is_loop = isinstance(node, ast.For | ast.AsyncFor | ast.While)
            for name in ("body", "orelse", "finalbody"):
                if block := getattr(node, name, None):
                    setattr(node, name, self._block(probe._replace(kind="loop" if is_loop else REST), block))
            for one in (*getattr(node, "handlers", ()), *getattr(node, "cases", ())):
                kind = "except" if isinstance(node, ast.Try) else "case"
                one.body = self._block(probe._replace(line=one.body[0].lineno - 1, kind=kind), one.body)

    def report(self, reached):
        """Lines that name each outermost branch which has not run, and then the share of each directory."""
        totals = {}
        for probe, has_run in zip(self.all, reached, strict=True):
            if probe.kind != REST:
                totals.setdefault(probe.path.rpartition("/")[0], []).append(has_run)
            if not has_run and (probe.parent < 0 or reached[probe.parent]) and probe.kind != REST:
                yield f"not reached: {probe.path}:{probe.line} {probe.function}: {probe.kind}"
        for directory, runs in totals.items():
            yield f"{directory}: {sum(runs)} of {len(runs)} branches ({sum(runs) / len(runs):.0%})"


def _is_constant(node):
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def union(many):
    """Of several values of ``reached``."""
    return bytes(map(any, zip(*many, strict=True)))
