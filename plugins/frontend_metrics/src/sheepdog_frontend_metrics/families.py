"""From the measurements of a sheep to metrics as Prometheus knows them.

Names and units follow Prometheus's own rules: seconds and bytes, ``_total`` for what only grows. Each metric that the
dashboard and the alert rules of this distribution name is made here; a test holds that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, TypeAlias, TypeVar

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric

from sheepdog.api import ClusterState, Durations, Load, Measurements

FINE: Final = tuple(range(5, 27))  # powers of two of a microsecond: 32 us to 67 s
COARSE: Final = tuple(range(6, 26, 2))  # for each volume: 64 us to 17 s, a bucket for each factor of four
LINES_AT_ONCE: Final = 200  # in one piece of the answer: about 2 ms of work

T = TypeVar("T")
VolumeLoad: TypeAlias = tuple[str, str, Load]
"""Label, kind and numbers."""


def families(now: Measurements, cluster: ClusterState | None) -> Iterator[Metric]:
    """Everything. Families of many volumes come in several pieces of the same name.

    :param cluster: what the sheep thinks of the whole cluster, if it knows.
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
        yield _volume_counter("volume_request_bytes", "Bytes of requests to a volume.", some, "bytes")
    for some in _pieces(volumes, LINES_AT_ONCE):
        yield _volume_counter("volume_requests_failed", "Requests to a volume that got an error.", some, "failed")


def _pieces(volumes: Sequence[T], length: int) -> Iterator[Sequence[T]]:
    """At least one, so that each metric is always there."""
    for start in range(0, len(volumes) or 1, length):
        yield volumes[start : start + length]


def _gauge(name: str, text: str, value: float | bool) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"sheepdog_{name}", text, value=float(value))


def _cluster(now: Measurements) -> Iterator[Metric]:
    info = GaugeMetricFamily("sheepdog_info", "Who this sheep is.", labels=["node", "version"])
    info.add_metric([now.node, now.version], 1)
    yield info
    yield _gauge("serving", "1 while volumes are read and written through this sheep.", now.serving)
    yield _gauge("formatted", "1 once the cluster was formatted.", now.formatted)
    yield _gauge("epoch", "Number of the membership.", now.epoch)
    yield _gauge("members", "Sheep in the cluster, as this one sees it.", now.members)
    yield _gauge("zones", "Failure zones that store objects.", now.zones)
    yield _gauge("awaited_members", "Sheep without whom the cluster does not go on.", len(now.awaited))
    yield _gauge("short_volumes", "Volumes and snapshots that need more zones than there are.", now.short_volumes)
    yield _gauge("clock_seconds", "The host's clock, since 1970.", now.time)
    yield _gauge("measurements_stale", "1 while disks or cluster driver do not answer.", now.stale)


def _health(cluster: ClusterState) -> Iterator[Metric]:
    yield _gauge(
        "health", "Of the cluster, as 'dog cluster health' says: 0 healthy, 1 degraded, 2 broken.",
        max((problem.severity for problem in cluster.problems), default=0),
    )  # fmt: skip
    problems = GaugeMetricFamily(
        "sheepdog_problems", "What is wrong in the cluster, by the words of 'dog cluster health -r'.", labels=["about"]
    )
    for about, count in Counter(problem.about for problem in cluster.problems if problem.severity).items():
        problems.add_metric([about], count)
    yield problems


def _ages(now: Measurements) -> Iterator[Metric]:
    for kind, what in (("backup", "good backup"), ("mirror", "complete mirror state")):
        for some in _pieces(list(labelled(now.last_good.get(kind, {})).items()), LINES_AT_ONCE):
            family = GaugeMetricFamily(
                f"sheepdog_volume_{kind}_age_seconds", f"Age of a volume's last {what}.", labels=["volume"]
            )
            for label, when in some:
                family.add_metric([label], now.time - when)
            yield family


def _requests(now: Measurements) -> Iterator[Metric]:
    durations = HistogramMetricFamily(
        "sheepdog_request_duration_seconds",
        "Requests of clients, by all protocols, and how long they took.",
        labels=["kind"],
    )
    size = CounterMetricFamily("sheepdog_request_bytes", "Bytes of requests of clients.", labels=["kind"])
    failed = CounterMetricFamily("sheepdog_requests_failed", "Requests of clients that got an error.", labels=["kind"])
    for kind, load in now.loads.items():
        _add(durations, [kind], load.durations, FINE)
        size.add_metric([kind], load.bytes)
        failed.add_metric([kind], load.failed)
    yield from (durations, size, failed)

    requests = CounterMetricFamily(
        "sheepdog_protocol_requests",
        "Requests by Sheepdog's own protocol, as 'dog node stat' counts them.",
        labels=["source", "kind"],
    )
    active = GaugeMetricFamily("sheepdog_protocol_requests_active", "Those that have no answer yet.", labels=["source"])
    received = CounterMetricFamily("sheepdog_protocol_received_bytes", "Bytes that came with them.", labels=["source"])
    sent = CounterMetricFamily("sheepdog_protocol_sent_bytes", "Bytes that they asked for.", labels=["source"])
    for source, counters in now.protocol.items():
        for kind, count in (("read", counters.reads), ("write", counters.writes), ("other", counters.others)):
            requests.add_metric([source, kind], count)
        active.add_metric([source], counters.active)
        received.add_metric([source], counters.received_bytes)
        sent.add_metric([source], counters.sent_bytes)
    yield from (requests, active, received, sent)


