"""Requests of a gateway that may take several attempts.

An attempt that is to be repeated (``requests.retries``) is *parked* until the next epoch, or for a short and growing
delay; the client sees only final answers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

from sheepdog.contracts.services import Clock
from sheepdog.daemon.data.requests.retries import RETRYABLE, Retries
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.state import SheepState, always
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

Done: TypeAlias = Callable[[int, Any], None]  # result code; the bytes of a read


class Parked:
    """The operations of one sheep that wait for their next attempt."""

    def __init__(self, state: SheepState, batcher: Batcher, clock: Clock) -> None:
        self.state = state
        self._batcher = batcher
        self._clock = clock
        self._operations: list[Operation] = []
        state.observe(self._state_changed)

    def add(self, operation: Operation) -> None:
        """Parks the operation until the next epoch, or until its delay is over."""
        assert not operation.finished, f"a request for oid={operation.oid:016x} is parked after its end"
        self._operations.append(operation)
        if operation.retries is None:
            operation.retries = Retries(self.now)

    @property
    def longest_wait_s(self) -> float:
        """How long the oldest parked operation has been failing in this epoch."""
        now = self.now
        return max((now - one.retries.since for one in self._operations if one.retries is not None), default=0.0)

    def __len__(self) -> int:
        return len(self._operations)

    @property
    def now(self) -> float:
        return self._clock.monotonic()

    def _state_changed(self) -> None:
        if self._operations:
            self._batcher.defer(partial(self._retry, None))

    def tick(self, now: float) -> None:
        """Restarts the operations whose delay is over."""
        if self._operations:
            self._retry(now)

    def _retry(self, now: float | None) -> None:
        if self.state.status is not ClusterStatus.OK or not self.state.alive():
            return
        parked, self._operations = self._operations, []
        for operation in parked:
            if not operation.wanted():
                # Its client has disconnected, and may have resent it through another sheep, followed by newer writes.
                operation.finish(Result.NETWORK_ERROR, None)
            elif (now is None or operation.due <= now) and operation.is_there():
                if now is None and operation.retries is not None:
                    operation.retries.restart(self.now)
                operation.start()
            else:
                self._operations.append(operation)

    def fail(self, result: int) -> None:
        """Ends all parked operations with this result."""
        parked, self._operations = self._operations, []
        for operation in parked:
            operation.finish(result, None)


class Operation:
    """One request, from its start to its final result, over as many attempts as it takes."""

    parked: Parked
    oid: int
    done: Done
    retries: Retries | None = None  # made at the first failure
    due = 0.0
    finished = False

    def start(self) -> None:
        """Starts one attempt."""
        raise AssertionError("an operation says how it starts")

    def wanted(self) -> bool:
        """Whether the operation should still be retried."""
        return True

    def is_there(self) -> bool:
        """Whether the client is certainly still connected."""
        return True

    def finish(self, result: int, data: Any) -> None:  # Any: the bytes of a read, else None
        """Ends the request. An exception in its callback does not reach the other requests of the batch."""
        assert not self.finished, f"a request for oid={self.oid:016x} finishes twice"
        self.finished = True
        try:
            self.done(result, data)
        except Exception:
            logger.exception("the callback of a request for oid=%016x failed", self.oid)

    def ended(self, epoch: int, result: int, data: Any) -> None:  # Any: as in finish
        """Finishes, retries or parks the operation after an attempt that began in ``epoch``."""
        if not result:
            self.finish(0, data)
            return
        parked = self.parked
        now, outdated = parked.now, parked.state.epoch != epoch
        retries = self.retries = self.retries or Retries(now)
        if not retries.allow(result, now, outdated=outdated):
            if result in RETRYABLE:
                logger.error("gave up on oid=%016x after %.0f s: result=0x%02x", self.oid, now - retries.since, result)
                result = Result.EIO
            self.finish(result, data)
        elif not self.wanted():
            self.finish(result if result in RETRYABLE else Result.OLD_NODE_VER, None)
        elif outdated and self.is_there():
            self.start()
        else:
            self.due = now + retries.pause_s
            parked.add(self)


class Repeated(Operation):
    """Repeats ``attempt(done)`` while this sheep serves, until it has a final result or is no longer ``wanted()``."""

    def __init__(
        self,
        parked: Parked,
        attempt: Callable[[Callable[[int], None]], None],
        done: Done,
        *,
        oid: int = 0,
        wanted: Callable[[], bool] = always,
    ) -> None:
        self.parked = parked
        self.oid = oid
        self.done = done
        self._attempt = attempt
        self._wanted = wanted

    def wanted(self) -> bool:
        return self._wanted()

    def start(self) -> None:
        state = self.parked.state
        epoch = state.epoch
        if state.serving:
            self._attempt(lambda result: self.ended(epoch, result, None))
        else:
            self.parked.add(self)
