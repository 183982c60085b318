"""Keeps the members connected to each other: a sheep that cannot do I/O with the others leaves until it can.

The cluster driver sees only its own network path. A firewall or a broken switch can cut the data path while the driver
works, and every write that needs the unreachable node would wait for ever. So:

1. A sheep whose requests to a member get no answer probes that member. If the probes fail, it opens a *survey*.
2. A survey has three rounds, and each ends when every member has reported in the order of the cluster. The first is a
   roll call: a member that is dead or hangs never answers it, and is left to the driver. In the second, members probe
   those that they could not reach, which clears a member that merely hung. In the third, all probe all.
3. Every member computes the same smallest set of members from the reports (``model.partition``). Those leave by
   themselves, so they stop serving before the others continue, with any driver and without waiting for a lease.
4. A sheep that left joins again after it has reached all members, and they have reached it, for a hold-down time. That
   time doubles if the sheep has to leave again soon. It keeps voting meanwhile, so the members keep their quorum.

A host that was removed while it was down does not know that, and can be the first member after an outage. No joiner
connects to its revoked certificate, which is no broken path: the joiner ousts that host, and the others then refuse it.

Any change of epoch or status ends a survey, on every member at the same place in the order. So a joiner needs no state.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field
from functools import partial

import anyio

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.probes import Probes
from sheepdog.daemon.data.requests.trust import distrusted
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ClusterUnavailable, ProtocolError, Revoked, SessionLost
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NODE_ID_BYTES, NodeId
from sheepdog.model.partition import Candidate, members_to_drop

logger = logging.getLogger(__name__)

SURVEY = "connectivity.survey"
REPORT = "connectivity.report"

# With the time for a new epoch these add up to the stall that guests see: about 6.5 s.
SILENT_S = 0.5  # without an answer, before a member is probed
SUSPECT_S = 2.0  # of failed probes, before a survey
ROLL_CALL, RECHECK, EVERY_PATH = range(3)
PROBE_S = {RECHECK: 1.0, EVERY_PATH: 2.5}

CATCH_UP_S = 0.2  # for the usual connection, after a new one has worked
RESEND_S = 0.2
RETURN_CHECK_S = 0.5
HOLD_DOWN_S_FIRST, HOLD_DOWN_S_MAX = 2.0, 60.0
STEADY_S = 120.0  # as a member; then the next hold-down time is the first one again


@dataclass(slots=True)
class _Survey:
    """The replicated state of a survey. ``broken`` has the paths that were reported in the current round."""

    awaited: set[NodeId]
    round: int = ROLL_CALL
    broken: list[tuple[NodeId, NodeId]] = field(default_factory=list)
    voters: set[NodeId] = field(default_factory=set)


class Connectivity:
    """Watches the data path of one sheep, and takes part in surveys."""

    def __init__(
        self, state: SheepState, membership: Membership, peers: PeerPool, probes: Probes, spawn: Spawn
    ) -> None:
        self._state = state
        self._membership = membership
        self._peers = peers
        self._probes = probes
        self._spawn = spawn
        self._view = (state.epoch, state.status)
        self._survey: _Survey | None = None
        self._opening = False
        self._watched: set[NodeId] = set()
        self._hold_down_s = HOLD_DOWN_S_FIRST
        self._returned_at = -math.inf
        self.unreachable: set[NodeId] = set()
        """Members that do not answer this sheep's probes. After it has left, those that keep it from returning."""
        membership.sequencer.register(SURVEY, self._apply_survey)
        membership.sequencer.register(REPORT, self._apply_report)
        state.observe(self._state_changed)

    def _state_changed(self) -> None:
        view, self._view = self._view, (self._state.epoch, self._state.status)
        if view != self._view:
            self._survey = None

    # ---- watching the members that this sheep waits for

    def tick(self, now: float) -> None:
        """Starts to probe the members that have been silent for too long."""
        for link in self._peers.links():
            if now - link.silent_since >= SILENT_S and link.node not in self._watched:
                if self._matters(link.node):
                    self._watched.add(link.node)
                    self._spawn(self._watch, link.node)
                else:
                    link.excuse()

    def _matters(self, node: NodeId) -> bool:
        state = self._state
        if node in self._membership.welcomers():
            return True
        return state.status is ClusterStatus.OK and any(member.id == node for member in state.members)

    async def _watch(self, node: NodeId) -> None:
        """Probes the node until it answers, or is no member."""
        try:
            if node in self._membership.welcomers() and await self._is_revoked(node):
                logger.warning("node=%s is a member, but its certificate is revoked", node.text)
                await self._membership.oust(node, partial(self._is_revoked, node))
                self._peers.link(node).excuse()
                return
            while self._matters(node) and not await self._probes.reaches(node, SUSPECT_S):
                if (welcomers := self._membership.welcomers()) == [node]:
                    self._leave({node})  # a joiner without the state of the cluster cannot take part in a survey
                elif node in welcomers:
                    # If the fault is that member's, the survey must see this sheep's path too, or it may drop another.
                    self._membership.skip_welcomer(node)
                elif self._matters(node):
                    if node not in self.unreachable:
                        logger.warning("node=%s does not answer on the data path", node.text)
                    self.unreachable.add(node)
                    self._open_survey()
            if self._matters(node):
                await self._answers_again(node)
        finally:
            self._watched.discard(node)
            if not self._state.excluded:
                self.unreachable.discard(node)

    async def _is_revoked(self, node: NodeId) -> bool:
        if self._peers.transport.proof is not None:
            with anyio.move_on_after(SUSPECT_S):
                return isinstance(await distrusted(self._peers.transport, node), Revoked)
        return False

    async def _answers_again(self, node: NodeId) -> None:
        link = self._peers.link(node)
        if node in self.unreachable:
            self.unreachable.discard(node)
            logger.info("node=%s answers again", node.text)
            since = link.silent_since
            await anyio.sleep(CATCH_UP_S)
            if link.silent_since == since != math.inf:
                link.abort()  # TCP has backed off, and would stay silent for about as long as the outage lasted
        link.excuse()

    # ---- surveys

    def _open_survey(self) -> None:
        if self._survey is None and not self._opening:
            self._opening = True
            self._spawn(self._send_survey)

    async def _send_survey(self) -> None:
        try:
            await self._membership.sequencer.submit(SURVEY, epoch=self._state.epoch)
        except (ClusterUnavailable, SessionLost) as error:
            logger.debug("cannot probe the data path now: %s", error)  # the watch asks again
        finally:
            self._opening = False

    async def _apply_survey(self, fields: Fields, sender: NodeId) -> None:
        if self._survey is None and self._view == (messages.integer(fields, "epoch"), ClusterStatus.OK):
            self._survey = _Survey({node.id for node in self._state.members})
            self._spawn(self._report, self._survey, ROLL_CALL)

    async def _report(self, survey: _Survey, round_: int) -> None:
        """Runs this sheep's probes for one round, and broadcasts its report."""
        epoch, me = self._state.epoch, self._state.me.id
        others = [node.id for node in self._state.members if node.id != me]
        probed = [node for node in others if round_ == EVERY_PATH or (round_ == RECHECK and node in self.unreachable)]
        reached = await each({node: partial(self._probes.reaches, node, PROBE_S[round_]) for node in probed})
        silent = [node.pack() for node in sorted(probed) if not reached[node]]
        votes = round_ == ROLL_CALL and (await self._membership.driver_words()).get("role") == "voter"
        while self._survey is survey:
            try:
                await self._membership.sequencer.submit(  # without ``by_zone``, release 1.5 would ignore the zones
                    REPORT, epoch=epoch, round=round_, votes=votes, silent=silent, by_zone=True
                )
                return
            except SessionLost:
                return
            except ClusterUnavailable:
                await anyio.sleep(RESEND_S)

    async def _apply_report(self, fields: Fields, sender: NodeId) -> None:
        survey = self._survey
        about = messages.integer(fields, "epoch"), messages.integer(fields, "round")
        if survey is None or about != (self._state.epoch, survey.round) or sender not in survey.awaited:
            return
        survey.broken += [(sender, node) for node in _nodes(fields.get("silent"))]
        survey.awaited.remove(sender)
        if messages.integer(fields, "votes"):
            survey.voters.add(sender)
        if survey.awaited:
            return
        if survey.round != ROLL_CALL and not survey.broken:
            self._survey = None
        elif survey.round == EVERY_PATH:
            self._conclude(survey)  # the survey stays open until the next epoch, so that no other one follows
        else:
            survey.awaited, survey.broken = {node.id for node in self._state.members}, []
            survey.round += 1
            self._spawn(self._report, survey, survey.round)

    def _conclude(self, survey: _Survey) -> None:
        members = [
            Candidate(node.id, bool(node.space), node.id in survey.voters, node.zone) for node in self._state.members
        ]
        dropped = members_to_drop(members, survey.broken)
        if not dropped:
            self._survey = None
            return
        paths = ", ".join(f"{one.text} to {other.text}" for one, other in survey.broken)
        logger.warning("the data path is broken from %s; leaving: %s", paths, _names(dropped))
        me = self._state.me.id
        if me in dropped:
            self._leave({node for path in survey.broken if me in path for node in path} - {me})

    # ---- leaving and returning

    def _leave(self, cut_off: set[NodeId]) -> None:
        steady = self._peers.clock.monotonic() - self._returned_at > STEADY_S
        self._hold_down_s = HOLD_DOWN_S_FIRST if steady else min(2 * self._hold_down_s, HOLD_DOWN_S_MAX)
        self._state.excluded, self.unreachable = True, cut_off
        self._membership.leave(
            f"the data path to {_names(sorted(cut_off))} is broken; check the network and the firewall for port "
            f"{self._state.me.id.port}",
            partial(self._membership.voting_during, self._wait_for_data_path),
        )

    async def _wait_for_data_path(self) -> None:
        clock = self._peers.clock
        known = {node.id for node in self._state.members} | self.unreachable
        good_since = math.inf
        while True:
            if await self._may_return(known):
                good_since = min(good_since, clock.monotonic())
                if clock.monotonic() - good_since >= self._hold_down_s:
                    break
            else:
                good_since = math.inf
            await anyio.sleep(RETURN_CHECK_S)
        logger.info("the data path has worked for %.0f s, joining again", self._hold_down_s)
        self._state.excluded, self.unreachable = False, set()
        self._returned_at = clock.monotonic()

    async def _may_return(self, known: set[NodeId]) -> bool:
        """Whether the path to every present member works both ways.

        If no sheep serves, it is enough to reach one that was not excluded itself, because the cluster may be waiting
        for this sheep's vote.

        :param known: the nodes to ask. Members that they report are added.
        """
        me = self._state.me.id
        contacts = await each({node: partial(self._probes.contact, node) for node in sorted(known - {me})})
        working = {node: contact for node, contact in contacts.items() if contact is not None and contact.reaches_us}
        members = {member for contact in working.values() for member in contact.members} - {me}
        known |= members
        inside = any(not contact.excluded for contact in working.values())
        self.unreachable = (members if inside else known - {me}) - working.keys()
        return inside and not self.unreachable


def _nodes(packed: object) -> list[NodeId]:
    if not isinstance(packed, list) or not all(isinstance(one, bytes) and len(one) == NODE_ID_BYTES for one in packed):
        raise ProtocolError("a connectivity report is malformed")
    return [NodeId.unpack(one) for one in packed]


def _names(nodes: list[NodeId]) -> str:
    return ", ".join(node.text for node in nodes)
