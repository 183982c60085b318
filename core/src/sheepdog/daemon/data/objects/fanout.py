"""Collects the results of one change from all nodes of its object, and combines them into one."""

from __future__ import annotations

from functools import partial

from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.queues import Done, ObjectQueues
from sheepdog.daemon.data.requests.retries import RETRYABLE, as_of, worse
from sheepdog.daemon.state import SheepState
from sheepdog.wire.header import Response
from sheepdog.wire.results import Result


class FanOut:
    """Numbers a change, collects the results of its nodes, and calls ``done`` when the last one is in.

    The change succeeds if all nodes have made it, and ends with NO_OBJ if all of them lack the object. Any other
    outcome marks the object as possibly divergent: a node that did not respond, or responded from a newer epoch, may
    have made the change anyway. If no retry follows, the other nodes mark the object too before ``done``.
    """

    __slots__ = ("_divergent", "_done", "_epoch", "_found", "_left", "_oid", "_queues", "_result", "_state", "sequence")

    def __init__(
        self,
        state: SheepState,
        divergent: DivergentObjects,
        oid: int,
        count: int,
        done: Done,
        queues: ObjectQueues | None = None,
    ) -> None:
        """
        :param count: the number of results to wait for.
        :param queues: the change has joined its object's queue there, and leaves it before ``done``.
        """
        self._state = state
        self._epoch = state.epoch
        self._divergent = divergent
        self._queues = queues
        self._oid = oid
        self._left = count
        self._done = done
        self._result = 0
        self._found = False  # some node has the object
        self.sequence = divergent.begin(oid)

    def answered(self, response: Response) -> None:
        """Records the response of another sheep."""
        if response.result:
            self._result = worse(self._result, response.result)
        else:
            self._found = True
        self._left -= 1
        if self._left:
            assert self._left > 0, f"more results than nodes for oid={self._oid:016x}"
            return
        result = self._result
        if result and self._found and result == Result.NO_OBJ:
            result = Result.NETWORK_ERROR  # the resync gives the object to all, and then the gateway's retry succeeds
        self._end(result, not result or result == Result.NO_OBJ)

    def stored(self, result: int, _: object = None) -> None:
        """Records the result of the local store."""
        if result == Result.NO_SPACE:
            self._divergent.refused.add(self._oid)
        self.answered(Response(as_of(self._epoch, self._state.epoch, result)))

    def made_here(self) -> None:
        """As ``stored``, for a change that succeeded just now and needs no flush."""
        if self._left > 1:
            self._found = True
            self._left -= 1
        else:
            self.stored(0)

    def unsent(self, result: int, *, unchanged: bool = True) -> None:
        """Ends a change that was never sent to another node.

        :param unchanged: the local replica is certainly as it was.
        """
        assert self._left > 0, f"a change of oid={self._oid:016x} ends twice"
        self._left = 0
        self._end(result, unchanged)

    def _end(self, result: int, complete: bool) -> None:
        self._divergent.end(self.sequence, complete)
        if self._queues is not None:
            self._queues.leave(self._oid)
        if complete or result in RETRYABLE:
            self._done(result)
        else:
            self._divergent.spread(self._oid, partial(self._done, result))
