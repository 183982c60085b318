"""Messages, help, alerts, the web page, names, docstrings and comments use the field's terms and name the actor."""

import ast
import functools
import importlib
import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from .syntax import strings

ROOT = Path(__file__).parents[2]
SOURCES = [ROOT / "core/src", ROOT / "cli/src", *sorted(ROOT.glob("plugins/*/src"))]

# A pattern, and what to write in its place.
BANNED = {
    r"(some|no|every|any)body|whoever": "the node, the client or the operator",
    r"holders?": "replica node",
    r"strips?": "shard",
    r"loans?|lent": "lease",
    r"lanes?": "queue",
    r"convoys?": "batch",
    r"(short|long) way": "fast path, slow path",
    r"(un)?settled?|settling|mend(s|ed)?": "possibly divergent, resync, rebuild",
    r"set(ting)? aside": "marked stale",
    r"gathered": "clean",
    r"tak(e|en|ing) (it |them )?back": "roll back",
    r"signs? of life": "heartbeat",
    r"an order|the order (does|is)": "management command",
    r"(a|the) section": "cluster-wide lock",
    r"place for backups": "backup repository",
    r"(go|goes|going|went) on": "continue, resume",
    r"all the same": "anyway",
    r"makes? no sense": "is invalid",
    r"anew": "again",
}
ANY_BANNED = re.compile(rf"\b({'|'.join(BANNED)})\b", re.IGNORECASE)

# Programs or scripts match these strings, so they keep their wording.
FIXED = (
    "until that has ended nobody can open it",  # notes that are stored in the cluster
    "it opens for nobody until",
    "# Not finished; what goes on",  # the first line of an unfinished configuration file
    "whoever reaches ",  # the log line of 1.1.0 that names open ports
    "- number of data strips",  # classic output
    "- number of parity strips",
)

TRIPLE_QUOTES_OR_COMMENT = re.compile(r'(^ *r?)?"""(.*?)"""|(?:^ *|  )# ([^\n]*)', re.DOTALL | re.MULTILINE)
NAMES = re.compile(r"``.*?``|:param \w+:", re.DOTALL)


PUBLIC_MODULES = ("sheepdog.api", "sheepdog.modules", "sheepdog.client.api", "sheepdog.client.management")

BANNED_IN_NAMES = {
    r"aside": "stale",
    r"standing": "state, status",
    r"keeper": "writer",
    r"mender|settler": "resync",
    r"looks|looked(?! up)|look(?! up)": "inspect, check, sample",
    r"tickets?": "open file",
    r"breath": "turn, pause",
}
FIXED_NAMES = {
    *("aside", "is_aside", "ASIDE"),  # the manual's term for a sick host that serves no replicas
    *("ARGON2_LANES", "ARGON2_LANES_MAX", "num_tickets"),  # the terms of Argon2 and of TLS
}


def product_files(*suffixes: str) -> list[Path]:
    """The files of the programs, without the test tools."""
    found = (path for source in SOURCES for path in sorted(source.rglob("*")) if path.suffix in suffixes)
    return [path for path in found if not {"testing", "tests"} & set(path.relative_to(ROOT).parts)]


def phrases(source: str) -> Iterator[tuple[int, str]]:
    """Line and text of each string of several words that is neither a docstring nor the message of an assert."""
    for node in strings(source, asserts=False):
        if " " in node.value and not any(fixed in node.value for fixed in FIXED):
            yield node.lineno, node.value


def explanations(source: str) -> Iterator[tuple[int, str]]:
    """Offset and text of each docstring and comment, without the names in it."""
    for match in TRIPLE_QUOTES_OR_COMMENT.finditer(source):
        if text := match[3] if match[1] is None else match[2]:
            yield match.start(), " ".join(NAMES.sub("-", text).split())


def faults(text: str) -> list[str]:
    """The banned words in the text, each with its replacement."""
    if not ANY_BANNED.search(text):
        return []
    found = ((re.search(rf"\b({pattern})\b", text, re.IGNORECASE), better) for pattern, better in BANNED.items())
    return [f"{match[0]!r}: write {better}" for match, better in found if match]


