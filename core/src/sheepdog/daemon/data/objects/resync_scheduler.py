"""Asks the primaries of possibly divergent objects to resync them, until none is left (see ``divergent``)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice

from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.requests.connection import AppliedLog
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.retries import RETRYABLE, collect
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.wire.header import Response
from sheepdog.wire.peer_messages import Resync
from sheepdog.wire.results import Result

DOUBLED_MAX = 4  # times that the pause between two tries of one object doubles: each try reads all of it
PARALLEL = 8
# The periods of the on-disk notes about objects with changes in flight. The first write to an object in a period costs
# a flush of its note, and each note costs a resync after a crash. So a period is long while it has few notes.
PERIOD_S, LONG_PERIOD_S = 2.0, 30.0
FEW_NOTES = 1024
PROBE_S = 1.0  # between two tries of objects whose resync has failed for a lasting cause


class ResyncScheduler:
    """Requests the resyncs of the objects that this sheep has marked."""

    def __init__(
        self,
        state: SheepState,
        divergent: DivergentObjects,
        primary: Primary,
        placer: Placer,
        peers: PeerPool,
        batcher: Batcher,
        logs: Callable[[], Iterable[AppliedLog]] = tuple,
        renumber: Callable[[], None] = lambda: None,
    ) -> None:
        """
        :param logs: returns each connection's log of changes that were applied and may not be complete.
        :param renumber: is ``ShardUndo.renumber``.
        """
        self._renumber = renumber
        self._state = state
        self._divergent = divergent
        self._primary = primary
        self._placer = placer
        self._peers = peers
        self._batcher = batcher
        self._logs = logs
        self._asked: set[int] = set()
        self._passes = 0
        self._turned = 0.0  # when the present period of notes began
        self._ring = state.ring
        self._was_away = False
        self._probed = 0.0
        state.observe(self._changed)

    def spread(self, oid: int, done: Callable[[], None]) -> None:
        """Has the other replica nodes mark the object, so that they read it from its primary."""
        placement = self._placer.placement(oid)
        links = [link for link in placement.links if link is not placement.primary_link]
        one = collect(len(links), lambda _: done())
        for link in links:
            link.request(Resync(oid, divergent=True), self._state.epoch, lambda _: one(0))

    def _changed(self) -> None:
        """Marks the objects with unconfirmed changes when a member has left, or this sheep was not a member.

        A node that has left sends no more low-water marks, even if its connection is still open. While this sheep was
        away, a node may also have closed its connection unnoticed.
        """
        if self._state.status is not ClusterStatus.OK:
            self._was_away = True
        ring, self._ring = self._ring, self._state.ring
        if ring is self._ring:
            return
        self._divergent.hopeless.clear()
        self._divergent.failures.clear()
        present = {node.id for node in self._ring.nodes}
        if self._was_away or any(node.id not in present for node in ring.nodes):
            self._was_away = self._state.status is not ClusterStatus.OK
            self._divergent.member_left()
            # The logs do not say which node they belong to. The remaining members have few changes in flight.
            for log in self._logs():
                self._divergent.abandon(log)
                log.clear()

    @property
    def busy(self) -> bool:
        """Whether there are objects that the current members can resync."""
        return len(self._divergent.oids) > len(self._divergent.hopeless)

    def tick(self, now: float) -> None:
        """Requests the resync of some objects that are due."""
        if self._state.status is not ClusterStatus.OK:
            # No notes are rotated either: recovery reads those of the previous process when the cluster runs again,
            # which can be any time after the start.
            return
        self._passes += 1
        short = self._divergent.noted > FEW_NOTES or self._divergent.hopeless  # a turn releases the hopeless ones
        if now - self._turned >= (PERIOD_S if short else LONG_PERIOD_S):
            self._turned = now
            if self._divergent.release_hopeless():
                self._renumber()
            self._divergent.turn(self._logs())
        if self._divergent.oids:
            with self._batcher:
                for oid in list(self._divergent.oids):
                    if len(self._asked) >= PARALLEL:
                        break
                    if oid not in self._asked and oid not in self._divergent.hopeless and self._due(oid):
                        self._ask(oid)
                self._probe(now)

    def drop_finished_notes(self) -> None:
        """Keeps only the notes of unfinished changes, so that this node compares fewer objects after a restart."""
        if self._passes and self._state.status in (ClusterStatus.OK, ClusterStatus.KILLED):  # see ``tick``
            for _ in range(2):
                self._divergent.turn(self._logs())

    def _probe(self, now: float) -> None:
        """Retries the oldest object whose resync failed for a lasting cause, because the cause may be gone."""
        hopeless = self._divergent.hopeless
        if hopeless and now - self._probed >= PROBE_S and self._asked.isdisjoint(hopeless):
            self._probed = now
            for oid in islice((oid for oid in self._divergent.oids if oid in hopeless), 1):
                self._ask(oid)

    def _due(self, oid: int) -> bool:
        pauses = 1 << min(self._divergent.failures.get(oid, 0), DOUBLED_MAX)
        return (self._passes + oid) % pauses == 0  # not all of them in the same pass

    def _ask(self, oid: int) -> None:
        placement = self._placer.placement(oid)
        if placement.primary is None:
            return
        self._asked.add(oid)
        ring, divergent = self._state.ring, self._divergent
        divergent.remarked.discard(oid)

        def done(result: int) -> None:
            self._asked.discard(oid)
            if not result or result == Result.NO_OBJ:  # shards that were removed meanwhile
                if oid in divergent.hopeless and not result:
                    divergent.hopeless.clear()
                    divergent.failures.clear()
                if placement.here or oid not in divergent.remarked:
                    divergent.resynced(oid)
            elif divergent.postpone(oid) and result not in RETRYABLE and ring is self._state.ring:
                divergent.hopeless.add(oid)
                if placement.here:  # a node may have restarted, or may never have heard of the failed change
                    self.spread(oid, lambda: None)

        if placement.here:
            self._primary.resync_here(oid, done)
            return

        def answered(response: Response) -> None:
            done(response.result)

        self._peers.link(placement.primary).request(Resync(oid, divergent=True), self._state.epoch, answered)
