"""Fences of one object, which let the changes that any gateway has sent to it end before a later request relies on it.

The object's primary drains its connections (``requests.fencing``), lets the object's changes end, and resyncs the
object if one of them has failed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from sheepdog.daemon.data.objects.attempts import Parked, Repeated
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.requests.fencing import Fences
from sheepdog.daemon.data.requests.retries import RETRYABLE, as_of
from sheepdog.wire.results import Result

Done: TypeAlias = Callable[[int], None]


class ObjectFences:
    """The fences of objects that one gateway has asked for."""

    def __init__(self, parked: Parked, placer: Placer, primary: Primary, fences: Fences) -> None:
        self._parked = parked
        self._state = parked.state
        self._placer = placer
        self._primary = primary
        self._fences = fences
        self._waiting: dict[tuple[Client, int], list[Done]] = {}

    def fence(self, oid: int, done: Done, client: Client | None) -> None:
        """See ``Gateway.submit_fence``. The requests of a client share the fence that is under way for it."""
        client = client or Client()
        waiting = self._waiting.setdefault((client, oid), [])
        waiting.append(done)
        if len(waiting) == 1:
            attempt, ended = partial(self._attempt, oid, drains=True), partial(self._fenced, client, oid)
            Repeated(self._parked, attempt, ended, oid=oid, wanted=client.may_wait).start()

    def resync(self, oid: int, done: Done) -> None:
        """See ``Gateway.submit_resync``."""
        attempt = partial(self._attempt, oid, drains=False)
        Repeated(self._parked, attempt, lambda result, _: done(result), oid=oid).start()

    def _fenced(self, client: Client, oid: int, result: int, _: object) -> None:
        if not result:
            client.fenced_object = oid, self._state.epoch
        for done in self._waiting.pop((client, oid)):
            done(result)

    def _attempt(self, oid: int, done: Done, *, drains: bool) -> None:
        state, epoch = self._state, self._state.epoch

        def drained(result: int) -> None:
            if result := as_of(epoch, state.epoch, result):
                done(result)
            else:
                self._primary.resync(oid, self._placer, resynced, if_needed=True)

        def resynced(result: int) -> None:
            # If the resync fails for a lasting cause, all nodes have marked the object, and read it from its primary.
            done(as_of(epoch, state.epoch, result if result in RETRYABLE else 0))

        primary = self._placer.placement(oid).primary
        if primary is None:
            done(Result.HALT)
        elif drains:
            self._fences.ask(Client(), primary, drained)  # the client still needs its own for its data
        else:
            drained(0)
