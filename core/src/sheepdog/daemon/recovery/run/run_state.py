"""Holds why this node recovers, and how far the current recovery has come."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import anyio

from sheepdog.daemon.interfaces import Awaited
from sheepdog.model.ring import Ring

PREPARING, RECOVERING, NOTIFYING = 0, 1, 2


class Cause(NamedTuple):
    """A reason to recover.

    :param lifted: it is a new epoch.
    """

    old_ring: Ring
    lifted: bool


class Causes:
    """The causes for recovery on one node. A new cause replaces the running recovery."""

    def __init__(self) -> None:
        self.pending: Cause | None = None
        """The cause that the background task has yet to handle."""
        self.doubts = 1
        """Counts the events after which more may be missing than a membership change explains."""
        self.doubts_listed = 0
        """That count when the current list was made."""
        self.doubts_over = 0
        """That count when the last complete recovery made its list."""
        self._wake = anyio.Event()

    def add(self, old_ring: Ring, lifted: bool) -> None:
        """Makes the cause pending, merged with one that is pending already."""
        self.doubts += not lifted
        self.pending = Cause(old_ring, lifted or (self.pending is not None and self.pending.lifted))

    def replaced(self) -> bool:
        """Whether a newer cause than that of the running recovery is pending."""
        return self.pending is not None

    @property
    def lacking(self) -> bool:
        """Whether more may be missing here than the last membership change explains."""
        return self.doubts > self.doubts_over

    def wake(self) -> None:
        """Has the background task check its conditions again."""
        self._wake.set()

    async def wait(self) -> None:
        """Returns when ``wake`` has been called since the last ``rearm``."""
        await self._wake.wait()

    def rearm(self) -> None:
        """Forgets the calls of ``wake`` so far."""
        self._wake = anyio.Event()


@dataclass(slots=True)
class RunState:
    """The state of the current recovery.

    :param total: the number of shards that it has listed.
    :param held: some node lacks the space for its objects (``Lister.overfull``).
    :param waiting_for: the absent nodes, while only deferred shards are left.
    :param deleted_meanwhile: a volume was deleted during this recovery.
    """

    active: bool = False
    phase: int = PREPARING
    total: int = 0
    held: bool = False
    waiting_for: tuple[Awaited, ...] = ()
    deleted_meanwhile: bool = False

    def begin(self) -> None:
        """Starts a recovery, which replaces a running one."""
        self.active, self.phase, self.held, self.waiting_for = True, PREPARING, False, ()
