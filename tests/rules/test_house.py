"""The node knows one store, one format and one earlier release. Packages named ``edges`` convert all others."""

import ast
import re
import tomllib
from pathlib import Path

import pytest

from sheepdog import api

from . import syntax

CHECKOUT = Path(__file__).resolve().parents[2]
DAEMON = CHECKOUT / "core/src/sheepdog/daemon"
WINGS = ("control", "data", "repair")
EARLIER = r"(?:0\.1|1\.[0-4])(?:\.\d)?(?![\d%]|\.\d)"
RELEASE = re.compile(
    rf"\b(?:[Rr]eleases?|API|Sheepdog|sheep|nodes?|clients?|dog|[Ss]ince|before|up to)"
    rf"(?:[\s#]+(?:of|up to|before))?[\s#]+{EARLIER}(?! [mµ]?s\b)|(?<![\d.])(?:0\.1|1\.[1-4])\.0(?![\d.])"
)
OF_OTHERS = ("original Sheepdog 1.0", "0x00010400  # 1.4.0")  # the original's version, and that of NVMe


def sources():
    """The text of each shipped file outside the edges, by its path. The kits ask stores for their interfaces."""
    tops = (CHECKOUT / "core", CHECKOUT / "cli", *CHECKOUT.glob("plugins/*"), *CHECKOUT.glob("integrations/*"))
    paths = (path.relative_to(CHECKOUT) for top in tops for path in top.glob("src/**/*.py"))
    return {path: (CHECKOUT / path).read_text(encoding="utf-8") for path in paths if "edges" not in path.parts}


def store_types(texts):
    """The names of ``ObjectStore`` and of all classes that descend from it."""
    classes = [found for text in texts for found in re.findall(r"^class (\w+)\((.+)\):", text, re.MULTILINE)]
    names = {api.ObjectStore.__name__}
    while more := {name for name, bases in classes if names & set(re.findall(r"\w+", bases))} - names:
        names |= more
    return names


def questions(source, types):
    """The lines that compare the type of something with one of these."""

    def named(node):
        return any(getattr(one, "id", getattr(one, "attr", "")) in types for one in ast.walk(node))

    def called(node):
        return getattr(node.func, "id", "") if isinstance(node, ast.Call) else ""

    def is_other(call):
        return getattr(call.args[0], "id", "") != "self"  # a base class may ask whether it has a subclass

    return [
        node.lineno
        for node in ast.walk(syntax.parse(source))
        if (called(node) in ("isinstance", "issubclass") and named(node.args[1]))
        or (isinstance(node, ast.Compare) and called(node.left) == "type" and is_other(node.left) and named(node))
        or (isinstance(node, ast.MatchClass) and named(node.cls))
    ]


def test_no_line_asks_for_the_type_of_a_store():
    """``edges.object_store.adapter`` makes all stores look the same."""
    texts = sources()
    types = store_types([*texts.values(), *(path.read_text() for path in DAEMON.glob("edges/**/*.py"))])
    found = [
        f"{path}:{line}"
        for path, text in texts.items()
        if "kits" not in path.parts and any(name in text for name in types)
        for line in questions(text, types)
    ]

    assert {"ChecksummedStore", "DirectFiles", "UndoLog", "Checksums", "PackedStore"} <= types
    assert found == []


@pytest.mark.parametrize(
    "source",
    ["isinstance(one, (int, api.FileStore))", "type(one) is FileStore", "match one:\n  case FileStore(): pass"],
)
def test_each_way_to_ask_is_found(source):
    """The rule above sees them."""
    assert questions(source, {"FileStore"})


def test_no_line_names_an_earlier_release():
    """Code for a release before 1.5 is either a migration, which belongs to the edges, or debt."""
    found = [
        f"{path}: {match[0]}"
        for path, text in sources().items()
        for match in RELEASE.finditer(re.sub("|".join(map(re.escape, OF_OTHERS)), "", text))
    ]

    assert found == []


@pytest.mark.parametrize("text", ["Release 1.2 kept", "since API 1.3)", "sheep of 1.1.0,", "release\n# 0.1.0 has"])
def test_each_way_to_name_one_is_found(text):
    """The rule above sees them, and lets 1.5 pass."""
    assert RELEASE.search(text) and not RELEASE.search("nodes of release 1.5 wait up to 1.4 s")


def test_each_room_has_a_layer():
    """Otherwise the import rules would not apply to it."""
    contracts = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (layers,) = (one["layers"] for one in contracts if one.get("containers") == ["sheepdog.daemon"])
    paths = [path for directory in ("", *WINGS) for path in (DAEMON / directory).glob("[a-z]*")]
    rooms = {".".join(path.relative_to(DAEMON).with_suffix("").parts) for path in paths}

    assert rooms - set(WINGS) == {name for layer in layers for name in layer.split(" | ")}
