"""Keeps a member with a wrong clock from refusing healthy nodes.

The oldest member checks the certificate of each joiner against its own clock. If that fails because of the dates, it
compares its clock with those of the other members. If it differs from all of them, this member leaves, and the next one
judges the joiner. It could not open a connection to any node anyway.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.model.health import Member
from sheepdog.model.node import Node

logger = logging.getLogger(__name__)

WRONG_S = 3600.0
POLL_S = 1.0
AWAY_S_MAX = 300.0  # then the sheep tries to join anyway, because the other clocks may have been corrected


class WrongClock:
    """The check of one sheep."""

    def __init__(
        self, membership: Membership, ask_all: Callable[[Sequence[Node]], Awaitable[list[Member]]], clock: Clock
    ) -> None:
        self._membership = membership
        self._ask_all = ask_all
        self._clock = clock
        membership.clock_checks.append(self._leave_if_wrong)

    async def _leave_if_wrong(self) -> bool:
        state, clock = self._membership.state, self._clock
        others = await self._ask_all([node for node in state.members if node.id != state.me.id])
        skew_s = min((member.skew_s for member in others if member.health), key=abs, default=0.0)
        if abs(skew_s) < WRONG_S:
            return False
        wait = partial(self._wait_for_correction, clock.time() + skew_s - clock.monotonic())
        self._membership.leave(
            f"the clock of this host is {abs(skew_s) / 3600:.0f} hours {'behind' if skew_s > 0 else 'ahead of'} those "
            "of all other members, so it takes their certificates for invalid; correct the clock",
            partial(self._membership.voting_during, wait),
        )
        return True

    async def _wait_for_correction(self, right_offset_s: float) -> None:
        """:param right_offset_s: the time of the other members, minus the monotonic clock of this host."""
        with anyio.move_on_after(AWAY_S_MAX):
            while abs(self._clock.time() - self._clock.monotonic() - right_offset_s) >= WRONG_S:
                await anyio.sleep(POLL_S)
            logger.info("the clock is right, joining again")
