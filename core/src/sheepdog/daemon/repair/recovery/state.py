"""The one state of a node's replicas. It alone decides which of them the node serves (``Shards.gate``).

``decide.validity`` has the rules for a single shard. The state is in memory; a new process begins as *absent*.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from enum import StrEnum

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.standby import Standby
from sheepdog.daemon.state import OK, SheepState

logger = logging.getLogger(__name__)


class State(StrEnum):
    """Health reports these names."""

    ABSENT = "absent"
    """The node is no member, or lacks its disks. Any shard may be outdated."""
    RETURNING = "returning"
    """It is about to join, and has marked stale the shards that have changed, or put them on standby."""
    EMPTIED = "emptied"
    """It is about to join, and has marked all its shards stale."""
    UNCHECKED = "unchecked"
    """Requests wait for the shards that may have missed changes, until these are stale. So do all on standby."""
    STANDBY = "standby"
    """It has shards that it does not serve, and applies their changes (``catch_up``)."""
    LAST_ROUND = "last round"
    """It has to serve them now, and requests wait for their last changes."""
    SERVING = "serving"


ABSENT, RETURNING, EMPTIED, UNCHECKED, STANDBY, LAST_ROUND, SERVING = State
OUTSIDE = frozenset({ABSENT, RETURNING, EMPTIED})

TRANSITIONS = {
    ABSENT: {RETURNING, EMPTIED, UNCHECKED, SERVING},
    RETURNING: {ABSENT, EMPTIED, UNCHECKED, STANDBY, SERVING},
    EMPTIED: {ABSENT, UNCHECKED, SERVING},
    UNCHECKED: {*OUTSIDE, STANDBY, SERVING},
    STANDBY: {*OUTSIDE, UNCHECKED, LAST_ROUND},
    LAST_ROUND: {*OUTSIDE, UNCHECKED, SERVING},
    SERVING: {*OUTSIDE, UNCHECKED, STANDBY},
}


class Replicas:
    """The state of one node, and the reason for it."""

    def __init__(self, state: SheepState, shards: Shards, standby: Standby) -> None:
        self._state, self._shards, self._standby = state, shards, standby
        self._unchecked: Callable[[ShardKey], bool] | None = None
        self.now, self.why = ABSENT, "the node has started"
        state.observe(self._view_changed)

    def move(self, to: State, why: str) -> None:
        """Makes every transition, and sets the gate for it."""
        if to is not self.now:
            assert to in TRANSITIONS[self.now], f"replicas cannot go from {self.now} to {to} ({why})"
            logger.info("the replicas go from %s to %s: %s", self.now, to, why)
            self.now, self.why = to, why
        assert to is not SERVING or not (self._standby or self._unchecked), "shards that lack writes would serve"
        self._shards.gate = self._is_gated if self._unchecked or self.standby_ends else None

    def _is_gated(self, key: ShardKey) -> bool:
        return (self.standby_ends and key in self._standby) or (self._unchecked is not None and self._unchecked(key))

    @property
    def follows(self) -> bool:
        """Whether the node has standby shards, and can continue to apply their changes."""
        return bool(self._standby) and self.now in (STANDBY, RETURNING)

    @property
    def standby_ends(self) -> bool:
        """Whether it has standby shards that must become current (in ``LAST_ROUND``) or stale."""
        return bool(self._standby) and not self.follows

    @property
    def is_sifted(self) -> bool:
        """Whether no live shard is left that an earlier process or membership may have left outdated or divergent."""
        return self.now in (RETURNING, EMPTIED)

    def doubt(self, unchecked: Callable[[ShardKey], bool] | None) -> None:
        """:param unchecked: says which shards wait for a check against earlier rings; ``None`` if none does."""
        self._unchecked = unchecked
        self._derive("shards may have missed an epoch" if unchecked else "all shards are checked")

    def enter(self) -> None:
        """The node takes part in the current epoch with its disks."""
        if self._state.status is not OK:
            self.move(ABSENT, "the cluster does not run")
        elif self.now in OUTSIDE:
            ordinary = UNCHECKED if self._standby or self._unchecked else SERVING
            self.move(STANDBY if self.follows else ordinary, "the node is a member")
            self._view_changed()

    def lose_standby(self, why: str) -> None:
        """There is no way to tell what the standby shards have missed."""
        if self._standby:
            self.move(UNCHECKED if self.now not in OUTSIDE else ABSENT if self.follows else self.now, why)

    def end_standby(self) -> None:
        """The standby shards are current or stale now."""
        self._standby.end()
        self._derive("the standby has ended")

    def _derive(self, why: str) -> None:
        stays = self.now in OUTSIDE or self._standby
        self.move(self.now if stays else UNCHECKED if self._unchecked else SERVING, why)

    def _view_changed(self) -> None:
        if self._state.status is not OK:
            if self.now not in OUTSIDE or self.follows:
                self.move(ABSENT, "the node does not serve in a running cluster")
        elif self.now is STANDBY and not self._standby.lasts():
            self.move(LAST_ROUND, "other nodes serve from this epoch on")
