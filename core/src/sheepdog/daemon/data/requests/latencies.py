"""Notices nodes that answer much more slowly than the others, whether for their disks, their CPU or their network.

A sheep times a few of the small replica reads and writes that it sends anyway, so an idle cluster costs nothing. It
compares each node with the others for the same kind of request, so a cluster that is slow as a whole has no slow node.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from statistics import median_low
from typing import NamedTuple

from sheepdog.model.node import NodeId
from sheepdog.wire.header import Response

logger = logging.getLogger(__name__)

READ, WRITE = "reads", "writes"
SMALL_BYTES = 64 << 10  # of a request that is timed; the time of a larger one says more about its size
SAMPLE_S = 0.25  # between two samples of one node and kind
SAMPLES_MIN, SAMPLES_MAX = 40, 120
REMEMBERED_S = 60.0  # then a node that is avoided for its reads gets another chance
JUDGE_S = 5.0
QUANTILE = 0.8  # so that one slow disk among a node's four shows
FACTOR = 5
SLOW_S_MIN = 0.05  # more than a healthy spinning disk needs, which may stand beside flash

Answer = Callable[[Response], None]


class Slowness(NamedTuple):
    """How long a node takes for that kind of request, and how long the others take."""

    kind: str
    its_s: float
    usual_s: float


class Latencies:
    """The samples of one sheep."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._samples: dict[str, dict[NodeId, deque[tuple[float, float]]]] = {READ: {}, WRITE: {}}  # sent, took
        self._judged_s = now()
        self.read_due = self.write_due = False
        """The next small request of that kind is to be timed. Its sender clears this."""
        self.slow: dict[NodeId, Slowness] = {}

    def timed(self, kind: str, node: NodeId, done: Answer) -> Answer:
        """``done`` for a request that is sent now, which may also record how long the request took."""
        sent_s = self._now()

        def answered(response: Response) -> None:
            samples = self._samples[kind].setdefault(node, deque(maxlen=SAMPLES_MAX))
            if not response.result and (not samples or abs(sent_s - samples[-1][0]) >= SAMPLE_S):
                samples.append((sent_s, self._now() - sent_s))
            done(response)

        return answered

    def tick(self, now_s: float) -> None:
        """Asks for new samples, and now and then judges those that there are."""
        self.read_due = self.write_due = True
        if now_s - self._judged_s < JUDGE_S:
            return
        self._judged_s = now_s
        before, self.slow = self.slow, self._judge(READ, now_s) | self._judge(WRITE, now_s)
        for node in sorted(self.slow.keys() - before.keys()):
            kind, its_s, usual_s = self.slow[node]
            logger.warning(
                "node=%s is slow: %s take %.0f ms, on others %.1f", node.text, kind, its_s * 1e3, usual_s * 1e3
            )

    def keep(self, members: set[NodeId]) -> None:
        """Forgets the other nodes."""
        self.slow = {node: slowness for node, slowness in self.slow.items() if node in members}
        for by_node in self._samples.values():
            for node in by_node.keys() - members:
                del by_node[node]

    def _judge(self, kind: str, now_s: float) -> dict[NodeId, Slowness]:
        times: dict[NodeId, float] = {}
        for node, samples in self._samples[kind].items():
            recent = sorted(took_s for sent_s, took_s in samples if now_s - sent_s < REMEMBERED_S)
            if len(recent) >= SAMPLES_MIN:
                times[node] = recent[int(len(recent) * QUANTILE)]
        usual_s = median_low(times.values()) if times else 0.0
        limit_s = max(FACTOR * usual_s, SLOW_S_MIN)
        return {node: Slowness(kind, its_s, usual_s) for node, its_s in times.items() if its_s > limit_s}
