"""Help texts, log lines, messages, alerts and the web page use the field's terms and name the actor."""

import re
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


def product_files(*suffixes: str) -> list[Path]:
    """The files of the programs, without the test tools."""
    found = (path for source in SOURCES for path in sorted(source.rglob("*")) if path.suffix in suffixes)
    return [path for path in found if not {"testing", "tests"} & set(path.relative_to(ROOT).parts)]


def phrases(source: str) -> Iterator[tuple[int, str]]:
    """Line and text of each string of several words that is neither a docstring nor the message of an assert."""
    for node in strings(source, asserts=False):
        if " " in node.value and not any(fixed in node.value for fixed in FIXED):
            yield node.lineno, node.value


def faults(text: str) -> list[str]:
    """The banned words in the text, each with its replacement."""
    if not ANY_BANNED.search(text):
        return []
    found = ((re.search(rf"\b({pattern})\b", text, re.IGNORECASE), better) for pattern, better in BANNED.items())
    return [f"{match[0]!r}: write {better}" for match, better in found if match]


def test_messages():
    """No string that a program can print has a banned word."""
    found = [
        f"{path.relative_to(ROOT)}:{line}: {fault}"
        for path in product_files(".py")
        for line, text in phrases(path.read_text(encoding="utf-8"))
        for fault in faults(text)
    ]

    assert not found, "\n".join(found)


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
