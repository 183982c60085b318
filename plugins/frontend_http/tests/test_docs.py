"""docs/reference/object-api.md lists exactly what S3 obeys."""

from __future__ import annotations

import re
from pathlib import Path

from sheepdog_frontend_http.s3_operations import BODY, HARMLESS, IF_READ, OPERATIONS, SOURCE

TEXT = (Path(__file__).resolve().parents[3] / "docs" / "reference" / "object-api.md").read_text()
GROUPS = {"body": BODY, "conditions": IF_READ, "source": SOURCE}


def rows(heading):
    """The cells of the first table below the heading."""
    table = re.search(r"(?:^\|.*\n)+", TEXT[TEXT.index(f"### {heading}\n") :], re.MULTILINE)[0]
    return [line.split("|")[1:-1] for line in table.splitlines()[2:]]


def words(cell):
    return {*re.findall("`(.*?)`", cell), *(name for group in re.findall(r"_(\w+)_", cell) for name in GROUPS[group])}


def test_operations():
    """Every operation is there with its parameters and headers, and no other."""
    listed = {name: (words(row[1]), words(row[2])) for row in rows("Operations") for name in words(row[0])}

    assert listed == {one.name: (set(one.parameters), set(one.headers)) for one in OPERATIONS}


def test_groups_and_harmless_headers():
    """The groups of headers, and those that are always accepted, are spelled out."""
    assert {row[0].strip(" _"): words(row[1]) for row in rows("Groups of headers")} == {
        name: set(group) for name, group in GROUPS.items()
    }
    assert {name for row in rows("Headers that are always accepted") for name in words(row[0])} == set(HARMLESS)
