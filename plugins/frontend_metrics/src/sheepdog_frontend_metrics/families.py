"""Converts the measurements of a sheep to Prometheus metrics.

Names and units follow Prometheus's own rules: seconds and bytes, and ``_total`` for counters. This module makes every
metric that the dashboard and the alert rules of this distribution use, and a test checks that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric

from sheepdog.api import ClusterState, Durations, Load, Measurements, VolumeSpace

FINE: Final = tuple(range(5, 27))  # powers of two of a microsecond: 32 us to 67 s
COARSE: Final = tuple(range(6, 26, 2))  # for each volume: 64 us to 17 s, a bucket for each factor of four
LINES_AT_ONCE: Final = 200  # in one piece of the answer: about 2 ms of work
SPACES_MAX: Final = 1000  # volumes whose space is exported, and as many snapshots

type VolumeLoad = tuple[str, str, Load]
"""Label, kind and numbers."""


def families(now: Measurements, cluster: ClusterState | None) -> Iterator[Metric]:
    """All metric families. Those with many volumes are yielded in several pieces of the same name.

    :param cluster: this sheep's view of the whole cluster, if it has one.
    """
    yield from _cluster(now)
    if cluster is not None:
        yield from _health(cluster)
    yield from _requests(now)
    yield from _state(now)
    yield from _driver(now)
    yield from _ages(now)
    volumes = [(label, kind, load) for label, kinds in labelled(now.volumes).items() for kind, load in kinds.items()]
    for some in _pieces(volumes, LINES_AT_ONCE // (len(COARSE) + 3)):
        yield _volume_durations(some)
    for some in _pieces(volumes, LINES_AT_ONCE):
        yield _volume_counter("volume_request_bytes", "Bytes transferred by requests to a volume.", some, "bytes")
    for some in _pieces(volumes, LINES_AT_ONCE):
        yield _volume_counter("volume_requests_failed", "Failed requests to a volume.", some, "failed")


def _pieces[T](volumes: Sequence[T], length: int) -> Iterator[Sequence[T]]:
    """Splits the volumes into pieces. There is at least one, so that each metric is always present."""
    for start in range(0, len(volumes) or 1, length):
        yield volumes[start : start + length]


def _gauge(name: str, text: str, value: float | bool) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"sheepdog_{name}", text, value=float(value))


def _gauges(name: str, text: str, label: str, values: Iterable[tuple[str, float]]) -> GaugeMetricFamily:
    """A gauge with one label. ``values`` has the value of that label and the number for each sample."""
    family = GaugeMetricFamily(f"sheepdog_{name}", text, labels=[label])
    for key, value in values:
        family.add_metric([key], value)
    return family


def _cluster(now: Measurements) -> Iterator[Metric]:
    info = GaugeMetricFamily("sheepdog_info", "Identity and version of this sheep.", labels=["node", "version"])
    info.add_metric([now.node, now.version], 1)
    yield info
    yield _gauge("serving", "1 while this sheep serves reads and writes.", now.serving)
    yield _gauge("formatted", "1 once the cluster was formatted.", now.formatted)
    yield _gauge("epoch", "Epoch of the cluster membership.", now.epoch)
    yield _gauge("members", "Sheep in the cluster, as this one sees it.", now.members)
    yield _gauge("zones", "Failure zones that store objects.", now.zones)
    yield _gauge("awaited_members", "Sheep that the cluster is waiting for.", len(now.awaited))
    yield _gauge("short_volumes", "Volumes and snapshots that need more zones than there are.", now.short_volumes)
    slow = now.slow.items()
    yield _gauges("slow_peer_seconds", "Latency of a sheep that answers this one much too slowly.", "peer", slow)
    yield _gauge("clock_seconds", "The host's clock, in seconds since 1970.", now.time)
    yield _gauge("measurements_stale", "1 while the disks or the cluster driver do not respond.", now.stale)


def _health(cluster: ClusterState) -> Iterator[Metric]:
    yield _gauge(
        "health", "Cluster health, as in 'dog cluster health': 0 healthy, 1 degraded, 2 broken.",
        max((problem.severity for problem in cluster.problems), default=0),
    )  # fmt: skip
    counts = Counter(problem.about for problem in cluster.problems if problem.severity).items()
    yield _gauges("problems", "Problems in the cluster, by their keyword in 'dog cluster health -r'.", "about", counts)
    objects = asdict(cluster.census.objects).items() if cluster.census.counted else ()
    yield _gauges("objects", "Objects that volumes and snapshots refer to, by their condition.", "condition", objects)


def _ages(now: Measurements) -> Iterator[Metric]:
    for kind, what in (("backup", "good backup"), ("mirror", "complete mirror state")):
        for some in _pieces(list(labelled(now.last_good.get(kind, {})).items()), LINES_AT_ONCE):
            ages = ((label, now.time - when) for label, when in some)
            yield _gauges(f"volume_{kind}_age_seconds", f"Age of a volume's last {what}.", "volume", ages)


def _requests(now: Measurements) -> Iterator[Metric]:
    durations = HistogramMetricFamily(
        "sheepdog_request_duration_seconds",
        "Latency of client requests, over all protocols.",
        labels=["kind"],
    )
    size = CounterMetricFamily("sheepdog_request_bytes", "Bytes transferred by client requests.", labels=["kind"])
    failed = CounterMetricFamily("sheepdog_requests_failed", "Failed client requests.", labels=["kind"])
    for kind, load in now.loads.items():
        _add(durations, [kind], load.durations, FINE)
        size.add_metric([kind], load.bytes)
        failed.add_metric([kind], load.failed)
    yield from (durations, size, failed)

    requests = CounterMetricFamily(
        "sheepdog_protocol_requests",
        "Requests over the Sheepdog protocol, as 'dog node stat' counts them.",
        labels=["source", "kind"],
    )
    active = GaugeMetricFamily(
        "sheepdog_protocol_requests_active", "Sheepdog protocol requests in flight.", labels=["source"]
    )
    received = CounterMetricFamily(
        "sheepdog_protocol_received_bytes", "Bytes received in Sheepdog protocol requests.", labels=["source"]
    )
    sent = CounterMetricFamily(
        "sheepdog_protocol_sent_bytes", "Bytes requested by Sheepdog protocol requests.", labels=["source"]
    )
    for source, counters in now.protocol.items():
        for kind, count in (("read", counters.reads), ("write", counters.writes), ("other", counters.others)):
            requests.add_metric([source, kind], count)
        active.add_metric([source], counters.active)
        received.add_metric([source], counters.received_bytes)
        sent.add_metric([source], counters.sent_bytes)
    yield from (requests, active, received, sent)


def _state(now: Measurements) -> Iterator[Metric]:
    yield _gauges("queue_length", "Items queued or in progress, by queue.", "queue", now.queues.items())
    delay = HistogramMetricFamily("sheepdog_loop_delay_seconds", "Scheduling delay of the event loop.")
    _add(delay, [], now.loop_delay, FINE)
    yield delay

    recovery, scrub = now.recovery, now.scrub
    yield _gauge("recovery_active", "1 while this sheep is recovering objects.", recovery.active)
    yield _gauge("recovery_unfinished", "1 while objects are missing on this sheep.", recovery.unfinished)
    yield _gauge("recovery_disabled", "1 while recovery is disabled.", recovery.disabled)
    yield _gauge("recovery_objects_finished", "Objects that the current recovery has finished.", recovery.finished)
    yield _gauge("recovery_objects", "Total objects of the current recovery.", recovery.total)
    yield _gauge("scrub_running", "1 while a scrub is running.", scrub.running)
    yield _gauge("scrub_objects_finished", "Objects that the current or last scrub has checked.", scrub.objects)
    yield _gauge("scrub_objects", "Total objects of the current or last scrub.", scrub.total)
    yield _gauge(
        "scrub_finished_timestamp_seconds",
        "Time at which the last complete scrub finished; 0 if none has.",
        scrub.finished,
    )
    yield _gauge("scrub_corrupt", "Corrupt objects found since the scrub began.", scrub.found)
    yield _gauge("scrub_repaired", "Corrupt objects that the scrub repaired.", scrub.repaired)
    yield _gauge("scrub_unrepairable", "Corrupt objects without an intact replica.", scrub.unrepairable)

    working = [(text(disk.path), disk) for disk in now.disks if not disk.failure]
    yield _gauges("disk_size_bytes", "Capacity of a disk.", "path", ((at, disk.size_bytes) for at, disk in working))
    yield _gauges("disk_free_bytes", "Free space on a disk.", "path", ((at, disk.free_bytes) for at, disk in working))
    failed = ((text(disk.path), bool(disk.failure)) for disk in now.disks)
    yield _gauges("disk_failed", "1 if the disk failed and was removed.", "path", failed)


def _driver(now: Measurements) -> Iterator[Metric]:
    """Exports the numeric status values of the cluster driver, and Raft's voters, which the alerts need."""
    numbers = GaugeMetricFamily("sheepdog_driver", "Numeric status values of the cluster driver.", labels=["word"])
    for word, value in now.driver.items():
        if isinstance(value, int | float):
            numbers.add_metric([word], value)
        elif word == "state":
            numbers.add_metric(["alive"], value == "alive")
    yield numbers
    voters = filter(None, str(now.driver.get("voters") or "").split(","))
    yield _gauges("raft_voter", "Voters of a Raft cluster.", "address", ((address, 1) for address in voters))
    own = [(str(now.driver["answers_at"]), 1)] if now.driver.get("answers_at") else []
    yield _gauges("raft_address", "Address at which this sheep's Raft server listens.", "address", own)


