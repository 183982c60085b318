"""docs/troubleshooting.md explains what the programs really say."""

import ast
import re
from pathlib import Path

from sheepdog.model.health import WRONG

CHECKOUT = Path(__file__).parents[2]
PAGE = (CHECKOUT / "docs" / "troubleshooting.md").read_text(encoding="utf-8")


def first_column(heading):
    """The code spans in the first column of all tables in which that column has this heading."""
    tables = re.findall(rf"^\| {heading} \|.*\n((?:\|.*\n)+)", PAGE, re.MULTILINE)
    cells = [row.split("|")[1] for table in tables for row in table.splitlines()]
    return [span for cell in cells for span in re.findall("`(.*?)`", cell)]


def string_literals():
    """The string literals of the installed code, without docstrings. An f-string gives its constant parts."""
    for pattern in ("core/src/**/*.py", "cli/src/**/*.py", "plugins/*/src/**/*.py"):
        for path in CHECKOUT.glob(pattern):
            nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            for node in nodes:
                if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
                    yield node.value


def test_every_health_finding_is_explained():
    """An operator can look up each keyword that makes a cluster degraded or broken."""
    assert set(WRONG) - set(first_column("Keyword")) == set()


def test_quoted_messages_exist():
    """A reworded message must be reworded on the page too, or an operator who searches for it finds nothing."""
    source = "\n".join(string_literals()).replace("%s", "")  # an argument may be empty
    messages = first_column("Message")

    unknown = [text for text in messages if any(part.strip(" :;,.") not in source for part in text.split("…"))]

    assert len(messages) > 40
    assert unknown == []
