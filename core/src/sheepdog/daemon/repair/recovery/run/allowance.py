"""Chooses the rate of recovery by the latency that guests see.

Each node compares the latency of its own guests with their *usual* latency, and derives an *allowance*: the bytes a
second that each recovering node may fetch. The allowance grows while the guests are nearly as fast as usual, and
shrinks otherwise. A node that recovers asks a few members at a time for their allowances, and keeps to the lowest.

A node learns the usual latency in a clean epoch, and while its allowance is at the minimum. So guests whose requests
have become slower for a reason of their own hold the recovery up only for seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.repair.recovery.peer_queries import AllowanceQuery, Ask
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.node import NodeId

RATE_MIN, RATE_FIRST, RATE_MAX = 16 << 20, 64 << 20, 1 << 30
STEP_S = 0.2  # between two adjustments, and between two polls of the members
UP, DOWN = 1.25, 0.6
SLOWER_MAX = 1.5  # times the usual latency
NOISE_S = 0.0002
STABLE_S = 0.5  # after so long at the minimum, the recovering nodes have slowed down
LEARN_S = 5.0  # the usual latency rises to the measured one with about this delay
FALL_S = 1.0  # and falls with this one, so that a burst of large requests does not excuse slow small ones afterwards
RELEARN_S = 30.0
IDLE_S = 1.0  # after this time without guest requests or polls, they count as stopped
HEARD_S = 5.0  # how long an answer stays valid
ASKED_AT_ONCE = 4  # besides the node with the lowest allowance

Answered: TypeAlias = Callable[[], tuple[int, float]]
"""Returns the count of guest requests that this node has answered, and their total duration. Both may be reset."""


class Allowance:
    """Computes the allowance of a node from the latency of its guests."""

    def __init__(self, clock: Clock, answered: Answered, clean: Callable[[], bool]) -> None:
        """:param clean: whether all members have finished recovery."""
        self._clock = clock
        self._answered = answered
        self._clean = clean
        self._rate = RATE_FIRST
        self._usual_s = 0.0
        self._before = (0, 0.0)
        self._judged_at = self._learned_at = self._lowered_at = 0.0
        self._guests_at = self._asked_at = -IDLE_S

    def answer(self) -> Fields:
        """The reply to a recovering node's poll. The rate is 0 if this node has no active guests."""
        self._asked_at = now = self._clock.monotonic()
        return {"rate": self._rate if now - self._guests_at < IDLE_S else 0}

    def tick(self) -> None:
        """Called from a timer."""
        now = self._clock.monotonic()
        if now - self._judged_at < STEP_S:
            return
        (count, seconds), (count_before, seconds_before) = (answered := self._answered()), self._before
        self._judged_at, self._before = now, answered
        asked = now - self._asked_at < IDLE_S
        if not asked:
            self._rate = RATE_FIRST
        if count <= count_before:
            return
        self._guests_at, latency_s = now, max((seconds - seconds_before) / (count - count_before), NOISE_S)
        if (self._rate == RATE_MIN and now - self._lowered_at >= STABLE_S) if asked else self._clean():
            self._learn(latency_s, now)
        if asked:
            self._adjust(latency_s, now)

    def _learn(self, latency_s: float, now: float) -> None:
        """The mean is geometric, so that one stall changes it little."""
        delay_s = LEARN_S if latency_s > self._usual_s else FALL_S
        weight = min((now - self._learned_at) / delay_s, 0.5) if self._usual_s else 1.0
        self._usual_s, self._learned_at = self._usual_s ** (1 - weight) * latency_s**weight, now

    def _adjust(self, latency_s: float, now: float) -> None:
        if not self._usual_s or now - self._learned_at > RELEARN_S:
            rate = RATE_MIN
        else:
            factor = UP if latency_s <= SLOWER_MAX * self._usual_s + NOISE_S else DOWN
            rate = min(max(int(self._rate * factor), RATE_MIN), RATE_MAX)
        if rate < self._rate:
            self._lowered_at = now
        self._rate = rate


@dataclass(eq=False, repr=False)
class Allowances:
    """Polls the allowances of the members, on a recovering node."""

    _state: SheepState
    _clock: Clock
    _ask: Ask
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._heard: dict[NodeId, tuple[int, float]] = {}  # the rate, and the time of the answer
        self._lowest = RATE_FIRST
        self._ask_at = 0.0
        self._turn = 0

    def lowest(self) -> int:
        """The lowest rate in the latest answers. Starts a new poll if one is due."""
        now = self._clock.monotonic()
        if now >= self._ask_at:
            self._ask_at = float("inf")
            self._heard = {node: heard for node, heard in self._heard.items() if now - heard[1] < HEARD_S}
            self._choose()
            self._spawn(self._ask_some)
        return self._lowest

    def _choose(self) -> None:
        self._lowest = min((rate for rate, _ in self._heard.values()), default=RATE_FIRST)

    async def _ask_some(self) -> None:
        members = [node.id for node in self._state.ring.nodes]
        self._turn += ASKED_AT_ONCE
        nodes = [members[(self._turn + at) % len(members)] for at in range(min(ASKED_AT_ONCE, len(members)))]
        nodes += sorted((node for node in members if node in self._heard), key=self._heard.__getitem__)[:1]
        try:
            with anyio.move_on_after(IDLE_S):
                await each({node: partial(self._hear, node) for node in nodes})
        finally:
            self._ask_at = self._clock.monotonic() + STEP_S

    async def _hear(self, node: NodeId) -> None:
        with suppress(SheepdogError):
            if rate := messages.integer(await self._ask(node, AllowanceQuery()), "rate"):
                self._heard[node] = max(rate, RATE_MIN), self._clock.monotonic()
            else:
                self._heard.pop(node, None)
            self._choose()