def _state(now: Measurements) -> Iterator[Metric]:
    queues = GaugeMetricFamily("sheepdog_queue_length", "What waits or is under way.", labels=["queue"])
    for queue, length in now.queues.items():
        queues.add_metric([queue], length)
    yield queues
    delay = HistogramMetricFamily("sheepdog_loop_delay_seconds", "How much too late the event loop comes to things.")
    _add(delay, [], now.loop_delay, FINE)
    yield delay

    recovery, scrub = now.recovery, now.scrub
    yield _gauge("recovery_active", "1 while objects are brought here.", recovery.active)
    yield _gauge("recovery_unfinished", "1 while objects are missing here.", recovery.unfinished)
    yield _gauge("recovery_disabled", "1 while recovery is switched off.", recovery.disabled)
    yield _gauge("recovery_objects_finished", "Objects that the present recovery is done with.", recovery.finished)
    yield _gauge("recovery_objects", "Objects that it is about.", recovery.total)
    yield _gauge("scrub_running", "1 while stored objects are compared with their checksums.", scrub.running)
    yield _gauge("scrub_objects_finished", "Objects that this pass, or the last one, has looked at.", scrub.objects)
    yield _gauge("scrub_objects", "Objects that it is about.", scrub.total)
    yield _gauge("scrub_finished_timestamp_seconds", "When a pass was last complete; 0: never.", scrub.finished)
    yield _gauge("scrub_corrupt", "Corrupt objects that were found since the pass began.", scrub.found)
    yield _gauge("scrub_repaired", "Those that were repaired.", scrub.repaired)
    yield _gauge("scrub_unrepairable", "Those of which nobody has a good copy.", scrub.unrepairable)

    size = GaugeMetricFamily("sheepdog_disk_size_bytes", "Room of a disk.", labels=["path"])
    free = GaugeMetricFamily("sheepdog_disk_free_bytes", "What is free of it.", labels=["path"])
    failed = GaugeMetricFamily("sheepdog_disk_failed", "1: the disk was taken out.", labels=["path"])
    for disk in now.disks:
        path = text(disk.path)
        failed.add_metric([path], bool(disk.failure))
        if not disk.failure:
            size.add_metric([path], disk.size_bytes)
            free.add_metric([path], disk.free_bytes)
    yield from (size, free, failed)


def _driver(now: Measurements) -> Iterator[Metric]:
    """Drivers have words of their own. Numbers are shown as they are; Raft's voters are what alerts need."""
    numbers = GaugeMetricFamily("sheepdog_driver", "What the cluster driver says of itself.", labels=["word"])
    for word, value in now.driver.items():
        if isinstance(value, int | float):
            numbers.add_metric([word], value)
        elif word == "state":
            numbers.add_metric(["alive"], value == "alive")
    yield numbers
    voters = GaugeMetricFamily("sheepdog_raft_voter", "Who votes in a Raft cluster.", labels=["address"])
    for address in filter(None, str(now.driver.get("voters") or "").split(",")):
        voters.add_metric([address], 1)
    yield voters
    own = GaugeMetricFamily("sheepdog_raft_address", "Where this sheep answers other voters.", labels=["address"])
    if now.driver.get("answers_at"):
        own.add_metric([str(now.driver["answers_at"])], 1)
    yield own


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
    """What can stand in an answer, which is UTF-8: other bytes of a name become ``\\xNN``."""
    return name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def labelled(volumes: Mapping[str, T]) -> dict[str, T]:
    """By the value of a label. No two names share one: Prometheus would drop one of them, or the whole answer."""
    found: dict[str, T] = {}
    for name in sorted(volumes):
        label = text(name)
        while label in found:
            label += "\\"
        found[label] = volumes[name]
    return found


def _volume_durations(volumes: Sequence[VolumeLoad]) -> HistogramMetricFamily:
    family = HistogramMetricFamily(
        "sheepdog_volume_request_duration_seconds",
        "Requests to a volume and its snapshots, and how long they took.",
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
