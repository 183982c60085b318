"""The last line of ``./check``: how many tests passed and failed, and what was skipped for lack of which package."""

import re
from collections import Counter

PACKAGES = re.compile(r"\(Debian: (?:apt-get install )?([^)]+)\)")
PROGRAM = re.compile(r"(qemu|nbd)?([\w-]+) is not installed$")
PACKAGE_BY_PREFIX = {"qemu": "qemu-utils", "nbd": "libnbd-bin"}  # other programs have a package of their name
SKIPS_FOR_LACK = "testing/processes/server.py"  # where ``missing_service`` is


def _packages(reason):
    if named := PACKAGES.search(reason):
        return named[1].split()
    if program := PROGRAM.search(reason):
        return [PACKAGE_BY_PREFIX.get(program[1], program[2])]
    return []


def line(stats):
    """Summarizes the reports of pytest, which ``stats`` has by outcome."""
    failed = len({report.nodeid for kind in ("failed", "error") for report in stats.get(kind, ())})
    parts = [f"{len(stats.get('passed', ())):,} tests passed", *([f"{failed:,} failed"] if failed else [])]
    packages, lacks = set(), Counter()
    for report in stats.get("skipped", ()):
        file, _, reason = report.longrepr
        if named := _packages(reason):
            packages.update(named)
            lacks["packages"] += 1
        elif file.endswith(SKIPS_FOR_LACK):
            lacks["rights"] += 1
    if lacks["packages"]:
        command = f"apt-get install {' '.join(sorted(packages))}"
        parts.append(f"{lacks['packages']:,} skipped for lack of packages ({command})")
    if lacks["rights"]:
        parts.append(f"{lacks['rights']:,} skipped for lack of root or of something else (-rs lists them)")
    return ", ".join(parts if lacks else [*parts, "none skipped for lack of a package"])
