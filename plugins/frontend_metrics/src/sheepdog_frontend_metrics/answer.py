"""The text that Prometheus reads, written by its own library in small pieces.

With many volumes, writing it all at once would block the event loop for tens of milliseconds, and a thread would hold
the GIL as long. So the loop runs other tasks between the pieces.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Final

import anyio.lowlevel
from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from sheepdog.api import ClusterState, Measurements, VolumeSpace
from sheepdog_frontend_metrics.families import families, space_families

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class _One(Collector):
    """A registry with one metric in it."""

    def __init__(self, metric: Metric) -> None:
        self._metric = metric

    def collect(self) -> Iterator[Metric]:
        yield self._metric


async def write(
    now: Measurements, cluster: ClusterState | None, process: ProcessCollector, space: Mapping[int, VolumeSpace]
) -> list[bytes]:
    """The lines of an answer, in order.

    :param cluster: as for ``families``.
    :param process: collects the memory, CPU time and open files of this process.
    :param space: what ``Overview.space`` has returned.
    """
    pieces: list[bytes] = []
    last = ""
    for metric in chain(process.collect(), families(now, cluster), space_families(space)):
        piece = generate_latest(_One(metric))
        if metric.name == last:  # a continuation: HELP and TYPE may appear only once
            piece = piece.split(b"\n", 2)[2]
        last = metric.name
        pieces.append(piece)
        await anyio.lowlevel.checkpoint()
    return pieces