def defined_names(source: str) -> Iterator[tuple[int, str]]:
    """Line and name of each class, function, parameter, variable and attribute that the source defines."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case (
                ast.ClassDef(name=name)
                | ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.arg(arg=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(attr=name, ctx=ast.Store())
            ):
                yield node.lineno, name


@functools.cache
def name_faults(name: str) -> list[str]:
    """The banned words in a name, each with its replacement."""
    words = " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()
    more = (better for pattern, better in BANNED_IN_NAMES.items() if re.search(rf"\b({pattern})\b", words))
    return faults(words) + [f"write {better}" for better in more]


def interface(value: object) -> set[str]:
    """The names that a program uses with a class or a function: its parameters, and its public members with theirs."""
    if inspect.isfunction(value):
        return set(inspect.signature(value).parameters)
    if not inspect.isclass(value):
        return set()
    members = {name: inspect.getattr_static(value, name, None) for name in dir(value) if name[0] != "_"}
    methods = [getattr(member, "__func__", member) for member in (value.__init__, *members.values())]
    return set(members).union(*map(interface, filter(inspect.isfunction, methods)))


@functools.cache
def released() -> dict[Path | str, set[str]]:
    """The released names by the file that defines them, and the interface of each released class by its name."""
    found = defaultdict(set)
    for module in map(importlib.import_module, PUBLIC_MODULES):
        for name in module.__all__:
            value = getattr(module, name)
            home = sys.modules[value.__module__] if inspect.isclass(value) or inspect.isfunction(value) else module
            found[Path(getattr(home, "__file__", ""))] |= {name, *interface(value)}
            if inspect.isclass(value):
                found[name] |= interface(value)
    wire = (ROOT / "docs/reference/wire-protocol.md").read_text(encoding="utf-8")
    found[ROOT / "core/src/sheepdog/wire/extensions.py"] |= set(re.findall(r"\| 0x\w\w \| (\w+)", wire))
    return found


def fixed_in(path: Path, source: str) -> set[str]:
    """The names that the file cannot choose: those that it has released, and those of its released base classes."""
    bases = re.findall(r"\w+", " ".join(re.findall(r"^ *class \w+\((.*)\):", source, re.MULTILINE)))
    return FIXED_NAMES.union(*(released().get(key, ()) for key in (path, *bases)))


def test_names():
    """No source file has a banned word in its own name, or in a name that it defines, unless that is released."""
    found = []
    for path in product_files(".py", ".pyi"):
        source, shown = path.read_text(encoding="utf-8"), str(path.relative_to(ROOT))
        fixed = fixed_in(path, source)
        for line, name in [(1, path.stem), *defined_names(source)]:
            for fault in () if name in fixed else name_faults(name):
                found.append(f"{shown}:{line}: {name}: {fault}")

    assert not found, "\n".join(found)


def test_released_names_are_fixed_only_at_home():
    """A released name is allowed in the file that defines it and in subclasses, and nowhere else."""
    elsewhere = ROOT / "core/src/sheepdog/daemon/sheep.py"

    assert {"holders", "holders_from"} <= fixed_in(ROOT / "core/src/sheepdog/model/ring.py", "")
    assert {"look", "look_s"} <= fixed_in(elsewhere, "class Mine(modules.Kind):")
    assert fixed_in(elsewhere, "class Mine:") == FIXED_NAMES


def test_c_sources():
    """The C extensions have no banned word in a name, a comment or a message."""
    paths = sorted((ROOT / "core/native").glob("*.[ch]"))
    words = {(path.name, word) for path in paths for word in re.findall(r"\w+", path.read_text(encoding="utf-8"))}
    found = [f"{name}: {word}: {fault}" for name, word in sorted(words) for fault in name_faults(word)]

    assert paths
    assert not found, "\n".join(found)


def test_rule_sees_defined_names_only():
    """The rule splits names into words, and ignores the names that the source merely uses."""
    source = "class StripUndo:\n  def must_mend(self, stripe):\n    self._aside = LOOK_S = look_up = ring.holders()"

    found = {name for _, name in defined_names(source) if name_faults(name)}

    assert found == {"StripUndo", "must_mend", "_aside", "LOOK_S"}


def test_messages():
    """No string that a program can print has a banned word."""
    found = [
        f"{path.relative_to(ROOT)}:{line}: {fault}"
        for path in product_files(".py")
        for line, text in phrases(path.read_text(encoding="utf-8"))
        for fault in faults(text)
    ]

    assert not found, "\n".join(found)


def test_docstrings_and_comments():
    """The source and the tests explain themselves in the manual's terms."""
    found = []
    for top in ("core", "cli", "plugins", "tests", "benchmarks", "examples", "tools"):
        for path in sorted((ROOT / top).rglob("*.py")):
            source, name = path.read_text(encoding="utf-8"), str(path.relative_to(ROOT))
            for offset, text in explanations(source):
                found += [f"{name}:{len(source[: offset + 1].splitlines())}: {fault}" for fault in faults(text)]

    assert not found, "\n".join(found)


def test_rule_sees_explanations_only():
    """The rule reads docstrings and comments, and ignores names and other strings."""
    source = 'def f():\n    """One ``holder``\n    goes."""\n    x = """two\n"""\n    return y  # three\n'

    assert [text for _, text in explanations(source)] == ["One - goes.", "three"]


def test_pages_and_alerts():
    """No template, alert rule or dashboard has a banned word."""
    paths = product_files(".html", ".yml", ".json")
    found = [f"{path.name}: {fault}" for path in paths for fault in faults(path.read_text(encoding="utf-8"))]

    assert {"alerts.yml", "dashboard.json", "form.html"} <= {path.name for path in paths}
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ('logger.info("oid=%x was set aside", oid)', 1),
        ('raise Error(f"{name} is locked by somebody else")', 1),
        ('Option("c", "copies", "copies", "N copies, or D:P strips")', 1),
        ('"""The holder of a strip."""\nassert ready, "nobody is ready"\nfields["strip"]', 0),
    ],
)
def test_rule_sees_messages_only(source, count):
    """The rule finds log lines, errors and help texts, and ignores docstrings, asserts and keys."""
    assert sum(len(faults(text)) for _, text in phrases(source)) == count
