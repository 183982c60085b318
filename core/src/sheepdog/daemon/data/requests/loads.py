"""Counts the requests of clients to each volume, and their latencies.

Counting costs about half a microsecond for each request. There is one record for each *name*, so that a volume's
counters continue when a snapshot gives it another vid. Memory is bounded, however many volumes there are: see
``VOLUMES_MAX``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

from sheepdog.contracts.measurements import Durations, Load

VOLUMES_MAX: Final = 256  # volumes that have their own counters
VIDS_MAX: Final = 4096  # vids whose counters are cached
IDLE_S: Final = 600.0  # after which an idle volume may lose its counters to another
POWERS: Final = 64  # 2**63 microseconds are more than anything takes
SHOWN: Final = 27  # buckets, up to 67 s; longer requests count in the last one

READ, WRITE, DISCARD = range(3)
KINDS: Final = ("read", "write", "discard")

Done: TypeAlias = Callable[[Any, Any], None]  # Any: an error or a result code, false on success; the bytes of a read


class Times:
    """Durations, counted by powers of two."""

    __slots__ = ("counts", "seconds")

    def __init__(self) -> None:
        self.counts = [0] * POWERS
        self.seconds = 0.0

    def add(self, took_s: float) -> None:
        """Counts one duration."""
        self.seconds += took_s
        self.counts[int(took_s * 1e6).bit_length()] += 1

    def durations(self) -> Durations:
        """A copy of the current counts."""
        counts = self.counts
        return Durations((*counts[: SHOWN - 1], sum(counts[SHOWN - 1 :])), self.seconds)


class _Record(Times):
    """Requests of one kind to one volume."""

    __slots__ = ("bytes", "failed")

    def __init__(self) -> None:
        super().__init__()
        self.bytes = 0
        self.failed = 0

    def take(self, other: _Record) -> None:
        self.counts = [ours + theirs for ours, theirs in zip(self.counts, other.counts, strict=True)]
        self.seconds += other.seconds
        self.bytes += other.bytes
        self.failed += other.failed

    def load(self) -> Load:
        return Load(self.durations(), self.bytes, self.failed)


class _Volume:
    """The counters of one volume name."""

    __slots__ = ("records", "since", "total")

    def __init__(self, now: float) -> None:
        self.records = tuple(_Record() for _ in KINDS)
        self.total = 0  # the number of requests at the last check
        self.since = now  # when a check last found that number changed

    def loads(self) -> dict[str, Load]:
        return {
            kind: record.load()
            for kind, record in zip(KINDS, self.records, strict=True)
            if record.seconds or any(record.counts)
        }


class Loads:
    """The request counters of one sheep."""

    def __init__(self, now: Callable[[], float], name_of: Callable[[int], bytes]) -> None:
        """
        :param now: seconds that never run backwards.
        :param name_of: the name of a volume or snapshot; empty while it is not known.
        """
        self._now = now
        self._name_of = name_of
        self._volumes: dict[bytes, _Volume] = {}
        self._others = _Volume(now())
        self._past = _Volume(now())  # the sum of the volumes that have lost their counters
        self._by_vid: dict[int, tuple[_Record, ...]] = {}
        self.count, self.seconds = 0, 0.0
        """The number and the total duration of all requests."""

    def timed(self, kind: int, vid: int, length: int, done: Done) -> Done:
        """Wraps ``done`` so that the request is counted when it ends."""
        now = self._now
        began = now()

        def ended(error: Any, data: Any) -> None:  # Any: as in Done
            took = now() - began
            record = (self._by_vid.get(vid) or self._find(vid))[kind]
            self.count += 1
            self.seconds += took
            record.bytes += length
            record.seconds += took  # as Times.add, without the call
            record.counts[int(took * 1e6).bit_length()] += 1
            if error:
                record.failed += 1
            done(error, data)

        return ended

    def _find(self, vid: int) -> tuple[_Record, ...]:
        name = self._name_of(vid)
        volume = self._volumes.get(name)
        if volume is None:
            volume = self._others
            if name and len(self._volumes) < VOLUMES_MAX:
                volume = self._volumes[name] = _Volume(self._now())
        if len(self._by_vid) >= VIDS_MAX:
            self._by_vid.clear()
        self._by_vid[vid] = volume.records
        return volume.records

    def snapshot(self) -> tuple[dict[str, Load], dict[bytes, Mapping[str, Load]]]:
        """The total load, and that of each volume. Volumes without their own counters are under the empty name."""
        self._make_room()
        self._by_vid.clear()  # a vid may have another name by now, or counters may be free
        found: dict[bytes, Mapping[str, Load]] = {name: volume.loads() for name, volume in self._volumes.items()}
        others = self._others.loads()
        if others:
            found[b""] = others
        return self.total(), found

    def total(self) -> dict[str, Load]:
        """The load of all volumes together."""
        total = _Volume(0.0)
        for volume in (*self._volumes.values(), self._others, self._past):
            for record, other in zip(total.records, volume.records, strict=True):
                record.take(other)
        return {kind: record.load() for kind, record in zip(KINDS, total.records, strict=True)}

    def moved_bytes(self) -> int:
        """Of all reads and writes that have ended."""
        volumes = (*self._volumes.values(), self._others, self._past)
        return sum(volume.records[READ].bytes + volume.records[WRITE].bytes for volume in volumes)

    def _make_room(self) -> None:
        now = self._now()
        for volume in self._volumes.values():
            count = sum(sum(record.counts) for record in volume.records)
            if count != volume.total:
                volume.total, volume.since = count, now
        if len(self._volumes) < VOLUMES_MAX:
            return
        for name in [name for name, volume in self._volumes.items() if now - volume.since > IDLE_S]:
            for record, gone in zip(self._past.records, self._volumes.pop(name).records, strict=True):
                record.take(gone)
