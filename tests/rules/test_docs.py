"""Rules about the manual: what cites it finds its target, and the pages agree with the code and with each other."""

import re
import runpy
import tomllib
from functools import cache
from pathlib import Path

from sheepdog.daemon.data.requests.access import LEAST
from sheepdog.wire.opcodes import OP_TABLE, op_name
from sheepdog.wire.results import Result
from sheepdog_cli.dog.commands import all_commands
from sheepdog_cli.sheep.options import ALL_OPTIONS
from sheepdog_cli.sheep.setup.command import OPTIONS as SETUP_OPTIONS

CHECKOUT = Path(__file__).resolve().parents[2]
DOCS = CHECKOUT / "docs"
PAGES = [*sorted(CHECKOUT.glob("*.md")), *sorted(DOCS.rglob("*.md"))]
SOURCE_FOLDERS = ("benchmarks", "cli", "core", "examples", "plugins", "tests", "tools")
SOURCE_SUFFIXES = {".py", ".pyi", ".c", ".md", ".toml", ".yml", ".json", ".html", ".service", ".conf", ".8"}
GUIDE_WORDS_MAX = 40_000
FENCED = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)

anchor = runpy.run_path(str(CHECKOUT / "tools" / "docsite.py"))["anchor"]
commands = runpy.run_path(str(CHECKOUT / "tools" / "commandreference.py"))


@cache
def sources():
    """The text of every source file by its path, without this file."""
    paths = [path for folder in SOURCE_FOLDERS for path in sorted((CHECKOUT / folder).rglob("*"))]
    return {
        path.relative_to(CHECKOUT): path.read_text(encoding="utf-8")
        for path in paths
        if path.suffix in SOURCE_SUFFIXES and path.is_file() and path != Path(__file__).resolve()
    }


def pages():
    return {path.relative_to(CHECKOUT): path.read_text(encoding="utf-8") for path in PAGES}


def matches(pattern, texts):
    """Each match as "file: text"."""
    return [f"{path}: {found[0]}" for path, text in texts.items() for found in re.finditer(pattern, text)]


def anchors(page):
    text = FENCED.sub("", page.read_text(encoding="utf-8"))
    return {anchor(heading) for heading in re.findall(r"^#+ (.*)", text, re.MULTILINE)}


