"""Reads ``extended.txt``, the list of the slow tests of which CI runs only a share."""

import hashlib
from pathlib import Path

LIST = Path(__file__).with_suffix(".txt")


def read(text):
    """File -> test -> the cases that stay in CI. A file without tests stands for all its slow tests."""
    files, tests = {}, {}
    for line in text.splitlines():
        if line.startswith(" "):
            name, _, cases = line.strip().partition(" except ")
            tests[name] = cases.split(", ") if cases else []
        elif line and not line.startswith("#"):
            tests = files.setdefault(line, {})
    return files


def split(node_id):
    """The file, the test and the case that a node id of pytest names."""
    file, _, test = node_id.partition("::")
    name, _, case = test.partition("[")
    return file, name, case.removesuffix("]")


def is_listed(files, node_id):
    """Whether the list that ``read`` returned has this test."""
    file, name, case = split(node_id)
    tests = files.get(file)
    return tests is not None and (not tests or (name in tests and case not in tests[name]))


def share(tests, commit, shares):
    """One of so many shares of the node ids, drawn from the id of a commit. Shares of whole files would be uneven."""
    drawn = sorted(tests, key=lambda test: hashlib.sha256(f"{commit} {test}".encode()).digest())
    return set(drawn[::shares])
