"""The library's server, with the voters taken from its log (see ``voters``).

The library can change its members too, but it does not wait until the previous change is committed, uses the old list
between a restart and the next commit, and does not notify a server that it was removed.

Only the leader distributes the log, and the library connects only to voters that it knows. A server that has missed the
entry with a new voter would therefore never receive it once that voter leads. So a server without a leader asks the
others for their lists, and lets the unknown servers in them connect as *guests*. A guest may lead, but does not count
towards a majority.

The answers also serve as a pre-vote (section 9.6 of Ongaro's thesis on Raft): a voter stands for election only when a
majority has no leader either. So a voter that is cut off, or returns, does not depose a leader that works. That makes
it safe to stand within a fraction of a second when the connection to the leader is closed, as by a killed process.

Followers get the log only from the leader. If a firewall keeps them from it while the voters still follow it, the
cluster would drop them all. So the leader hands over to a voter that such a follower can reach.

A voter whose log has lost entries could help to elect a leader that lacks committed ones. It therefore neither votes
nor stands until its log is as new as it was, unless it is the only voter.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from sheepdog_cluster_raft.library import LibraryServer, TCPNode, monotonic
from sheepdog_cluster_raft.transport import THESE_VOTERS, UNREACHED, WHICH_VOTERS
from sheepdog_cluster_raft.voters import VoterLists, Voters, voters_in

logger = logging.getLogger(__name__)

STAGGER_S = 0.1  # between the candidacies of voters whose leader is gone, so that they do not split the vote
HEARTBEATS = 5  # of an idle leader within ``raftMinTimeout``
PRE_VOTE_S = 0.05  # between rounds of questions; an answer is valid for ``raftMinTimeout``
HANDED_OVER_S = 60.0  # a voter that has handed over does not ask for the lead again so soon


class VotingLog(LibraryServer):
    """``lists`` and ``address`` are set before the library's constructor is called."""

    lists: VoterLists
    address: str | None = None
    """The address at which other servers reach this one, as a voter or as a follower."""
    votes = False
    had = (0, 0)
    """The term and the index of the last entry before the start, until the log has got that far again."""
    _guests: frozenset[str] = frozenset()
    _led_s = -math.inf  # when a leader that is still connected last sent a message
    _asked_s = -math.inf  # when this server last asked the others because it had no leader
    _sent = (-math.inf, -1)  # as the leader: when we last sent entries, and with which commit index
    _leaderless: Mapping[str, float] = MappingProxyType({})  # voters without a leader -> when they said so
    _stranded: Mapping[Any, tuple[int, float]] = MappingProxyType({})  # followers -> term and time of their question
    _handed_over_s = -math.inf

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
        """Whether the log gives this server another role than it has, so that a new server must replace it."""
        return self._is_current is True and (self.address in self.voters.addresses) != self.votes

    @property
    def _is_current(self) -> bool | None:
        """Whether this server has all committed entries; None if it has not heard from a leader yet.

        While it catches up, the lists of voters that it receives are outdated, and it does not apply them. Its list may
        then differ from that of its last entry. That is harmless, because a server that is behind cannot become the
        leader.
        """
        agreed = self.leader_commit_index
        return None if agreed is None else bool(self.entries[-1][1] >= agreed)

    def tick(self, wait_s: float) -> None:
        if not self.abstains:
            self.had = (0, 0)
        if self._is_current is False or self.abstains:
            self.election_deadline_s = math.inf  # until a leader contacts this server again
        if self.is_leader:
            self._admit(frozenset())
        elif not self._is_led:
            self._find_leader()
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

    def _find_leader(self) -> None:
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
        """The delay before this voter stands for election, which differs for each voter."""
        rank: int = sum(node.id < (self.address or "") for node in self.otherNodes if self.isNodeConnected(node))
        return PRE_VOTE_S + STAGGER_S * rank

    def disconnected(self, node: Any) -> None:  # Any: the library is not typed
        super().disconnected(node)
        if node == self.leader:
            self._led_s = -math.inf
            soon_s = monotonic() + self._stagger_s
            self.election_deadline_s = min(self.election_deadline_s, soon_s)

    def send_entries(self) -> None:
        """The library calls this on every tick.

        Without new entries it is a heartbeat, and most of those are skipped.
        """
        now_s, (sent_s, committed) = monotonic(), self._sent
        behind = self.has_unsent_entries()
        if behind or committed != self.raftCommitIndex or now_s - sent_s > self.conf.raftMinTimeout / HEARTBEATS:
            self._sent = (now_s, self.raftCommitIndex)
            super().send_entries()

    def tell_followers(self) -> None:
        """A leader sends its new entries and its commit index now.

        If it stopped without that, the others would see it leave only after an election.
        """
        if self.is_leader:
            self.send_entries()

    # -- a leader that we do not know ---------------------------------------------------------------------------

    def receive(self, node: Any, message: dict[str, Any]) -> None:  # Any: the library is not typed
        if message["type"] == WHICH_VOTERS:
            led_in = self.raftCurrentTerm if self._is_led else -1
            answer = {"type": THESE_VOTERS, "voters": list(self.voters.addresses), "led_in": led_in}
            self.transport.send(node, answer)
            if self.votes and node not in self.otherNodes and node.id not in self._guests:
                self._report_stranded(node)
        elif message["type"] == UNREACHED:
            if self.is_leader and node in self.otherNodes:
                logger.info("a follower cannot reach this raft leader; handing over to %s", node.id)
                self._handed_over_s = monotonic()
                self.transferLeadership(node)
        elif message["type"] == THESE_VOTERS:
            # We could never follow the leader of an older term.
            leaderless = message.get("led_in", -1) < self.raftCurrentTerm
            self._leaderless = {**self._leaderless, node.id: monotonic() if leaderless else -math.inf}
            self._admit(self._guests.union(message["voters"]))
        elif message["type"] != "request_vote" or not self.abstains:
            if message["type"] == "append_entries" and message["term"] >= self.raftCurrentTerm:
                self._led_s, self._leaderless = monotonic(), {}
                self._admit(self._guests & {node.id})
            super().receive(node, message)

    def _report_stranded(self, follower: Any) -> None:  # Any: the library is not typed
        """Tells the leader if this follower has asked for one twice in a row, while we have had the same one."""
        now_s, leader, recent_s = monotonic(), self.leader, 3 * self.conf.raftMinTimeout
        if self.is_leader or not self._is_led or leader is None:
            return
        recent = {one: asked for one, asked in self._stranded.items() if now_s - asked[1] < recent_s}
        self._stranded = {**recent, follower: (self.raftCurrentTerm, now_s)}
        is_again = follower in recent and recent[follower][0] == self.raftCurrentTerm
        if is_again and now_s - self._handed_over_s > HANDED_OVER_S:
            self.transport.send(leader, {"type": UNREACHED})

    def _admit(self, addresses: frozenset[str]) -> None:
        """Makes guests of the addresses that the library does not know, and drops all other guests."""
        if addresses == self._guests:
            return
        guests = addresses - {self.address, *(node.id for node in self.otherNodes)}
        for address in self._guests - guests:
            self.transport.dropNode(TCPNode(address))
        for address in guests - self._guests:
            self.transport.addNode(TCPNode(address))
        self._guests = guests

    # -- the leader checks changes of voters ----------------------------------------------------------------------

    def append_commands(self) -> None:
        """Appends the waiting commands. The library only checks changes while ``dynamicMembershipChange`` is set."""
        self.conf.dynamicMembershipChange = True
        try:
            super().append_commands()
        finally:
            self.conf.dynamicMembershipChange = False
        self.go_by_log()

    def change_in(self, command: bytes) -> tuple[tuple[str, ...], int] | None:
        return voters_in(command) if self.conf.dynamicMembershipChange else None

    def allows_change(self, change: tuple[tuple[str, ...], int]) -> bool:
        """Whether the leader may append this list of voters.

        It must differ by one server from the previous list. That list must be committed, and so must an entry of this
        leader's own term. A leader does not remove itself; it hands over first.
        """
        addresses, before = change
        voters = self.voters
        agreed = self.raftLastApplied >= max(voters.index, self.term_start_index or 0)
        changed = set(addresses) ^ set(voters.addresses)
        return agreed and before == voters.index and len(changed) == 1 and self.address in addresses

    # -- following the log --------------------------------------------------------------------------------------

    def go_by_log(self) -> None:
        """Makes the library's voters match those in the log. Call it after anything that may have changed the log."""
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
