"""Only ``sheepdog.toolkit.linux`` uses the names of the standard library that some builds of Python lack."""

import re
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).resolve().parents[2]
HOME = CHECKOUT / "core" / "src" / "sheepdog" / "toolkit" / "linux.py"
FOLDERS = ("core", "cli", "plugins", "examples", "benchmarks", "tools", "tests")
# What Debian's Python 3.11 has and conda-forge's builds lack, apart from protocols that we do not speak.
NAMES = (
    r"memfd_create|MFD_\w+|pidfd_open|pidfd_send_signal|P_PIDFD|RWF_\w+|copy_file_range|F_(?:ADD|GET)_SEALS|F_SEAL_\w+"
    r"|MADV_FREE|EPOLLEXCLUSIVE|IPPROTO_MPTCP|SO_INCOMING_CPU|TCP_NOTSENT_LOWAT"
)
MODULES = r"(?:os|signal|fcntl|mmap|select|socket)"
USE = re.compile(rf"(?<![\w`]){MODULES}\.(?:{NAMES})\b|from {MODULES} import (?:\([^)]*|.*)\b(?:{NAMES})\b")


def test_one_home():
    """Any other module would fail with AttributeError on such a Python."""
    found = [
        f"{path.relative_to(CHECKOUT)}: {use[0]}"
        for folder in FOLDERS
        for path in sorted((CHECKOUT / folder).rglob("*.py"))
        if path not in (HOME, Path(__file__).resolve())
        for use in USE.finditer(path.read_text(encoding="utf-8"))
    ]

    assert found == []


@pytest.mark.parametrize("line", ["os.pidfd_open(1)", "f(os.RWF_NOWAIT)", "from os import (\n  read,\n  memfd_create)"])
def test_uses_are_recognised(line):
    """The rule finds calls, constants and imports."""
    assert USE.search(line)
