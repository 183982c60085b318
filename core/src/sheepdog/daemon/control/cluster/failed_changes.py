"""What a member does when it cannot apply an ordered change, so that it never serves from a state of its own.

It stops serving and handling events, and broadcasts FAILED. Each member that has applied the change answers APPLIED.

* If all members have failed, the fault is in the change, and they still have one state. They all continue. So a
  malformed change takes no member out, however often it is sent.
* Otherwise the member leaves, and gets the others' state when it joins again. A silent member may have applied the
  change, so it counts as if it had.

If half of the members or more have to leave, the cluster may lose its quorum for that time. No node sends another
change of that name for a while then, which keeps a sender that retries from causing one outage after the other.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count

import anyio

from sheepdog.contracts.cluster import Delivered, Left
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import APPLIED, FAILED, Fields
from sheepdog.daemon.control.cluster.sequencer import Sequencer
from sheepdog.daemon.control.cluster.session import SessionOwner
from sheepdog.errors import ProtocolError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId

ANSWER_S = 5.0  # beyond the time in which the driver notices a dead member
AWAY_S = 1.0, 60.0  # before a member joins again: the first time, and at most
HOLD_S = 10.0, 3600.0  # in which a change is not sent: the first time, and at most
STEADY_S = 600.0  # after the end of a pause; then the next one is the shortest again


@dataclass(slots=True)
class _Pauses:
    """A series of pauses, each twice as long as the one before."""

    first_s: float
    most_s: float
    _last_s: float = 0.0
    _ends_at: float = -math.inf

    def begin(self) -> float:
        """Returns the length of a pause that begins now."""
        now = anyio.current_time()
        self._last_s = self.first_s if now > self._ends_at + STEADY_S else min(2 * self._last_s, self.most_s)
        self._ends_at = now + self._last_s
        return self._last_s


class FailedChanges:
    """Handles failed changes on one sheep. The handler of the session's events calls it."""

    def __init__(self, session: SessionOwner, sequencer: Sequencer, others: Callable[[], Sequence[NodeId]]) -> None:
        """:param others: the admitted members but this one."""
        self._session = session
        self._sequencer = sequencer
        self._others = others
        self._away = _Pauses(*AWAY_S)
        self._holds: dict[str, _Pauses] = {}
        self.reset()
        sequencer.failed = self._failed_here

    def reset(self) -> None:
        """The session is over, and the positions of its events mean nothing any more."""
        self._passed = 0  # the position of the last change that has failed on all members
        self._failures: dict[int, set[NodeId]] = {}  # position -> who has failed at a change that was applied here

    def delivered(self, sender: NodeId, fields: Fields) -> None:
        """Handles a FAILED."""
        position, name = messages.integer(fields, "at"), messages.text(fields, "n")
        if position <= self._passed:
            return
        if position not in self._failures:
            self._failures = {position: set()}
            self._session.send_soon(APPLIED, at=position)
        self._failures[position].add(sender)
        self._hold_back(name, len(self._failures[position]))

    async def _failed_here(self, name: str) -> None:
        """See ``Sequencer.failed``."""
        session, failed, others = self._session, set[NodeId](), set(self._others())
        if session.state.status not in (ClusterStatus.SHUTDOWN, ClusterStatus.KILLED):
            if others:
                session.send_soon(FAILED, at=session.position, n=name)
                with session.not_serving(), anyio.move_on_after(session.detection_s + ANSWER_S):
                    await self._hear(others, failed)
            if failed == others:
                self._passed = session.position
                return
            self._hold_back(name, len(failed) + 1)
        session.leave(f"it could not apply the change {name}", partial(anyio.sleep, self._away.begin()))
        await anyio.sleep_forever()  # the change must not count as handled

    async def _hear(self, others: set[NodeId], failed: set[NodeId]) -> None:
        """Waits for the report of each of ``others``. Adds to ``failed``, and removes those that leave without one."""
        awaited = set(others)
        for index in count():
            if not awaited:
                return
            event = await self._session.peek(index)
            if isinstance(event, Left) and event.node.id in awaited:
                awaited.remove(event.node.id)
                others.remove(event.node.id)
            elif isinstance(event, Delivered) and event.sender in awaited and (word := self._word(event)):
                awaited.remove(event.sender)
                if word == FAILED:
                    failed.add(event.sender)

    def _word(self, event: Delivered) -> str | None:
        """What the message says about the change that is being handled."""
        try:
            fields = messages.decode(event.payload)
        except ProtocolError:
            return None
        about = fields.get("at") == self._session.position
        return fields["k"] if about and fields.get("k") in (FAILED, APPLIED) else None

    def _hold_back(self, name: str, failures: int) -> None:
        members = len(self._others()) + 1
        if 2 * failures >= members and not self._sequencer.holds_back(name):
            pause_s = self._holds.setdefault(name, _Pauses(*HOLD_S)).begin()
            why = f"the change {name} has failed on {failures} of {members} members; see their logs, and try later"
            self._sequencer.hold_back(name, pause_s, why)
