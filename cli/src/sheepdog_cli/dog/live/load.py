"""Rates and latencies of client requests, from the counters in two health reports of each node."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from sheepdog.model.sizes import format_bytes
from sheepdog_cli.dog.live.sampling import Sample

KINDS = ("read", "write", "discard")
TAIL = 0.99

type Counters = Mapping[str, Sequence[Any]]  # by kind: histogram, seconds, bytes, failed. Any: CBOR
type Report = Mapping[str, Any]  # Any: as above


@dataclass(slots=True)
class Flow:
    """Statistics of completed requests. The first three fields are per second, and the others are for the latency.

    :param buckets: ``buckets[k]`` requests took less than 2**k microseconds, and at least half of that.
    """

    requests: float = 0.0
    bytes: float = 0.0
    failed: float = 0.0
    seconds: float = 0.0
    buckets: Counter[int] = field(default_factory=Counter)

    def add(self, other: Flow) -> None:
        self.requests += other.requests
        self.bytes += other.bytes
        self.failed += other.failed
        self.seconds += other.seconds
        self.buckets += other.buckets

    @property
    def mean_s(self) -> float | None:
        """``None`` without requests, as ``tail_s`` is."""
        return self.seconds / self.buckets.total() if self.buckets else None

    @property
    def tail_s(self) -> float | None:
        """The power of two microseconds within which 99 % of the requests have ended."""
        left = TAIL * self.buckets.total()
        for power, count in sorted(self.buckets.items()):
            left -= count
            if left <= 0:
                return (1 << power) / 1e6
        return None

    def document(self) -> dict[str, float | None]:
        rates = {"requests_per_s": self.requests, "bytes_per_s": self.bytes, "failed_per_s": self.failed}
        return {**rates, "latency_mean_s": self.mean_s, "latency_p99_s": self.tail_s}


class Load:
    """The flows of a volume, a node or the cluster, by kind."""

    def __init__(self, parts: Iterable[Load] = ()) -> None:
        self.kinds = {kind: Flow() for kind in KINDS}
        for part in parts:
            for kind, flow in self.kinds.items():
                flow.add(part.kinds[kind])

    @classmethod
    def between(cls, before: Counters, after: Counters, span_s: float) -> Load:
        """The load between two readings. A counter that has decreased was reset, as by a restart."""
        load = cls()
        for kind in after.keys() & KINDS:
            (counts, *sums), (old_counts, *old_sums) = after[kind], before.get(kind, ((), 0, 0, 0))
            buckets, old = Counter(dict(enumerate(counts))), Counter(dict(enumerate(old_counts)))
            if old - buckets:
                old, old_sums = Counter(), [0, 0, 0]
            seconds, size, failed = (max(now - then, 0) for now, then in zip(sums[:3], old_sums, strict=False))
            buckets -= old
            load.kinds[kind] = Flow(buckets.total() / span_s, size / span_s, failed / span_s, seconds, buckets)
        return load

    @property
    def total(self) -> Flow:
        """All kinds together. The ranges of discards do not count as bytes."""
        total = Flow()
        for flow in self.kinds.values():
            total.add(flow)
        total.bytes = self.kinds["read"].bytes + self.kinds["write"].bytes
        return total

    def document(self) -> dict[str, object]:
        return {kind: flow.document() for kind, flow in self.kinds.items()}


def report_pairs(sample: Sample, key: str) -> Iterator[tuple[str, Report, Report, float]]:
    """The name, both reports and the seconds between them, of each node that has reported that key both times."""
    earlier = {member.name: member.health or {} for member in sample.earlier}
    for member in sample.members:
        before, after = earlier.get(member.name, {}), member.health or {}
        if key in before and key in after and after["time"] > before["time"]:
            yield member.name, before, after, after["time"] - before["time"]


def node_loads(sample: Sample) -> dict[str, Load]:
    """The client load of each node that has measured it."""
    pairs = report_pairs(sample, "loads")
    return {name: Load.between(before["loads"], after["loads"], span_s) for name, before, after, span_s in pairs}


def volume_loads(sample: Sample) -> dict[str, dict[str, Load]]:
    """By volume and node, where there were requests. The empty name has the volumes that a node does not tell apart."""
    found: dict[str, dict[str, Load]] = defaultdict(dict)
    for node, before, after, span_s in report_pairs(sample, "volume_loads"):
        for name, counters in after["volume_loads"].items():
            if counters != (old := before["volume_loads"].get(name, {})):
                found[os.fsdecode(name)][node] = Load.between(old, counters, span_s)
    return found


def rate_text(per_s: float) -> str:
    return f"{per_s:.0f}" if per_s >= 10 or not per_s else f"{per_s:.1f}"


def latency_text(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1e3:.{0 if seconds >= 0.1 else 2}f} ms"


def load_text(load: Load) -> str:
    """Such as ``read 120/s, 1.5 MB/s, 0.31 ms; write 8.0/s, 32 KB/s, 2.10 ms``."""
    parts = [
        f"{kind} {rate_text(flow.requests)}/s, {format_bytes(round(flow.bytes))}/s, {latency_text(flow.mean_s)}"
        for kind, flow in load.kinds.items()
        if flow.requests
    ]
    failed = load.total.failed
    return "; ".join(parts + [f"{rate_text(failed)} failed/s"] * bool(failed)) or "no requests have ended"
