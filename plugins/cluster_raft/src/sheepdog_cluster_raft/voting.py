"""The library's server, with the voters that its log says (see ``voters``).

The library can change its members too, but it forgets to wait until the change before is agreed upon, goes by the old
list between a restart and the next agreement, and leaves a removed server in the belief that it votes.

Only the leader hands out the log, and the library talks only to voters that it knows. So a server that has missed the
entry with a new voter would never hear of it once that one leads. Who hears no leader therefore asks the others for
their lists, and lets the strangers in them connect as *guests*: they may lead, and count for no majority.

The answers also serve as a pre-vote (section 9.6 of Ongaro's thesis on Raft): a voter stands for election only when a
majority has no leader either. So a voter that is cut off, or returns, does not depose a leader that works. That makes
it safe to stand within a fraction of a second when the connection to the leader is closed, as by a killed process.

A voter whose log has lost entries could help to elect a leader that lacks committed ones. It therefore neither votes
nor stands until its log is as new as it was, unless it is the only voter.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from sheepdog_cluster_raft.library import LibraryServer, TCPNode, monotonic
from sheepdog_cluster_raft.transport import THESE_VOTERS, WHICH_VOTERS
from sheepdog_cluster_raft.voters import VoterLists, Voters, voters_in

STAGGER_S = 0.1  # between the candidacies of voters whose leader is gone, so that they do not split the vote
HEARTBEATS = 5  # of an idle leader within ``raftMinTimeout``
PRE_VOTE_S = 0.05  # between rounds of questions; an answer counts for ``raftMinTimeout``


class VotingLog(LibraryServer):
    """``lists`` and ``address`` are set before the library's constructor is called."""

    lists: VoterLists
    address: str | None = None
    """Where others reach us, be it as a voter or not."""
    votes = False
    had = (0, 0)
    """The term and the index of the last entry before the start, until the log has got that far again."""
    _guests: frozenset[str] = frozenset()
    _led_s = -math.inf  # when we last heard a leader whose connection still stands
    _asked_s = -math.inf  # when we last asked for want of one
    _sent = (-math.inf, -1)  # as the leader: when we last sent entries, and with which commit index
    _leaderless: Mapping[str, float] = MappingProxyType({})  # voters without a leader -> when they said so

    @property
    def voters(self) -> Voters:
        return self.lists.newest

    @property
    def end(self) -> tuple[int, int]:
        """The term and the index of the last entry."""
        _, index, term = self.entries[-1]
        return term, index

    @property
    def abstains(self) -> bool:
        return self.end < self.had and len(self.voters.addresses) > 1

    @property
    def misplaced(self) -> bool:
        """The log wants a vote of us and this server gives none, or the other way round: another one must take over."""
        return self._is_current is True and (self.address in self.voters.addresses) != self.votes

    @property
    def _is_current(self) -> bool | None:
        """Whether we have all that the others agreed upon; None if we have not heard yet.

        While we have not, the lists that we come by are history. Ours may then be another one than that of our last
        entry, which does no harm because nobody who is behind can become the leader.
        """
        agreed = self.leader_commit_index
        return None if agreed is None else bool(self.entries[-1][1] >= agreed)

    def tick(self, wait_s: float) -> None:
        if not self.abstains:
            self.had = (0, 0)
        if self._is_current is False or self.abstains:
            self.election_deadline_s = math.inf  # until somebody leads us again
        if self.is_leader:
            self._admit(frozenset())
        elif not self._is_led:
            self._look_for_leader()
        super().tick(max(wait_s, self.conf.raftMinTimeout / HEARTBEATS) if self._is_quiet else wait_s)

    @property
    def _is_quiet(self) -> bool:
        """Only a message or a new command, which both end a tick's wait, can bring work before the next heartbeat."""
        if not self.is_leader:
            return self._is_led
        told = self._sent[1] == self.entries[-1][1]  # all entries are committed, and the followers have heard that
        return told and not self.has_waiting_commands() and not self.has_unsent_entries()

    # -- elections ----------------------------------------------------------------------------------------------

    @property
    def _is_led(self) -> bool:
        return bool(self.is_leader or monotonic() - self._led_s < self.conf.raftMinTimeout)

    def _look_for_leader(self) -> None:
        """Asks the other voters, and puts off our candidacy until a majority has no leader."""
        now_s = monotonic()
        due = self.votes and self.election_deadline_s < now_s + PRE_VOTE_S
        if now_s - self._asked_s > (PRE_VOTE_S if due else self.conf.raftMinTimeout):
            self._asked_s = now_s
            for node in self.otherNodes:
                self.transport.send(node, {"type": WHICH_VOTERS})
        if due and not self.is_taking_over:
            since_s = now_s - self.conf.raftMinTimeout
            agreed = 1 + sum(self._leaderless.get(node.id, -math.inf) > since_s for node in self.otherNodes)
            if 2 * agreed <= len(self.otherNodes) + 1:
                self.election_deadline_s = now_s + self._stagger_s

    @property
    def _stagger_s(self) -> float:
        """Another time for each voter."""
        rank: int = sum(node.id < (self.address or "") for node in self.otherNodes if self.isNodeConnected(node))
        return PRE_VOTE_S + STAGGER_S * rank

    def disconnected(self, node: Any) -> None:  # Any: the library is not typed
        super().disconnected(node)
        if node == self.leader:
            self._led_s = -math.inf
            soon_s = monotonic() + self._stagger_s
            self.election_deadline_s = min(self.election_deadline_s, soon_s)

    def send_entries(self) -> None:
        """The library calls this with every tick. Without news it is a heartbeat, and most of those can be left out."""
        now_s, (sent_s, committed) = monotonic(), self._sent
        behind = self.has_unsent_entries()
        if behind or committed != self.raftCommitIndex or now_s - sent_s > self.conf.raftMinTimeout / HEARTBEATS:
            self._sent = (now_s, self.raftCommitIndex)
            super().send_entries()

    def tell_followers(self) -> None:
        """A leader that stops tells what is committed. Else the others would learn of its leave from the next one."""
        if self.is_leader:
            self.send_entries()

    # -- a leader that we do not know ---------------------------------------------------------------------------

    def receive(self, node: Any, message: dict[str, Any]) -> None:  # Any: the library is not typed
        if message["type"] == WHICH_VOTERS:
            led_in = self.raftCurrentTerm if self._is_led else -1
            answer = {"type": THESE_VOTERS, "voters": list(self.voters.addresses), "led_in": led_in}
            self.transport.send(node, answer)
        elif message["type"] == THESE_VOTERS:
            # We could never follow the leader of an older term. Release 1.1 does not say whether it has one.
            leaderless = message.get("led_in", -1) < self.raftCurrentTerm
            self._leaderless = {**self._leaderless, node.id: monotonic() if leaderless else -math.inf}
            self._admit(self._guests.union(message["voters"]))
        elif message["type"] != "request_vote" or not self.abstains:
            if message["type"] == "append_entries" and message["term"] >= self.raftCurrentTerm:
                self._led_s, self._leaderless = monotonic(), {}
                self._admit(self._guests & {node.id})
            super().receive(node, message)

    def _admit(self, addresses: frozenset[str]) -> None:
        """Those of them are guests that the library does not know, and no others."""
        if addresses == self._guests:
            return
        guests = addresses - {self.address, *(node.id for node in self.otherNodes)}
        for address in self._guests - guests:
            self.transport.dropNode(TCPNode(address))
        for address in guests - self._guests:
            self.transport.addNode(TCPNode(address))
        self._guests = guests

    # -- a leader asks itself before it appends -----------------------------------------------------------------

    def append_commands(self) -> None:
        """The library appends what members want. It asks about changes only while it is configured to know them."""
        self.conf.dynamicMembershipChange = True
        try:
            super().append_commands()
        finally:
            self.conf.dynamicMembershipChange = False
        self.go_by_log()

    def change_in(self, command: bytes) -> tuple[tuple[str, ...], int] | None:
        return voters_in(command) if self.conf.dynamicMembershipChange else None

    def allows_change(self, change: tuple[tuple[str, ...], int]) -> bool:
        """Whether the list may be appended: one server more or less than the one before, which is agreed upon, as is
        something of this leader's own term. A leader does not remove itself; it hands over first."""
        addresses, before = change
        voters = self.voters
        agreed = self.raftLastApplied >= max(voters.index, self.term_start_index or 0)
        changed = set(addresses) ^ set(voters.addresses)
        return agreed and before == voters.index and len(changed) == 1 and self.address in addresses

    # -- following the log --------------------------------------------------------------------------------------

    def go_by_log(self) -> None:
        """Those who vote are those whom the log names. To be called after everything that may have changed the log."""
        if not self._is_current:
            return
        wanted = set(self.voters.addresses) - {self.address if self.votes else None}
        nodes = {node.id: node for node in self.otherNodes}
        for address in wanted - nodes.keys():
            self.add_voter(address)
            self._guests -= {address}
        for address in nodes.keys() - wanted:
            if self.is_leader and self.isNodeConnected(nodes[address]):
                self.serve_without_vote(nodes[address])  # so it learns that it is removed
            else:
                self.remove_voter(address)