# ---- durations


def _add(family: HistogramMetricFamily, labels: Sequence[str], durations: Durations, powers: Sequence[int]) -> None:
    buckets, below, at = [], 0, 0
    for power in powers:
        below += sum(durations.counts[at : power + 1])
        at = power + 1
        buckets.append((repr((1 << power) / 1e6), float(below)))
    buckets.append(("+Inf", float(durations.count)))
    family.add_metric(labels, buckets, durations.seconds)


# ---- volumes


def text(name: str) -> str:
    """The name as valid UTF-8, which the response needs. Invalid bytes become ``\\xNN``."""
    return name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def labelled[T](volumes: Mapping[str, T]) -> dict[str, T]:
    """Keys the volumes by unique label values. With a duplicate, Prometheus would drop a sample or the scrape."""
    found: dict[str, T] = {}
    for name in sorted(volumes):
        label = text(name)
        while label in found:
            label += "\\"
        found[label] = volumes[name]
    return found


def space_families(space: Mapping[int, VolumeSpace]) -> Iterator[Metric]:
    """The space of the largest volumes, and of the snapshots with the most exclusive bytes, where it is known."""
    labels = {name: label for label, name in labelled({one.name: one.name for one in space.values()}).items()}
    # By label: a volume that is being replaced may appear under its old and its new vid.
    unique = {(one.name, one.snap_id): one for one in space.values()}.values()
    volumes = sorted((one for one in unique if not one.snap_id), key=lambda one: -one.real_bytes)
    snapshots = sorted((one for one in unique if one.snap_id), key=lambda one: -(one.exclusive_bytes or 0))
    for kind, names, found in (("volume", ["volume"], volumes), ("snapshot", ["volume", "snapshot"], snapshots)):
        for field, description in (
            ("real_bytes", f"Stored bytes that a {kind} refers to, for one copy."),
            ("exclusive_bytes", f"Bytes that deleting only this {kind} would free, for one copy."),
        ):
            for some in _pieces(found[:SPACES_MAX], LINES_AT_ONCE):
                family = GaugeMetricFamily(f"sheepdog_{kind}_{field}", description, labels=names)
                for one in some:
                    if (value := getattr(one, field)) is not None:
                        family.add_metric([labels[one.name], str(one.snap_id)][: len(names)], value)
                yield family


def _volume_durations(volumes: Sequence[VolumeLoad]) -> HistogramMetricFamily:
    family = HistogramMetricFamily(
        "sheepdog_volume_request_duration_seconds",
        "Latency of requests to a volume and its snapshots.",
        labels=["volume", "kind"],
    )
    for label, kind, load in volumes:
        _add(family, [label, kind], load.durations, COARSE)
    return family


def _volume_counter(name: str, description: str, volumes: Sequence[VolumeLoad], field: str) -> CounterMetricFamily:
    family = CounterMetricFamily(f"sheepdog_{name}", description, labels=["volume", "kind"])
    for label, kind, load in volumes:
        family.add_metric([label, kind], getattr(load, field))
    return family
