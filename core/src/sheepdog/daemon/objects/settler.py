"""Asks the primaries of unsettled objects to settle them, until none is left (see ``unsettled``)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from sheepdog.daemon.objects.placement import Placer
from sheepdog.daemon.objects.primary import Primary
from sheepdog.daemon.objects.unsettled import Unsettled
from sheepdog.daemon.requests.connection import AppliedLog
from sheepdog.daemon.requests.peers import PeerPool
from sheepdog.daemon.requests.retries import RETRYABLE
from sheepdog.daemon.runtime.outbox import Outbox
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.wire.header import Response
from sheepdog.wire.peer_messages import Resync
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

DOUBLED_MAX = 4  # times that the pause between two tries of one object doubles: each try reads all of it
PARALLEL = 8
# Of the notes about objects with changes under way. The first write to an object in a period costs a flush of its note,
# and each note costs a resync after a crash. So a period is long as long as it has few notes.
PERIOD_S, LONG_PERIOD_S = 2.0, 30.0
FEW_NOTES = 1024


class Settler:
    """Of one sheep's unsettled objects."""

    def __init__(
        self,
        state: SheepState,
        unsettled: Unsettled,
        primary: Primary,
        placer: Placer,
        peers: PeerPool,
        outbox: Outbox,
        logs: Callable[[], Iterable[AppliedLog]] = tuple,
    ) -> None:
        """:param logs: of all connections, what was applied and is not known to be complete."""
        self._state = state
        self._unsettled = unsettled
        self._primary = primary
        self._placer = placer
        self._peers = peers
        self._outbox = outbox
        self._logs = logs
        self._asked: set[int] = set()
        self._passes = 0
        self._turned = 0.0  # when the present period of notes began
        self._ring = state.ring
        self._was_away = False
        state.observe(self._changed)

    def _changed(self) -> None:
        """Who is no member any more tells nobody what is complete, even if its connection still stands.

        Nor may one whose member we were not for a while: it may have closed the connection without our hearing of it.
        """
        if self._state.status is not ClusterStatus.OK:
            self._was_away = True
        ring, self._ring = self._ring, self._state.ring
        if ring is self._ring:
            return
        self._unsettled.hopeless.clear()
        self._unsettled.failures.clear()
        present = {node.id for node in self._ring.nodes}
        if self._was_away or any(node.id not in present for node in ring.nodes):
            self._was_away = self._state.status is not ClusterStatus.OK
            # Whose connection is whose is not known here. Who stays has few changes under way.
            for log in self._logs():
                self._unsettled.abandon(log)
                log.clear()

    @property
    def busy(self) -> bool:
        """There are objects to settle with the present members."""
        return len(self._unsettled.oids) > len(self._unsettled.hopeless)

    def tick(self, now: float) -> None:
        """Some of the objects that are due are asked about."""
        if self._state.status is not ClusterStatus.OK:
            # No notes are rotated either: recovery reads those of the previous process when the cluster runs again,
            # which can be any time after the start.
            return
        self._passes += 1
        short = self._unsettled.noted > FEW_NOTES or self._unsettled.hopeless  # a turn releases the hopeless ones
        if now - self._turned >= (PERIOD_S if short else LONG_PERIOD_S):
            self._turned = now
            self._unsettled.turn(self._logs())
        if self._unsettled.oids:
            with self._outbox:
                for oid in list(self._unsettled.oids):
                    if len(self._asked) >= PARALLEL:
                        break
                    if oid not in self._asked and oid not in self._unsettled.hopeless and self._due(oid):
                        self._ask(oid)

    def _due(self, oid: int) -> bool:
        pauses = 1 << min(self._unsettled.failures.get(oid, 0), DOUBLED_MAX)
        return (self._passes + oid) % pauses == 0  # not all of them in the same pass

    def _ask(self, oid: int) -> None:
        placement = self._placer.placement(oid)
        if placement.primary is None:
            return
        self._asked.add(oid)
        ring = self._state.ring

        def done(result: int) -> None:
            self._asked.discard(oid)
            unsettled = self._unsettled
            if not result or result == Result.NO_OBJ:  # strips that were removed meanwhile
                unsettled.settled(oid)
            elif unsettled.postpone(oid) and result not in RETRYABLE and ring is self._state.ring:
                unsettled.hopeless.add(oid)  # until the members change

        if placement.here:
            self._primary.settle(oid, done)
            return

        def answered(response: Response) -> None:
            done(response.result)

        self._peers.link(placement.primary).request(Resync(oid, divergent=True), self._state.epoch, answered)
