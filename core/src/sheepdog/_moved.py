"""Keeps the import paths of a release working after its modules have moved.

An old path yields the very module that the new path yields, so ``isinstance`` and patches work across both.
Type checkers do not see this finder, so ``hatch_build.py`` puts a stub for each old public path into the wheel.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType


class _OldPaths:
    """A finder and loader, in the sense of :mod:`importlib`, for the old paths of one package."""

    def __init__(self, new_paths: dict[str, str]) -> None:
        self._new_paths = new_paths

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in self._new_paths:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # importlib.abc.Loader is slow to import

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        # The import statement returns what it finds in sys.modules afterwards, not the module that it created.
        new = self._new_paths[module.__name__]
        try:
            sys.modules[module.__name__] = importlib.import_module(new)
        except ModuleNotFoundError as error:
            if error.name != new.partition(".")[0]:
                raise
            advice = f"{module.__name__} is now {new}; try: pip install {error.name.replace('_', '-')}"
            raise ModuleNotFoundError(advice, name=error.name) from None

    def get_code(self, name: str) -> CodeType:
        """Returns the code that ``python -m`` runs for an old path."""
        source = f"import runpy; runpy.run_module({self._new_paths[name]!r}, run_name='__main__', alter_sys=True)"
        return compile(source, name, "exec")


def keep_old_paths(package: str, moves: dict[str, str]) -> None:
    """Makes each key of ``moves`` another name of the module that its value names.

    Both are relative to ``package``, except for a value that begins with a colon: that is the full name of a module in
    a plugin.
    """
    paths = {f"{package}.{old}": new[1:] if new[0] == ":" else f"{package}.{new}" for old, new in moves.items()}
    # It comes first, or Python would load the modules of a moved package a second time, under their old names.
    sys.meta_path.insert(0, _OldPaths(paths))
