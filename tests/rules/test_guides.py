"""Every command of the guides runs in a test, or ``tests/guides.py`` says why it cannot."""

import re
from pathlib import Path

from tests.guides import DOCS, GUIDES, NOT_RUN, blocks

SCENARIOS = Path(__file__).resolve().parents[1] / "integration" / "installation"
SOURCES = (
    *(SCENARIOS / f"test_{name}.py" for name in ("guides", "runbooks", "dead_disk")),
    SCENARIOS.parent / "guide_hosts.py",
)


def commands(block):
    return [] if block.is_toml else [line for line in block.lines() if not line.startswith("#")]


def test_every_shell_block_is_run():
    """A new block fails here until a test reads its page or its section, or it is listed with a reason."""
    source = "".join(path.read_text(encoding="utf-8") for path in SOURCES)
    calls = re.findall(r'\bblocks\("([\w.-]+)"(?:, "(#.*?)")?\)(?:\[(-?\d+)\])?', source)
    read = set()
    for page, heading, index in calls:
        found = blocks(page, heading)
        read.update([found[int(index)]] if index else found)

    needed = [block for page in GUIDES for block in blocks(page) if any(map(block.runs, commands(block)))]

    assert needed and [f"docs/{block.page}:{block.line}" for block in needed if block not in read] == []


def test_listed_commands_exist():
    """An exception goes away with its command, so that it cannot excuse a later one."""
    unused = [
        (page, start)
        for page, starts in NOT_RUN.items()
        for start in starts
        if not any(line.startswith(start) for block in blocks(page) for line in commands(block))
    ]

    assert unused == []


def test_blocks_name_their_language():
    """The tests would overlook commands in an indented block, or in one that has no known language."""
    unknown = []
    for page in GUIDES:
        text = (DOCS / page).read_text(encoding="utf-8")
        known = r"(?ms)^```(sh|bash|toml|python|text|ini|json|xml|yaml)\n.*?^```"
        unknown += [f"docs/{page}: {line}" for line in re.findall(r"```.*|\n\n {4}.*", re.sub(known, "", text))]

    assert unknown == []
