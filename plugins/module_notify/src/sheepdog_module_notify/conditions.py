"""Reduces the findings of health to *conditions*: what is wrong, under a key that does not change with the numbers."""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import Enum

from sheepdog.api import ClusterState, Problem

BROKEN = 2
CONDITIONS_MAX = 80  # twice as many keys must fit into a row

# The keywords of the findings that say that a node is down, which ``down_nodes`` knows more exactly.
DOWN = {"absent", "silent", "gone"}
# While one of these is reported, the cluster is in the middle of an event, and the others may be its consequences.
ACUTE = {"absent", "silent", "outside", "sick", "waiting", "recovery"}
OF_EVENTS = {"replicas", "census", "degraded", "stuck", "network", "job", "schedule"}
OF_ABSENCES = {"copies", "voter", "missing", "class"}  # these last as long as a host or a disk is missing
PASSING = {"replicas", "census", "degraded", "clock"}  # these usually end by themselves
BY_PATH = {"disk", "space", "resources", "certificate"}
BY_TEXT = {"schedule", "job", "module"}
SYNONYMS = {"outside": "waiting", "unavailable": "unreadable"}  # among the findings of a broken cluster

NODE = re.compile(r"(?<![\w.:])(?:[0-9.]+|\[[0-9a-f:.]+\]):[0-9]+\b")
_PATH = re.compile(r" (/.*?)(?= was removed| of class | is \d| has \d| expire)")
_AMOUNT = re.compile(r"(?<![\w.:-])\d+(?:\.\d+)?(?: (?:%|\w+))?(?![\w.:-])")


class Delay(Enum):
    """How long a condition must last to be worth a message."""

    SHORT = "the target's own delay"
    GRACE = "the grace period of a reboot"
    LONG = "the time in which the cluster usually repairs it"


@dataclass(frozen=True, slots=True)
class Condition:
    """:param node: the node that it concerns, if any.
    :param muted: that node is in maintenance.
    """

    node: str
    what: str
    text: str
    delay: Delay = Delay.SHORT
    muted: bool = False

    @property
    def key(self) -> str:
        return key_of(self.node, self.what)


@dataclass(frozen=True, slots=True)
class Sample:
    """The health at one moment.

    :param conditions: the worst first.
    :param complete: the cluster runs, so that the absence of a condition means something.
    """

    conditions: tuple[Condition, ...] = ()
    healthy: bool = True
    complete: bool = True
    down: tuple[str, ...] = ()


def key_of(node: str, what: str = "") -> str:
    """A short digest. Without ``what``, the start of all keys of the node."""
    return "".join(f"{zlib.crc32(part.encode(errors='replace')):08x}" for part in (node, what)[: 2 if what else 1])


def down_nodes(state: ClusterState) -> list[str]:
    """The nodes that have left without being removed, or that do not answer."""
    silent = (member.name for member in state.members if not member.answers)
    awaited = (_node_of(problem) for problem in state.problems if problem.about in DOWN)
    return sorted({*(node.name for node in state.absent), *silent, *filter(None, awaited)})


def sample_of(state: ClusterState, stopped: Collection[str] = (), maintenance: Collection[str] = ()) -> Sample:
    """:param stopped: the nodes that an operator has stopped, and that have not served since."""

    def absence(node: str, text: str) -> Condition:
        return Condition(node, "down", text, Delay.GRACE if node in stopped else Delay.SHORT, node in maintenance)

    down = down_nodes(state)
    problems = list(_causes(state, bool(down)))
    found = [_condition(problem) for problem in problems if problem.severity == BROKEN]
    found += [absence(node, f"{node} is down") for node in down]
    for problem in problems:
        node = _node_of(problem)
        if problem.severity == BROKEN:
            continue
        if problem.about == "outside":
            found.append(absence(node, problem.text))
        elif problem.about == "sick":
            if not any(other.about == "disk" and _node_of(other) == node for other in problems):
                found.append(Condition(node, "sick", problem.text, muted=node in maintenance))
        else:
            found.append(_condition(problem))
    unique: dict[str, Condition] = {}
    for condition in found:
        unique.setdefault(condition.key, condition)
    return Sample(tuple(unique.values())[:CONDITIONS_MAX], state.health == "healthy", state.serving, tuple(down))


def _causes(state: ClusterState, any_down: bool) -> Iterator[Problem]:
    """The problems that are no notices, and that no other one explains. Those of a broken cluster always count."""
    problems = [problem for problem in state.problems if problem.severity]
    reported = {problem.about for problem in problems}
    explained = DOWN | {"recovery"}  # a recovery that pauses comes with a finding about the full disk
    if reported & ACUTE or (any_down and "copies" in reported):
        explained |= OF_EVENTS | OF_ABSENCES
    if any_down or "disk" in reported:
        explained |= OF_ABSENCES
    return (problem for problem in problems if problem.severity == BROKEN or problem.about not in explained)


def _node_of(problem: Problem) -> str:
    found = NODE.match(problem.text)
    return found[0] if found else ""


def _condition(problem: Problem) -> Condition:
    about, node = problem.about, _node_of(problem)
    if problem.severity == BROKEN:
        what = f"broken {SYNONYMS.get(about, about)}"
        return Condition(node if about == "certificate" else "", what, problem.text)
    if about in PASSING:
        return Condition("", about, problem.text, Delay.LONG)
    detail = ""
    if about in BY_PATH and (path := _PATH.search(problem.text)):
        detail = path[1]
    elif about in BY_TEXT:
        detail = _AMOUNT.sub("#", problem.text.removeprefix(f"{node}: ").partition(": ")[0])
    return Condition(node, f"{about} {detail}", problem.text)
