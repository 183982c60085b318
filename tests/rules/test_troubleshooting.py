"""docs/troubleshooting.md explains what the programs really say."""

import re
from functools import cache
from pathlib import Path

from sheepdog.model.health import WRONG

from .syntax import strings

CHECKOUT = Path(__file__).parents[2]
PAGE = (CHECKOUT / "docs" / "troubleshooting.md").read_text(encoding="utf-8")


def first_column(heading):
    """The code spans in the first column of all tables in which that column has this heading."""
    tables = re.findall(rf"^\| {heading} \|.*\n((?:\|.*\n)+)", PAGE, re.MULTILINE)
    cells = [row.split("|")[1] for table in tables for row in table.splitlines()]
    return [span for cell in cells for span in re.findall("`(.*?)`", cell)]


@cache
def string_literals(source):
    return "\n".join(node.value for node in strings(source)).replace("%s", "")  # an argument may be empty


def is_printed(text, sources):
    """Whether a string literal has the text. Only files with all its words are parsed, the likely ones first."""
    words = sorted(re.findall(r"\w+", text), key=len, reverse=True)
    likely = [source for source in sources if all(word in source for word in words)]
    return any(text in string_literals(source) for source in sorted(likely, key=lambda source: text not in source))


def test_every_health_finding_is_explained():
    """An operator can look up each keyword that makes a cluster degraded or broken."""
    assert set(WRONG) - set(first_column("Keyword")) == set()


def test_quoted_messages_exist():
    """A reworded message must be reworded on the page too, or an operator who searches for it finds nothing."""
    patterns = ("core/src/**/*.py", "cli/src/**/*.py", "plugins/*/src/**/*.py")
    sources = [path.read_text(encoding="utf-8") for pattern in patterns for path in CHECKOUT.glob(pattern)]
    messages = first_column("Message")

    unknown = [
        text for text in messages if not all(is_printed(part.strip(" :;,."), sources) for part in text.split("…"))
    ]

    assert len(messages) > 40
    assert unknown == []
