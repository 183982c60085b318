"""Replaces the code of functions in a running interpreter, so that all references to them follow."""

import ast
import gc
import inspect
from pathlib import Path
from types import CodeType, FunctionType

CHECKOUT = Path(__file__).resolve().parents[2]


def parse(path):
    """:param path: within the checkout."""
    return ast.parse((CHECKOUT / path).read_text())


def _codes_in(code):
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes_in(constant)


def _place(code):
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _compiled(filename, tree):
    code = compile(ast.fix_missing_locations(tree), filename, "exec", dont_inherit=True)
    return {_place(one): one for one in _codes_in(code) if not one.co_name.startswith("<")}


def install(trees):
    """The functions of these imported modules get the code that they have in the trees, where they keep their lines.

    :param trees: by path within the checkout.
    """
    codes = {}
    for path, tree in trees.items():
        codes |= _compiled(str(CHECKOUT / path), tree)
    gc.unfreeze()
    functions = [one for one in gc.get_objects() if type(one) is FunctionType and _place(one.__code__) in codes]
    gc.freeze()
    assert functions, f"none of {list(trees)} was imported from {CHECKOUT}"
    for function in functions:
        new = codes[_place(function.__code__)]
        # A function that no longer uses a variable of its closure must still have it.
        if new.co_freevars != function.__code__.co_freevars:
            raise ValueError(f"the closure of {function.__qualname__} would change")
        function.__code__ = new


def edit(function, old, new):
    """Replaces a text that the function has exactly once."""
    (lines, first), code = inspect.getsourcelines(function), function.__code__
    assert "".join(lines).count(old) == 1, f"{function.__qualname__} does not have {old!r} exactly once"
    module = Path(code.co_filename).read_text().splitlines(keepends=True)
    module[first - 1 : first - 1 + len(lines)] = ["".join(lines).replace(old, new)]
    function.__code__ = _compiled(code.co_filename, ast.parse("".join(module)))[_place(code)]
