"""Decides without I/O which node is sick, by comparing timed probes of several nodes, and whether it may step aside."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean, median_high
from typing import NamedTuple

from sheepdog.model.node import Node, NodeId
from sheepdog.model.plural import plural
from sheepdog.model.policy import data_shards
from sheepdog.model.vacancies import REPLICAS_MIN

FACTOR = 10  # times as slow as the other nodes
FLUSH_S_MIN = 0.5  # more than a busy spinning disk needs, which may stand beside flash
ANSWER_S_MIN = 0.08
BUSY_PER_S = 1000  # a node that serves so many requests answers late because of them
BUSY_BYTES_PER_S = 4 << 20  # and so does one whose own guests get so much done, in requests of any size
FLUSHES, ANSWERS = "flushes", "answers"


class Timings(NamedTuple):
    """The probes of one node. One that has not ended counts with the time that it has taken so far.

    :param answers_s: of probes that need no disk. It is empty for the node that has sent them.
    :param disk: the one that has ended most flushes last; empty if none has ended.
    :param requests_per_s: that the node has served meanwhile.
    :param guest_bytes_per_s: that it has read and written for its own guests.
    """

    answers_s: Sequence[float]
    flushes_s: Sequence[float]
    disk: str = ""
    requests_per_s: float = 0.0
    guest_bytes_per_s: float = 0.0


class Symptom(NamedTuple):
    """How long a node takes for ``FLUSHES`` or ``ANSWERS``, and how long the others take."""

    kind: str
    its_s: float
    usual_s: float
    disk: str = ""

    def __str__(self) -> str:
        what = f"flushes of {self.disk or 'a disk'}" if self.kind == FLUSHES else "answers"
        return slowness_text(what, self.its_s, self.usual_s)


def slowness_text(what: str, its_s: float, usual_s: float) -> str:
    """Compares one node with the others."""
    return f"{what} take {its_s * 1e3:.0f} ms there, and {usual_s * 1e3:.1f} ms on the other nodes"


def symptoms(timings: Mapping[NodeId, Timings], zones: Mapping[NodeId, int]) -> dict[NodeId, Symptom]:
    """The nodes that are much slower than those of the other zones. If all are slow, none is.

    A node is judged by the work that it gets done. Stepping aside would not take its own guests off it.
    """
    found = {}
    for node, its in timings.items():
        others = [one for other, one in timings.items() if zones[other] != zones[node]]
        answers = _compare(ANSWERS, its.answers_s, [one.answers_s for one in others], ANSWER_S_MIN)
        load = its.guest_bytes_per_s / BUSY_BYTES_PER_S
        flushes = _compare(FLUSHES, its.flushes_s, [one.flushes_s for one in others], FLUSH_S_MIN * (1 + load))
        if answers is not None and its.requests_per_s < BUSY_PER_S and load < 1:
            found[node] = answers
        elif flushes is not None and flushes.its_s > 2 * fmean(its.answers_s or [0]):
            found[node] = flushes._replace(disk=its.disk)
    return found


def _compare(kind: str, its: Sequence[float], others: Iterable[Sequence[float]], least_s: float) -> Symptom | None:
    if not its or not (means := [fmean(one) for one in others if one]):
        return None
    symptom = Symptom(kind, fmean(its), median_high(means))
    return symptom if symptom.its_s > max(FACTOR * symptom.usual_s, least_s) else None


def obstacle(node: Node, storage: Iterable[Node], policies: Iterable[int]) -> str | None:
    """Why the cluster cannot do without the zone of that node; ``None`` if it can.

    :param storage: the nodes that serve.
    :param policies: of the erasure codes in use.
    """
    left = len({one.zone for one in storage} - {node.zone})
    needed = max([REPLICAS_MIN, *(data_shards(policy) + 1 for policy in policies if policy)])
    return None if left >= needed else f"volumes need {plural(needed, 'other zone')}, and the cluster has {left}"
