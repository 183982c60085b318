"""Reads and writes the budgets, and says how counts differ from them.

A row is a layout, a request and the state of its object. ``budgets.txt`` has the budgets. ``breakdown.json`` has the
functions and system calls behind them, and serves only the message of a failure.
"""

import json
import re
from collections import Counter
from pathlib import Path

BUDGETS = Path(__file__).with_name("budgets.txt")
BREAKDOWN = Path(__file__).with_name("breakdown.json")
MEASURES = ("calls", "syscalls", "flushes", "switches", "messages")
HEADROOM_PERCENT = 4  # rounded down, so a count below 25 has none
FLOOR_PERCENT = 90  # of the budget
CHANGES_SHOWN = 15
RECORD = "SHEEPDOG_BUDGETS=record pytest tests/budgets"


def part(counts, measure):
    """Of counts by measure and name, those of one measure."""
    return Counter({name: count for (its, name), count in counts.items() if its == measure})


def read_budgets():
    """Returns row -> measure -> budget."""
    lines = [line for line in BUDGETS.read_text().splitlines() if line and not line.startswith("#")]
    cells = [re.split(r" {2,}", line) for line in lines[1:]]
    return {tuple(row[:3]): dict(zip(MEASURES, map(int, row[3:]), strict=True)) for row in cells}


def _read_breakdown():
    """Returns the recorded counts by row and measure, and then by name."""
    stored, found = json.loads(BREAKDOWN.read_text()), {}
    for key, counts in stored["counts"].items():
        measure, _, name = key.partition(" ")
        for row, count in zip(stored["rows"], counts.split(","), strict=True):
            if count:
                found.setdefault((tuple(row.split(" / ")), measure), Counter())[name] = int(count)
    return found


def problems(row, counts):
    """Returns a text for each measure whose count is above its budget, or far below it."""
    found = {}
    for measure, budget in read_budgets()[row].items():
        total = counts[measure].total()
        if total > budget:
            advice = "Remove the added work. Raising a budget needs a reason in the commit message"
        elif 100 * total < FLOOR_PERCENT * budget:
            advice = "Lower the budget, so that the gain stays"
        else:
            continue
        before, now = _read_breakdown().get((row, measure), Counter()), counts[measure]
        changed = sorted(before | now, key=lambda name: (-abs(now[name] - before[name]), name))[:CHANGES_SHOWN]
        found[measure] = "\n".join(
            [
                f"{' / '.join(row)}: {total} {measure}, and the budget is {budget}. Changes since it was recorded:",
                *(f"  {before[name]:4} -> {now[name]:<4} {name}" for name in changed if now[name] != before[name]),
                f"{advice}. To record new budgets: {RECORD}",
            ]
        )
    return found


def record(layout, measured):
    """Replaces the rows of one layout in both files.

    :param measured: request and state -> measure -> name -> count.
    """
    budgets = {row: its for row, its in read_budgets().items() if row[0] != layout}
    breakdown = _read_breakdown()
    for request, counts in measured.items():
        row = (layout, *request)
        budgets[row] = {one: counts[one].total() * (100 + HEADROOM_PERCENT) // 100 for one in MEASURES}
        breakdown |= {(row, one): counts[one] for one in MEASURES}
    rows = sorted(budgets, key=lambda row: row[0])

    lines = [line for line in BUDGETS.read_text().splitlines() if line.startswith("#")]
    table = [("layout", "request", "object", *MEASURES), *((*row, *budgets[row].values()) for row in rows)]
    for number, cells in enumerate(table):
        lines += [""] * (cells[0] != table[number - 1][0])
        lines.append("{:<12}{:<30}{:<8}{:>7}{:>10}{:>9}{:>10}{:>10}".format(*cells))
    BUDGETS.write_text("\n".join(lines) + "\n")

    names = sorted({(measure, name) for (row, measure), its in breakdown.items() if row in budgets for name in its})
    columns = {
        f"{measure} {name}": ",".join(str(breakdown.get((row, measure), {}).get(name, "")) for row in rows)
        for measure, name in names
    }
    BREAKDOWN.write_text(json.dumps({"rows": [" / ".join(row) for row in rows], "counts": columns}, indent=0) + "\n")
