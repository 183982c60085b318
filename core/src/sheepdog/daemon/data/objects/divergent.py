"""Tracks the objects whose replicas may differ, as far as this sheep knows.

A change is complete when all nodes of its object have it. The primary remembers a change that some node did not
confirm. Each replica node remembers the changes that it has applied until it learns that they are complete. The primary
numbers its changes, and each request carries its low-water mark, below which all are complete. If the connection breaks
first, or the primary leaves the cluster, the replica node *marks* those objects as possibly divergent.

The node asks the current primary of each marked object to resync it, which copies the primary's content to the other
nodes. Every node has all acknowledged writes, so any replica is a valid version, but all must return the same one.
Until then, reads of a marked object go to its primary. If some nodes refuse a change for good, as on a full disk, its
client gets the error only after all nodes have marked the object (``spread``).

If all nodes of an object are killed at once, none remembers. Each object with changes in flight is therefore also noted
on disk (``recovery.records.notes``), and the noted objects are marked again after a crash. A restarted sheep does not
know the others' notes yet, so it is *cautious*: it treats every object as marked, until all members have resynced what
they found.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from sheepdog.daemon.data.requests.connection import AppliedLog

SEQUENCE_MASK = 0xFFFFFFFF
HALF = 0x80000000  # sequence numbers wrap; the one that is less than this behind the other is older
LOG_MAX = 1 << 14  # per connection; an entry that does not fit causes a needless resync


class Marks:
    """Notes the objects with changes in flight, for use after a crash of all their nodes. This base stores nothing."""

    def mark(self, oid: int) -> None:
        """Notes that changes of ``oid`` begin. It is called once per object and period, and must not block."""

    def turn(self, active: Iterable[int]) -> None:
        """Begins a new period. The objects in ``active`` still have changes in flight."""


class _EveryObject(dict[int, None]):
    """Marks of a cautious sheep: contains every object, though only the real marks are counted and listed."""

    def __contains__(self, oid: object) -> bool:
        return True


class DivergentObjects:
    """The objects that this sheep has marked as possibly divergent, and its changes in flight."""

    __slots__ = (
        "_incomplete", "_inflight", "_next", "_noted", "_notes", "_outlasting", "failures", "hopeless", "low_water",
        "oids", "pinned", "refused", "remarked", "spread",
    )  # fmt: skip

    def __init__(
        self, notes: Marks | None = None, spread: Callable[[int, Callable[[], None]], None] = lambda oid, done: done()
    ) -> None:
        """
        :param notes: where the objects with changes under way are noted.
        :param spread: has the object's other nodes mark it, and calls back when they have answered.
        """
        self.oids: dict[int, None] = {}  # ordered, so that resyncs are deterministic
        self._next = 1
        self._inflight: dict[int, int] = {}  # in the order of their numbers; with those that ended incomplete
        self._incomplete: dict[int, list[int]] = {}  # oid -> numbers of its incomplete changes, until its resync
        self._outlasting: set[int] = set()  # the numbers that were in flight when a member left
        self._notes = notes if notes is not None else Marks()
        self._noted: set[int] = set()  # in the present period
        self.low_water = 1
        """Every change of ours with a smaller number is complete."""
        self.hopeless: set[int] = set()
        """Marked objects whose resync has failed for a lasting cause. They are retried slowly."""
        self.refused: set[int] = set()
        """Marked objects that differ because the local disk had no room for a change."""
        self.remarked: set[int] = set()
        """Objects that were marked for another node's change since this one last asked for their resync."""
        self.pinned: frozenset[int] = frozenset()
        """Objects whose notes outlast all periods, while the disks that have them are away."""
        self.spread = spread
        self.failures: dict[int, int] = {}
        """How often the resync of each marked object has failed with the current members."""

    # ---- as primary

    def begin(self, oid: int) -> int:
        """The number of a new change of ``oid``; never 0, which means "not numbered"."""
        if oid not in self._noted:
            self._note(oid)
        sequence = self._next
        self._next = (sequence + 1) & SEQUENCE_MASK or 1
        self._inflight[sequence] = oid
        return sequence

    def end(self, sequence: int, complete: bool) -> None:
        """Ends the change, and marks its object unless all nodes have made it."""
        if not complete:
            # The replica nodes must remember it too, in case this sheep dies before the resync.
            oid = self._inflight[sequence]
            self.oids[oid] = None
            self._incomplete.setdefault(oid, []).append(sequence)
            return
        del self._inflight[sequence]
        if sequence == self.low_water:
            self.low_water = next(iter(self._inflight), self._next)

    @property
    def in_flight(self) -> int:
        """The number of changes that are in flight, or have ended incomplete and await a resync."""
        return len(self._inflight)

    def member_left(self) -> None:
        """That member misses the resync of the changes that are in flight now."""
        self._outlasting = set(self._inflight)

    def release_hopeless(self) -> bool:
        """Lets the low-water mark pass the changes whose resync may take long. The local notes keep their objects.

        Returns whether a member that has left may have one of them.
        """
        oids = [oid for oid in self._incomplete if oid in self.hopeless]
        is_elsewhere = any(not self._outlasting.isdisjoint(self._incomplete[oid]) for oid in oids)
        for oid in oids:
            self._release(oid)
        return is_elsewhere

    def _release(self, oid: int) -> None:
        """Lets the low-water mark pass the incomplete changes of ``oid``, so that the replica nodes forget them."""
        for sequence in self._incomplete.pop(oid, ()):
            del self._inflight[sequence]
        self.low_water = next(iter(self._inflight), self._next)

    # ---- as a replica node

    def applied(self, log: AppliedLog, sequence: int, oid: int, low_water: int) -> None:
        """Records a change from the connection that ``log`` belongs to. It is called before the change is applied."""
        self.applied_all(log, ((sequence, oid),) if sequence else (), low_water)

    def applied_all(self, log: AppliedLog, changes: Sequence[tuple[int, int]], low_water: int) -> None:
        """As ``applied`` for each (sequence, oid), with the low-water mark that came with the last one."""
        while log and 0 < (low_water - log[0][0]) & SEQUENCE_MASK < HALF:
            log.popleft()
        for _, oid in changes:
            if oid not in self._noted:
                self._note(oid)
        log += changes
        while len(log) > LOG_MAX:
            self.abandon((log.popleft(),))

    def abandon(self, log: Iterable[tuple[int, int]]) -> None:
        """Marks the objects of these log entries, whose completion their connection will not confirm."""
        for _, oid in log:
            self.oids[oid] = None
            self.remarked.add(oid)

    def marked(self, oid: int) -> bool:
        """Whether the object itself awaits a resync. A cautious sheep's ``oids`` contains every object."""
        return dict.__contains__(self.oids, oid)

    def resynced(self, oid: int) -> None:
        """Unmarks ``oid``, because all its nodes have the same content."""
        self.oids.pop(oid, None)
        self.hopeless.discard(oid)
        self.refused.discard(oid)
        self.remarked.discard(oid)
        self.failures.pop(oid, None)
        if oid in self._incomplete:
            self._release(oid)

    def forget(self) -> None:
        """Unmarks all objects, because a format has removed them."""
        self.oids = {}
        self.hopeless.clear()
        self.failures.clear()
        for oid in list(self._incomplete):
            self._release(oid)

    def postpone(self, oid: int) -> bool:
        """Moves a marked object to the end after a failed resync, so that it does not delay the others."""
        if self.oids.pop(oid, self) is self:
            return False
        self.oids[oid] = None
        self.failures[oid] = self.failures.get(oid, 0) + 1
        return True

    # ---- notes for a crash

    @property
    def noted(self) -> int:
        """The number of objects that were noted in the present period."""
        return len(self._noted)

    def recent(self) -> set[int]:
        """The objects noted in the present period, and the marked ones. All unfinished changes are among them."""
        return self._noted.union(self.oids, self.pinned)

    def pin(self, oids: Iterable[int]) -> None:
        """Notes the objects, and adds them to ``pinned``."""
        self.pinned = self.pinned.union(oids)
        for oid in sorted(self.pinned - self._noted):
            self._note(oid)

    def _note(self, oid: int) -> None:
        self._noted.add(oid)
        self._notes.mark(oid)

    def turn(self, logs: Iterable[AppliedLog]) -> None:
        """Begins a new period of notes, which drops those from before the previous period unless they are active.

        :param logs: of all connections.
        """
        self._noted = self.unfinished(logs)
        self._notes.turn(sorted(self._noted | self.pinned))

    def unfinished(self, logs: Iterable[AppliedLog]) -> set[int]:
        """The objects with a change that this sheep has, and another replica node may lack."""
        return {*self._inflight.values(), *self.oids, *(oid for log in logs for _, oid in log)}

    def be_cautious(self, marked: Iterable[int]) -> None:
        """Treats every object as marked until ``trust``, and marks ``marked`` for a resync."""
        self.oids = _EveryObject(self.oids)
        for oid in marked:
            self.oids[oid] = None

    def trust(self) -> None:
        """Ends the caution, so that only marked objects count as possibly divergent."""
        if self.cautious:
            self.oids = dict(self.oids)

    @property
    def cautious(self) -> bool:
        return type(self.oids) is _EveryObject
