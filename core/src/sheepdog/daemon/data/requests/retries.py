"""The rule that decides whether a failed attempt of a read or write is repeated, or reaches the client as an error.

The gateway applies it to object requests, and open volumes apply it to their requests and to reloading their block
maps. A client gets an error only if the attempt failed under the current view of the cluster, and either the error is
permanent or it has lasted for ``PATIENCE_S`` without any change of that view.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepdog.wire.results import Result

PATIENCE_S = 300.0  # under one view; then the client gets EIO instead of silence
MISSING_MAX = 8  # retries for an object that a block map names: other gateways may free it and create it again
PAUSE_S_FIRST = 0.005
PAUSE_S_MAX = 0.2

RETRYABLE = frozenset(
    {
        Result.OLD_NODE_VER,
        Result.NEW_NODE_VER,
        Result.NETWORK_ERROR,
        Result.WAIT_FOR_JOIN,
        Result.WAIT_FOR_FORMAT,
        Result.KILLED,
        Result.SHUTDOWN,
        Result.CLUSTER_ERROR,
    }
)
"""Results that describe the state of a node or of the network, and say nothing about the data."""


def worse(one: int, other: int) -> int:
    """The result of a request that needs all its parts, from the results of two of them.

    A permanent error outweighs one that a retry can cure, and that outweighs a missing object.
    """
    if not other or (one and one != Result.NO_OBJ and (other == Result.NO_OBJ or one not in RETRYABLE)):
        return one
    return other


def collect(count: int, done: Callable[[int], None]) -> Callable[[int], None]:
    """Returns a callback for each of ``count`` results. ``done`` gets the worst, at once if there are none."""
    worst = 0

    def one(result: int) -> None:
        nonlocal count, worst
        worst = worse(worst, result)
        count -= 1
        if not count:
            done(worst)

    if not count:
        done(0)
    return one


def as_of(began: int, epoch: int, result: int) -> int:
    """The result of a request that began in the epoch ``began`` and ends in ``epoch``.

    After a change of epoch a change may have missed a new replica, and a missing object may have moved. The gateway
    repeats the request under the new placement.
    """
    return Result.OLD_NODE_VER if began != epoch and (not result or result == Result.NO_OBJ) else result


class Retries:
    """The failed attempts of one request."""

    __slots__ = ("count", "missing", "since")

    def __init__(self, now: float) -> None:
        self.count = 0
        self.missing = 0
        self.since = now

    def allow(self, result: int, now: float, *, outdated: bool, mapped: bool = False) -> bool:
        """Records a failed attempt, and says whether another one follows.

        :param outdated: the attempt relied on an epoch or a block map that has been replaced since. Its result says
            nothing about the present, whatever it is.
        :param mapped: the attempt relied on a block map in memory, which may be outdated before this node knows it. A
            snapshot then shows as READONLY, and a discard through another gateway as NO_OBJ.
        """
        if outdated:
            self.restart(now)
            return True
        self.count += 1
        if mapped and result == Result.NO_OBJ:
            self.missing += 1
            return self.missing <= MISSING_MAX
        if result in RETRYABLE or (mapped and result == Result.READONLY):
            return now - self.since <= PATIENCE_S
        return False

    def restart(self, now: float) -> None:
        """The view has changed, so earlier failures no longer count."""
        self.count = self.missing = 0
        self.since = now

    @property
    def pause_s(self) -> float:
        """How long to wait before the next attempt: not at all after the first failure, then longer each time."""
        return 0.0 if self.count < 2 else min(PAUSE_S_FIRST * (1 << min(self.count - 2, 10)), PAUSE_S_MAX)
