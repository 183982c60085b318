"""Lets a sick node step aside: it stops serving replicas, and stays a member (docs/maintenance.md#sick-hosts).

A sheep whose requests are slow for some seconds runs *trials*. In each, it times probes of the storage nodes, and
compares them (``model.sickness``). If three in a row find the same node, it proposes an epoch in which that node is
sick. The oldest healthy storage node then runs trials until the node has passed them for a time, which doubles with
each relapse. A node that keeps failing and joining steps aside in the same way. An idle cluster sends no probes.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.host_reports import Report
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.trials import Trials
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import OK, SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.node import Node, NodeId
from sheepdog.model.settings import ASIDE, OFF, SERVE, SICK_HOSTS
from sheepdog.model.sickness import Symptom, obstacle
from sheepdog.model.vdi_state import VdiState

logger = logging.getLogger(__name__)

SICK = "vacancies.sick"

SAMPLE_S = 0.25  # between two samples of how long requests wait
SLOW_S = 0.1
SAMPLES, SLOW_SAMPLES = 16, 6  # trials begin if so many of the last samples are slow
TRIALS = 3
REST_S_FIRST, REST_S_MAX = 5.0, 60.0  # after trials that have found nothing; it doubles
REMEMBERED_S = 90.0  # health names a node for so long after its last failed trial
HOLD_S_FIRST, HOLD_S_MAX = 15.0, 3600.0  # for which a sick node has to pass all trials
FORGIVEN_S = 3600.0  # without a relapse, after which the time is the first one again
FLAPS, FLAPS_S = 3, 300.0
OPERATOR = "the operator has set it aside"


@dataclass(slots=True)
class _Record:
    """What this sheep has seen of a node that was sick."""

    why: str
    hold_s: float
    since_s: float  # when it stepped aside, last failed a trial, or returned


@dataclass(eq=False, repr=False)
class SickNodes:
    """Of one sheep.

    :param _waiting_s: returns for how long the oldest request to a node or a disk has waited.
    """

    _state: SheepState
    _membership: Membership
    _backend: Backend
    _peers: PeerPool
    _trials: Trials
    _waiting_s: Callable[[], float]
    _is_in_maintenance: Callable[[NodeId], bool]
    _report_of: Callable[[NodeId], Report | None]
    _clock: Clock
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._samples: deque[bool] = deque(maxlen=SAMPLES)
        self._sample_at_s = self._rest_until_s = -math.inf
        self._rest_s = REST_S_FIRST
        self._working = False
        self._in_the_way = 0  # the vid of a volume whose erasure code has kept a node in service
        self._found: dict[NodeId, tuple[Symptom, float]] = {}  # with the time of the last trial
        self._records: dict[NodeId, _Record] = {}
        self._gone: dict[NodeId, float] = {}  # when each has left
        self._departures: dict[NodeId, deque[float]] = {}
        self._membership.sequencer.register(SICK, self._apply)
        self._lacking: set[NodeId] = set()  # the members that have joined without their disks
        self._membership.on_left(self._left)
        self._state.observe(lambda: self._lacking.update(node.id for node in self._state.members if node.lacks_disks))

    def symptoms(self) -> dict[NodeId, Symptom]:
        """The members that have recently failed this sheep's trials, whether or not they have stepped aside."""
        now_s, members = self._clock.monotonic(), {node.id for node in self._state.members}
        return {
            node: one for node, (one, at_s) in self._found.items() if node in members and now_s - at_s < REMEMBERED_S
        }

    def reasons(self) -> dict[str, str]:
        """Why each sick node has stepped aside; empty if this sheep was not there."""
        sick = sorted(self._state.ring.vacancies.sick)
        return {node.text: self._records[node].why if node in self._records else "" for node in sick}

    def serving_on(self) -> dict[str, str]:
        """Why each node serves although the operator wants it to step aside."""
        aside = (node.id for node in self._state.ring.storage if self._override(node.id) == ASIDE)
        return {node.text: why for node in aside if (why := self._obstacle(node))}

    def _override(self, node: NodeId) -> str:
        """``ASIDE``, ``SERVE``, or empty if the trials decide."""
        settings = self._state.settings
        return settings.text(SICK_HOSTS, node.text.encode()) or (SERVE if settings.text(SICK_HOSTS, b"") == OFF else "")

    def _left(self, node: NodeId) -> None:
        lacked_disks, self._lacking = node in self._lacking, self._lacking - {node}
        if not self._is_in_maintenance(node) and not lacked_disks:  # such a node leaves to return with them
            self._gone[node] = self._clock.monotonic()

    def _count_returns(self, now_s: float) -> None:
        """Only the report of a node that is back tells a failure from a restart by the operator."""
        for node, left_s in tuple(self._gone.items()):
            report = self._report_of(node)
            if report is not None and not report.restarted:
                self._departures.setdefault(node, deque(maxlen=FLAPS)).append(left_s)
            if report is not None or now_s - left_s > FLAPS_S:
                del self._gone[node]

    # ---- deciding

    def tick(self, now_s: float) -> None:
        """Starts the work that is due. Called from a timer."""
        state = self._state
        if now_s < self._sample_at_s or not state.thin or not state.serving:
            return
        self._sample_at_s = now_s + SAMPLE_S
        self._samples.append(self._waiting_s() > SLOW_S)
        self._count_returns(now_s)
        if self._working:
            return
        if self._is_judge() and (state.ring.vacancies.sick or self._proposals()):
            self._working = True
            self._spawn(self._work, self._review)
        elif sum(self._samples) >= SLOW_SAMPLES and now_s >= self._rest_until_s:
            self._working = True
            self._spawn(self._work, self._examine)

    def _is_judge(self) -> bool:
        sick = self._state.ring.vacancies.sick
        return (
            next((node.id for node in self._state.members if node.space and node.id not in sick), None)
            == self._state.me.id
        )

    async def _work(self, step: Callable[[], Awaitable[None]]) -> None:
        try:
            await step()
        except SheepdogError as error:
            logger.info("a sick node cannot step aside or return now: %s", error)
        finally:
            self._working = False

    async def _examine(self) -> None:
        """Looks for a node that is the cause of the slow requests."""
        found = await self._trials.run()
        for _ in range(TRIALS - 1):
            found = {node: one for node, one in (await self._trials.run()).items() if node in found} if found else {}
        now_s, known = self._clock.monotonic(), self.symptoms()
        self._found = {node: (symptom, now_s) for node, symptom in found.items()}
        self._rest_s = (
            REST_S_FIRST if found or now_s > self._rest_until_s + REST_S_MAX else min(2 * self._rest_s, REST_S_MAX)
        )
        self._rest_until_s = now_s + self._rest_s
        for node, symptom in found.items():
            why_not = self._obstacle(node)
            if node not in known:
                logger.warning(
                    "node=%s is slow: %s%s", node.text, symptom, f"; it serves on: {why_not}" * bool(why_not)
                )
            if why_not is None:
                await self._propose(node, str(symptom))

    def _proposals(self) -> dict[NodeId, str]:
        """The nodes that can step aside for the operator, or because they keep leaving."""
        state, now_s = self._state, self._clock.monotonic()
        if not self._departures and not state.settings.of(SICK_HOSTS):
            return {}
        self._departures = {node: times for node, times in self._departures.items() if now_s - times[-1] < FLAPS_S}
        flapping = (
            node for node, times in self._departures.items() if len(times) == FLAPS and now_s - times[0] < FLAPS_S
        )
        wanted = dict.fromkeys(flapping, f"it has left {FLAPS} times within {FLAPS_S / 60:.0f} minutes")
        wanted |= {node.id: OPERATOR for node in state.ring.storage if self._override(node.id) == ASIDE}
        return {node: why for node, why in wanted.items() if self._obstacle(node) is None}

    def _obstacle(self, node_id: NodeId) -> str | None:
        """Why the node cannot step aside now."""
        state, vacancies = self._state, self._state.ring.vacancies
        node = next((one for one in state.ring.storage if one.id == node_id), None)
        if node is None:
            return "it has no replicas to serve"
        if not state.allows_vacancies or self._override(node_id) == SERVE:
            return "the settings do not let it step aside"
        serving = vacancies.serving or state.ring.storage
        away = [one for one in (*state.ring.with_disks, *vacancies.kept) if one.id in vacancies.vacant | vacancies.sick]
        if any(one.zone != node.zone for one in away):
            return "a host of another zone does not serve"
        is_recovered = bool(away) or vacancies.is_idle(node_id) or self._backend.recovery.clean_epoch == state.epoch
        return self._redundancy_obstacle(node, serving) if is_recovered else "the cluster is recovering"

    def _redundancy_obstacle(self, node: Node, serving: Sequence[Node]) -> str | None:
        """Only volumes whose objects may still be in use count. The one that was in the way last is tried first."""
        table = self._state.vdis
        reasons = {policy: obstacle(node, serving, [policy]) for policy in {0, *table.policies}}
        if reasons[0] or not any(reasons.values()):
            return reasons[0]

        def why(one: VdiState | None) -> str | None:
            is_in_use = one is not None and (not one.deleted or table.may_live_on(one.vid))
            return reasons.get(one.copy_policy) if one is not None and is_in_use else None

        if not why(table.get(self._in_the_way)):
            self._in_the_way = next((one.vid for one in table.states() if why(one)), 0)
        return why(table.get(self._in_the_way))

    async def _review(self) -> None:
        """Lets nodes step aside without a trial, and return after they have passed theirs."""
        state = self._state
        for node, why in self._proposals().items():
            await self._propose(node, why)
            return
        members = {node.id for node in state.members}
        sick = [node for node in sorted(state.ring.vacancies.sick & members) if self._override(node) != ASIDE]
        tried = [node for node in sick if not self._override(node) and self._record(node).why != OPERATOR]
        found = await self._trials.run(tried) if tried else {}
        now_s = self._clock.monotonic()
        for node in sick:
            record = self._record(node)
            if node in found:
                record.since_s, self._found[node] = now_s, (found[node], now_s)
            elif node not in tried or now_s - record.since_s >= record.hold_s:
                await self._propose(node, "")

    def _record(self, node: NodeId) -> _Record:
        return self._records.setdefault(node, _Record("", HOLD_S_FIRST, self._clock.monotonic()))

    # ---- the change

    async def _propose(self, node: NodeId, why: str) -> None:
        """:param why: empty for a node that returns."""
        await self._membership.sequencer.submit(SICK, epoch=self._state.epoch, node=node.pack(), why=why)

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        state, node, why = self._state, messages.node_id_field(fields, "node"), messages.text(fields, "why")
        sick, now_s = state.ring.vacancies.sick, self._clock.monotonic()
        is_current = state.status is OK and messages.integer(fields, "epoch") == state.epoch
        if not is_current or not state.allows_vacancies or bool(why) == (node in sick):
            return
        if why:
            last = self._records.get(node)
            relapses = last is not None and last.why != OPERATOR and now_s - last.since_s < FORGIVEN_S
            hold_s = min(2 * last.hold_s, HOLD_S_MAX) if last is not None and relapses else HOLD_S_FIRST
            self._records[node] = _Record(why, hold_s, now_s)
            logger.warning("node=%s steps aside: %s", node.text, why)
        else:
            self._record(node).since_s = now_s
            self._found.pop(node, None)
            logger.info("node=%s returns to service", node.text)
        self._departures.pop(node, None)
        self._samples.clear()
        await self._membership.begin_epoch(vacancies=self._membership.next_vacancies(sick ^ {node}))
        if why and node != state.me.id:
            self._peers.link(node).abort()  # its requests are repeated without the node, instead of waiting for it
