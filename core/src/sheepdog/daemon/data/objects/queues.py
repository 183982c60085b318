"""The order of the changes of each object, at the sheep that orders them.

A change is either *exclusive* or a plain write. An exclusive change runs alone: it begins when everything before it has
ended. That is needed by whatever reads before it writes: creations, removals, discards, erasure-coded writes, writes to
a block map, and resyncs.

Plain writes of a replicated object follow each other without waiting for responses, because a node applies the writes
of one connection in the order in which they arrive. The exception is a *slow* write, which waits for a worker thread:
a node that is still fetching its replica can apply such a write later than the next one. A write that first reads the
block map is slow too. A slow write overlaps in time only with writes to other bytes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from sheepdog.daemon.data.runtime.unexpected import failure_result
from sheepdog.model.ids import VID_SHIFT

Done: TypeAlias = Callable[[int], None]
Start: TypeAlias = Callable[[Done], None]
Span: TypeAlias = tuple[int, int, bool]  # of a plain write: its offset, its end, and whether it is slow

RANGES_MAX = 64  # that a write is compared with; if there are more, it waits unless it lies beyond all of them


class ObjectQueue:
    """The queue of one object. It exists only while a change is running."""

    __slots__ = ("advancing", "end", "exclusive", "ranges", "running", "waiting", "wanted")

    def __init__(self) -> None:
        self.running = 0
        self.exclusive = False
        self.end = 0  # the highest end of the writes that have joined since nothing was running
        self.ranges: list[tuple[int, int]] | None = None  # these cover those writes, once one of them is slow
        self.advancing = False  # waiting changes are being started
        self.wanted: Callable[[], None] | None = None  # called when a change has to wait
        self.waiting: deque[_Turn] | None = None

    def admit(self, span: Span | None) -> bool:
        """Counts the change as running, if it may run beside the others. ``None`` stands for an exclusive change."""
        if span is None:
            if self.running:
                return False
            self.exclusive = True
        else:
            offset, end, slow = span
            if self.exclusive:
                return False
            if slow or self.ranges:
                ranges = self.ranges or [(0, self.end)]
                if offset < self.end and (len(ranges) > RANGES_MAX or any(a < end and offset < b for a, b in ranges)):
                    return False
                ranges.append((offset, end))
                self.ranges = ranges
            if end > self.end:
                self.end = end
        self.running += 1
        return True


class _Turn:
    """A change that entered its queue with a callback."""

    __slots__ = ("done", "finished", "oid", "queues", "span", "start")

    def __init__(self, queues: ObjectQueues, oid: int, span: Span | None, start: Start, done: Done) -> None:
        self.queues = queues
        self.oid = oid
        self.span = span
        self.start = start
        self.done = done
        self.finished = False

    def run(self) -> None:
        try:
            self.start(self.finish)
        except Exception as error:  # the object must not stay locked
            result = failure_result(error, f"a change of oid={self.oid:016x}")
            if not self.finished:
                self.finish(result)

    def finish(self, result: int) -> None:
        assert not self.finished, f"a change of oid={self.oid:016x} finishes twice"
        self.finished = True
        self.queues.leave(self.oid)
        self.done(result)


class ObjectQueues:
    """The queues of one sheep."""

    def __init__(self) -> None:
        self._queues: dict[int, ObjectQueue] = {}
        self.volume_leases: dict[int, Callable[[int], None]] = {}
        """By the upper half of their ids, objects whose leases are not in their queues yet (``volume_leases``).

        The function is called before a change enters an empty queue, and may enter it first.
        """

    def join(self, oid: int, span: Span | None) -> bool:
        """Admits the change if it need not wait, and returns whether it did. The caller must then call ``leave``."""
        queue = self._queues.get(oid)
        if queue is None:
            queue = self._queues[oid] = ObjectQueue()
            if self.volume_leases and oid >> VID_SHIFT in self.volume_leases:
                self.volume_leases[oid >> VID_SHIFT](oid)
        return not queue.waiting and queue.admit(span)

    def enter(self, oid: int, start: Start, done: Done, span: Span | None = None) -> None:
        """``start(finish)`` runs now or after the earlier changes; ``finish(result)`` ends it and calls ``done``.

        :param span: of a plain write. Without it the change is exclusive.
        """
        turn = _Turn(self, oid, span, start, done)
        if self.join(oid, span):
            turn.run()
            return
        queue = self._queues[oid]
        if queue.waiting is None:
            queue.waiting = deque()
        queue.waiting.append(turn)
        if queue.wanted is not None:
            queue.wanted()

    def leave(self, oid: int) -> None:
        """Ends a change, and starts those that waited for it."""
        queue = self._queues[oid]
        assert queue.running > 0, f"no change of oid={oid:016x} is running"
        queue.running -= 1
        if queue.running:
            return
        if queue.waiting:
            queue.exclusive = False
            queue.end, queue.ranges, queue.wanted = 0, None, None
            if queue.advancing:
                return
            # A change that is refused ends at once and comes here again: the stack must not grow with each one.
            queue.advancing = True
            while queue.waiting and queue.admit(queue.waiting[0].span):
                queue.waiting.popleft().run()
            queue.advancing = False
        else:
            del self._queues[oid]

    def hold_back(self, oid: int) -> None:
        """Makes later changes wait until the running ones have ended."""
        self._queues[oid].exclusive = True

    def yield_to_others(self, oid: int, wanted: Callable[[], None]) -> None:
        """Calls ``wanted()`` when a change waits behind the running exclusive one, which can then end early."""
        assert self.is_exclusive(oid), f"oid={oid:016x}"
        queue = self._queues[oid]
        queue.wanted = wanted
        if queue.waiting:
            wanted()

    def is_exclusive(self, oid: int) -> bool:
        """Whether exactly one change of the object is running, and no other can begin."""
        queue = self._queues.get(oid)
        return queue is not None and queue.exclusive and queue.running == 1

    def last_waiting(self, oid: int) -> Start | None:
        """The change that entered last, unless it has begun."""
        queue = self._queues.get(oid)
        return queue.waiting[-1].start if queue is not None and queue.waiting else None

    def busy_oids(self) -> list[int]:
        """The objects that have a running change or a lease."""
        return list(self._queues)

    def __contains__(self, oid: int) -> bool:
        """Whether a change of the object is running."""
        return oid in self._queues

    def __len__(self) -> int:
        """The number of objects with running changes. A lease that nothing waits for does not count."""
        return sum(1 for queue in self._queues.values() if queue.wanted is None or queue.waiting)