def test_citations_have_a_target():
    """Every page and anchor of docs/ that a source file, a test or a message cites exists."""
    cited = [
        (path, *found.groups())
        for path, text in sources().items()
        for found in re.finditer(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", text)
    ]
    broken = [
        f"{path}: {page}#{name or ''}"
        for path, page, name in cited
        if not (CHECKOUT / page).is_file() or (name and name not in anchors(CHECKOUT / page))
    ]

    assert cited and broken == []


def test_nothing_cites_an_absent_specification():
    """The manual has no numbered sections and no requirement ids, so a citation of either leads nowhere."""
    section = r"(?i:data\s+model|wire\s+protocol|on-disk\s+layout|placement\s+and\s+recovery),?\s+sections?\s+\d"
    requirement = r"\b(VDI|SNAP|GC|CHK|CS|HV|LCK|CLI|MEM|GW|ZONE|VN|REC|MD|EC|STR|JRN|ST|QEMU|HTTP|INV|FS|RUN)-\d+\b"

    assert matches(f"{section}|{requirement}", sources() | pages()) == []


def test_protocol_reference_has_every_opcode():
    """The tables list exactly the opcodes that a node serves, with their names and classes."""
    text = (DOCS / "reference" / "wire-protocol.md").read_text(encoding="utf-8")
    tables = text[text.index("\n## Operations") : text.index("\n## Payload structures")]
    rows = {
        int(code, 16): cells for code, *cells in re.findall(r"^\| 0x(\w\w) \| (\w+) \| (.*?) \|", tables, re.MULTILINE)
    }

    assert set(rows) == set(LEAST)
    for opcode, (name, kind) in rows.items():
        assert op_name(opcode) in (name, f"0x{opcode:02x}")
        if opcode in OP_TABLE:
            assert kind == OP_TABLE[opcode].op_class.value + (" *" if OP_TABLE[opcode].force else ""), name


def test_protocol_reference_has_every_result():
    """The table lists exactly the result codes that exist."""
    text = (DOCS / "reference" / "wire-protocol.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| 0x(\w\w) \| (\w+) \|", text.partition("\n## Result codes")[2], re.MULTILINE)

    assert {name: int(code, 16) for code, name in rows} == {result.name: result.value for result in Result}


def test_command_reference_is_complete():
    """Each command has its own section, which for dog names its options, and each option of sheep has a row."""
    sections = {part.partition("\n")[0]: part for part in re.split(r"\n##+ ", commands["dog_reference"]())}
    sheep = commands["sheep_reference"]()

    for command in all_commands():
        for option in command.options():
            assert f"--{option.name}" in sections[f"dog {command.title}"].replace("\\", ""), command.title
    overview = (DOCS / "reference" / "sheep.md").read_text(encoding="utf-8")
    assert [
        verb for verb in SETUP_OPTIONS if f"## sheep {verb}\n" not in sheep or f"`sheep {verb}" not in overview
    ] == []
    assert [option.name for option in ALL_OPTIONS if f"--{option.name} " not in sheep.replace("<", " ")] == []


def test_index_links_every_page():
    """A reader on a forge has no navigation but the index, to which the README leads."""
    index = DOCS / "manual.md"
    linked = {(DOCS / target).resolve() for target in re.findall(r"\]\((.*?)\)", index.read_text(encoding="utf-8"))}

    assert set(PAGES) - linked == {index, CHECKOUT / "README.md"}
    assert "](docs/manual.md)" in (CHECKOUT / "README.md").read_text(encoding="utf-8")


def test_guides_keep_their_budget():
    """An operator can read the manual in a few hours. Mechanisms belong in internals/, and formats in reference/."""
    words = {page.name: len(page.read_text(encoding="utf-8").split()) for page in DOCS.glob("*.md")}
    del words["api.md"]  # a generated reference

    assert sum(words.values()) <= GUIDE_WORDS_MAX


def test_install_commands_agree_with_the_guide():
    """No page installs a part by itself, which would conflict with the single package. Extras must exist."""
    guide = (DOCS / "packaging.md").read_text(encoding="utf-8")
    projects = [CHECKOUT / "core" / "pyproject.toml", *CHECKOUT.glob("plugins/*/pyproject.toml")]
    extras = {
        extra
        for path in projects
        for extra in tomllib.loads(path.read_text(encoding="utf-8"))["project"].get("optional-dependencies", {})
    }
    command = r"pip install [^`\n#]*sheepdog-[\w-]+(\[\w+\]')?"

    assert [found for found in matches(command, pages()) if found.partition(": ")[2] not in guide] == []
    assert set(re.findall(r"sheepdog-core\[(\w+)\]", guide)) <= extras


def test_diagrams_need_no_script():
    """The site loads nothing from other hosts, so it would show the source of a Mermaid diagram."""
    assert matches(r"```mermaid|!\[[^\]]*\]\(https?:", pages()) == []


USUAL_TERMS = {
    r"somebody|anybody|everybody|nobody|whoever": "the actor: the node, the client, the operator",
    r"holders?": "replica, or the node that stores it",
    r"strips?": "shard",
    r"loans?|lends?|lent|borrowers?": "write lease",
    r"lanes?": "per-object queue",
    r"convoys?": "write batch",
    r"(short|long)\s+way": "fast path, slow path",
    r"unsettled|settle[sd]?|settling": "possibly divergent, resync",
    r"mend(s|ed|ing)?": "repair, rebuild",
    r"sets?[\s-]aside": "mark stale",
    r"gathered\s+epoch": "last clean epoch",
    r"(takes?|taken)\s+back": "roll back",
    r"signs?\s+of\s+life": "heartbeat",
    r"(stops?|stopped|ends?|leaves?)\s+in\s+order|orderly\s+end": "shut down cleanly",
}


def prose(text):
    """A page without its code and link targets, where released names may keep other words."""
    text = FENCED.sub("", text)
    text = re.sub(r"^([^\s*].*\n\n)(    .*\n|\n)+", r"\1", text, flags=re.MULTILINE)  # indented, and not in a list
    text = re.sub(r"`[^`]*`|\]\([^)]*\)", "", text)
    return re.sub(r"^### \w+$|\b[A-Z_]{2,}\b", "", text, flags=re.MULTILINE)  # names of the API and of opcodes


def test_prose_uses_the_usual_terms():
    """The manual uses the terms of the field, so that a reader who knows Ceph needs no glossary."""
    texts = {path: prose(text) for path, text in pages().items()}
    found = [
        f"{place} (write: {usual})"
        for words, usual in USUAL_TERMS.items()
        for place in matches(rf"(?i)\b({words})\b", texts)
    ]

    assert found == []
