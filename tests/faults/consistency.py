"""Finds the reads in a history that no order of the writes can explain.

Each block is a register of its own, and these rules hold for it:

* A read returns the last acknowledged change, or one that overlaps that change or the read.
* All reads agree on the order of overlapping writes. This is the zone test of Gibbons and Korach, "Testing Shared
  Memories" (1997): two writes conflict if each is observed after the other one has ended.
* After a trim, a block may hold zeros or its old content.
* A change without an acknowledgement may appear and disappear until the cluster is healthy again. It must not
  overwrite a later, acknowledged change of the same guest.
"""

from __future__ import annotations

import bisect
import itertools
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from .blocks import ZERO, Value, numbers
from .clock import NEVER
from .history import Kind, Request, Volume

UNKNOWN_DATA = "a read returned bytes that nobody had written there"
STALE_READ = "a read returned data that an acknowledged change had replaced"
FALSE_ZEROS = "a read returned zeros in place of an acknowledged write"
LATE_WRITE = "an unacknowledged write overwrote a later change of the same guest"
DISAGREEMENT = "reads disagree on the order of two changes"


@dataclass(frozen=True, slots=True)
class Violation:
    """A rule that one block breaks, with the requests that prove it."""

    rule: str
    block: int
    requests: tuple[Request, ...]

    def __str__(self) -> str:
        lines = [f"block {self.block}:"]
        for request in sorted(self.requests, key=lambda request: request.start):
            seen = f", saw {sorted(numbers(request.values[self.block - request.first]))}" if request.values else ""
            lines.append(f"  {request}{seen}")
        return "\n".join(lines)


def violations(volume: Volume, healthy_at: Sequence[float]) -> list[Violation]:
    """The first violation of each block that has one.

    :param healthy_at: ascending moments at which a successful check of the cluster's health began.
    """
    changes: dict[int, list[Request]] = defaultdict(list)
    reads: dict[int, list[Request]] = defaultdict(list)
    for request in volume.requests:
        if request.values or request.kind in (Kind.WRITE, Kind.ZEROES, Kind.TRIM):
            for block in range(request.first, request.first + request.count):
                (reads if request.values else changes)[block].append(request)
    found = []
    for block in sorted(reads):
        initial = volume.initial[block] if volume.initial else ZERO
        if (violation := _Register(block, initial, changes[block], healthy_at).check(reads[block])) is not None:
            found.append(violation)
    return found


class _Register:
    """The changes of one block, indexed for the questions that each read raises."""

    def __init__(self, block: int, initial: Value, changes: list[Request], healthy_at: Sequence[float]) -> None:
        self._block = block
        self._healthy_at = healthy_at
        creation = Request(Kind.IMAGE, "the creation of the volume", 0, -NEVER, -NEVER, acknowledged=True)
        self._writes = dict.fromkeys(numbers(initial) - {ZERO}, creation)
        self._writes |= {change.number: change for change in changes if change.kind is Kind.WRITE}
        self._clearing = [change for change in changes if change.kind is not Kind.WRITE]
        if ZERO in numbers(initial):
            self._clearing.insert(0, creation)
        # The changes that every later read must see, by their end; and of each prefix, the one that began last.
        binding = (change for change in changes if change.acknowledged and change.kind is not Kind.TRIM)
        self._binding = [creation, *sorted(binding, key=lambda change: change.end)]
        self._ends = [change.end for change in self._binding]
        self._newest = list(itertools.accumulate(self._binding, lambda a, b: b if b.start > a.start else a))

    def check(self, reads: list[Request]) -> Violation | None:
        last_seen = {change: change for change in self._binding}
        for read in sorted(reads, key=lambda read: read.start):
            value = read.values[self._block - read.first]
            for number in sorted(numbers(value)):
                if (violation := self._check_read(read, number)) is not None:
                    return violation
            if isinstance(value, int) and value != ZERO:
                write = self._writes[value]
                if read.start > (write.start if write.acknowledged else self._final_at(write)):
                    last_seen[write] = read
        return self._check_order(last_seen)

    def _final_at(self, change: Request) -> float:
        """From this moment on, the change has either happened or never will."""
        if change.acknowledged:
            return change.end
        index = bisect.bisect_right(self._healthy_at, change.end)
        return self._healthy_at[index] if index < len(self._healthy_at) else NEVER

    def _check_read(self, read: Request, number: int) -> Violation | None:
        finished = bisect.bisect_left(self._ends, read.start)
        newest = self._newest[finished - 1]
        if number == ZERO:
            if any(change.start < read.end and self._final_at(change) >= newest.start for change in self._clearing):
                return None
            return Violation(FALSE_ZEROS, self._block, (newest, read))
        write = self._writes.get(number)
        if write is None or write.start > read.end:
            return Violation(UNKNOWN_DATA, self._block, (newest, read))
        if self._final_at(write) < newest.start:
            return Violation(STALE_READ, self._block, (write, newest, read))
        if not write.acknowledged:
            for later in self._binding[:finished]:
                if later.guest == write.guest and later.start > write.end:
                    return Violation(LATE_WRITE, self._block, (write, later, read))
        return None

    def _check_order(self, last_seen: dict[Request, Request]) -> Violation | None:
        """:param last_seen: for each change that took effect, the last read that saw it, or else the change itself."""
        changes = sorted(last_seen, key=self._final_at)
        finals = [self._final_at(change) for change in changes]
        seen_latest = list(itertools.accumulate(changes, lambda a, b: max(a, b, key=lambda c: last_seen[c].start)))
        for index, change in enumerate(changes):
            earlier = min(index, bisect.bisect_left(finals, last_seen[change].start))
            if earlier and last_seen[rival := seen_latest[earlier - 1]].start > finals[index]:
                involved = dict.fromkeys((rival, change, last_seen[rival], last_seen[change]))
                return Violation(DISAGREEMENT, self._block, tuple(involved))
        return None
