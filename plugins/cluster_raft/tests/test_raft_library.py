"""The private parts of pysyncobj that the adapter uses are still there, and no other module uses any."""

from __future__ import annotations

import ast
import inspect
import re
from importlib.metadata import requires, version
from pathlib import Path

import pysyncobj
import pysyncobj.journal
import pysyncobj.serializer
import pytest

from sheepdog_cluster_raft import library

ADAPTER = Path(library.__file__)
SUBCLASSES = {"log", "transport", "voting"}  # the modules that inherit from the library, through the adapter
ADVICE = "pysyncobj has changed: compare sheepdog_cluster_raft/library.py with its source"


def private_names(path: Path) -> set[str]:
    """The private attributes that a module uses or defines in a class, spelled as they are from outside."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    names = set()
    for owner in [tree, *(node for node in tree.body if isinstance(node, ast.ClassDef))]:
        for node in ast.walk(owner):
            name = getattr(node, "attr", None) or (node.name if isinstance(node, ast.FunctionDef) else "")
            if name.startswith("_") and not name.endswith("__"):
                names.add(f"_{owner.name}{name}" if name.startswith("__") and owner is not tree else name)
    return names


def library_names() -> set[str]:
    return set().union(*map(private_names, Path(pysyncobj.__file__).parent.glob("*.py")))


def test_version_is_pinned():
    """The installed version is the only one that the package accepts."""
    assert f"pysyncobj=={version('pysyncobj')}" in requires("sheepdog-cluster-raft"), ADVICE


def test_private_names_exist():
    """Each private name in the adapter is the library's. An override of a name that is gone would never be called."""
    own = set(vars(library._Serializer(None)))

    assert private_names(ADAPTER) - own - library_names() == set(), ADVICE
    assert "createJournal" in pysyncobj.SyncObj.__init__.__code__.co_names, ADVICE


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (library.LibraryServer, pysyncobj.SyncObj),
        (library.LibraryTransport, library.TCPTransport),
        (library.Journal, pysyncobj.journal.Journal),
        (library._Serializer, pysyncobj.serializer.Serializer),
    ],
    ids=lambda cls: cls.__name__,
)
def test_overrides_take_the_same_arguments(ours, theirs):
    """A method that replaces one of the library has that method's parameters."""
    shared = [name for name in vars(ours) if not name.endswith("__") and hasattr(theirs, name)]

    assert shared
    for name in shared:
        parameters = [list(inspect.signature(getattr(cls, name)).parameters) for cls in (ours, theirs)]
        assert parameters[0] == parameters[1], f"{name}: {ADVICE}"


def test_serializer_is_complete():
    """The adapter's serializer has every method of the one that it replaces."""
    missing = {name for name in vars(pysyncobj.serializer.Serializer) if name[0] != "_"} - set(
        vars(library._Serializer)
    )

    assert missing == set(), ADVICE


def test_only_the_adapter_knows_the_library():
    """No other module imports the library, or uses or shadows one of its private names."""
    theirs = library_names()
    for path in set(ADAPTER.parent.glob("*.py")) - {ADAPTER}:
        text = path.read_text(encoding="utf-8")
        # Only in a subclass of the library's classes can an attribute of ``self`` be the library's.
        own = set() if path.stem in SUBCLASSES else set(re.findall(r"self\.(_\w+)", text))

        assert "import pysyncobj" not in text and "from pysyncobj" not in text, path.name
        assert (private_names(path) - own) & theirs == set(), path.name
