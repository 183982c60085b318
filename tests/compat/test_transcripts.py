"""Every command and REST route of a release still answers as it did. The transcripts are in ``transcripts/``."""

import json
import re
from functools import partial
from pathlib import Path

import pytest

from .transcripts import record
from .transcripts.patterns import EXACT, SHAPE, WORDS, difference, pattern_of
from .transcripts.stage import Step, stage

TRANSCRIPTS = {path.stem: json.loads(path.read_text()) for path in sorted(Path(record.HERE).glob("*.json"))}
every_release = pytest.mark.parametrize("release", TRANSCRIPTS)


def fault_of(recorded, outcome):
    """How the outcome breaks what was recorded; empty if it does not."""
    if outcome.code != recorded["code"]:
        return f"it ends with {outcome.code}, not {recorded['code']}"
    mode = Step.parse(recorded["step"]).mode
    return difference(recorded["out"], outcome.out, mode) or difference(recorded["err"], outcome.err, mode)


@every_release
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(1200)
def test_replay(release):
    """Each step has its exit code or status, and all of its output."""
    faults = []
    with stage() as running:
        for recorded in TRANSCRIPTS[release]["steps"]:
            fault = partial(fault_of, recorded)
            outcome = running.run(Step.parse(recorded["step"]), lambda one, fault=fault: not fault(one))
            if fault(outcome):
                faults.append(f"{recorded['step']}\n  {fault(outcome)}\n  {outcome!r:.600}")
        assert not faults, "\n".join(faults)
        assert not any(b"Traceback" in sheep.log_since(0) for sheep in running.cluster.sheep)


@every_release
def test_every_command_and_route_is_covered(release):
    """The release itself has listed them, when its transcript was recorded."""
    transcript = TRANSCRIPTS[release]
    requests = [Step.parse(one["step"]).request for one in transcript["steps"]]
    titles = sorted(transcript["commands"], key=len, reverse=True)
    run = {next((title for title in titles if f"{one} ".startswith(f"dog {title} ")), "") for one in requests}
    paths = [re.match(r"\S+ [^ ?]+", one)[0] for one in requests]
    routes = {route: re.sub(r"\{\w+\}", "[^/]+", route) for route in transcript["routes"]}

    assert len(titles) > 150 and set(titles) - run == set()
    assert len(routes) > 60 and [one for one in routes if not any(re.fullmatch(routes[one], p) for p in paths)] == []


@every_release
def test_commands_options_and_routes_stay(release):
    """This needs no cluster, and also covers the options that no step uses."""
    transcript, commands = TRANSCRIPTS[release], record.commands()

    for title, options in transcript["commands"].items():
        present = {spelling for one in commands[title] for spelling in (one, one.split()[-1])}
        assert set(options) <= present, title
    assert set(transcript["routes"]) <= set(record.routes())


@pytest.mark.parametrize(
    ("mode", "before", "after", "breaks"),
    [
        (EXACT, "a 1\nb 2\n", "new\na 1 more\nb  2\n", False),
        (EXACT, "a 1\nb 2\n", "a 1\nb 3\n", True),
        (EXACT, "a 1\nb 2\n", "b 2\na 1\n", True),
        (EXACT, "a 1\n", "a new 1\n", True),
        (EXACT, "on: a, c, d\n", "on: a, b, c, d, e\n", False),
        (EXACT, "on: a, c, d\n", "on: a, b, d\n", True),
        (SHAPE, {"127.0.0.1:1": {"a": 1}}, {"127.0.0.1:2": {"a": 1}, "127.0.0.1:3": {"b": 1}}, False),
        (WORDS, "used 1.5 GB at 2026-01-02 03:04\n", "used 12 MB at 2027-11-12 13:14\n", False),
        (WORDS, "used 1 GB\n", "free 1 GB\n", True),
        (EXACT, {"a": [{"b": 1}]}, {"a": [{"b": 2}, {"b": 1, "c": 2}], "d": 1}, False),
        (EXACT, {"a": [{"b": 1}]}, {"a": [{"b": 2}]}, True),
        (SHAPE, {"a": [{"b": 1}]}, {"a": [{"b": 2}], "c": ""}, False),
        (SHAPE, {"a": [{"b": 1}]}, {"a": [{"b": "1"}]}, True),
        (SHAPE, {"a": 1}, {"b": 1}, True),
        (SHAPE, {"a": 1}, "text", True),
    ],
)
def test_additions_pass_and_changes_fail(mode, before, after, breaks):
    """The comparison tolerates added lines, last columns, keys and items, and nothing else."""
    assert bool(difference(pattern_of(before, mode), after, mode)) == breaks
