"""The protocol by which the members agree on one history, although Corosync stores no messages.

Corosync delivers messages to all processes of a group in one order, but does not keep them. A joining process does not
learn the earlier messages, and after a partition or the end of a daemon some processes have received more than others.
Each member therefore keeps the history, which consists of the records of a :class:`~sheepdog.api.GroupState`, and a
record takes effect only when *all* members have it. Every decision depends on the messages that Corosync has delivered,
in their order.

*View change.* When the group changes, the history stops growing. Each process announces how much of it it has
(``HELLO``). When all have done so, the one with the most proposes a *view* (``VIEW``): the participants, the state for
new ones, and the records that others may lack. The view begins for all of them when that message is delivered, unless
the group has changed again.

*In a view.* ``RECORD`` adds a record, and each participant acknowledges how many it has (``ACK``). A record takes
effect when all have it. ``STIR`` ends the view when a participant is silent.

*Absent members.* No view begins without all members, so every participant of the next view knows each record that has
taken effect anywhere. The others wait for an absent member until it must have ended its own session, which it does
after its session time without contact with a quorum. They need not wait for a process that has ended. The view then
begins with a leave record for that member.

*Quorum.* A process without a quorum neither proposes a view nor acknowledges a record. So at most one side of a
partitioned cluster continues.

*Contact* is proved by heartbeats (``BEAT``). A process sends each one after the previous one was delivered back to it,
so the ring's token has visited all daemons in between. The contact counts from when the first of the two was sent.

When there is no member yet, a new history begins. Two histories can meet if all daemons were down and new processes
joined before the members returned. The one with more members then continues, and the others join again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import cbor2

from sheepdog.api import GroupMember, GroupState, RecordDamaged
from sheepdog_cluster_corosync.ring import Formed, Members, Process, Quorum, Reason

BEATS = 10  # heartbeats per session time
SLEEP = 0.25  # this fraction of a session time without a tick means that the host or the process was paused
GRACE_S = 0.3  # a daemon that shuts down reports its live processes as ended; its node leaves within this time
LATE = 1.05  # times the session time, to allow for clock drift
RING_STEP = 4  # between the numbers of two rings that follow each other
MARK = "sheep"  # every message begins with it


class Kind(IntEnum):
    HELLO = 1
    VIEW = 2
    RECORD = 3
    ACK = 4
    STIR = 5
    BEAT = 6


@dataclass(frozen=True, slots=True)
class Hello:
    """The announcement that a session sends when the group changes.

    :param count: how many hellos the session has sent.
    :param joined: it is a member; otherwise it has nothing that others need.
    :param line: identifies its history.
    :param view: number of the last view that it took part in.
    :param received: how many records it has.
    """

    session: bytes
    count: int
    joined: bool
    line: bytes
    view: int
    received: int


class History:
    """One session's copy of the group's history.

    Its owner passes it everything that Corosync delivers, in order, and calls ``tick`` periodically.

    :param session: the id of this session.
    :param session_s: our session time.
    :param say: multicasts a message.
    :param clock: a monotonic clock in seconds.
    """

    def __init__(
        self, session: bytes, session_s: float, say: Callable[[bytes], None], clock: Callable[[], float]
    ) -> None:
        self.session = session
        self.session_s = session_s
        self.state = GroupState()
        """After ``applied`` records. The owner applies to it what ``next`` returns, before anything else."""
        self.applied = 0
        self.view: bytes | None = None
        """The current view; None during a view change."""
        self.resets = 0
        """How often this session has replaced its state with that of a view."""
        self.accepted = 0
        """The number of this session's last record that is in the history."""
        self.proved_s: float | None = None
        """The latest time at which this session was certainly in contact with a quorum."""
        self.lost: str | None = None
        """Why the other members have continued without this session."""
        self.absent: tuple[str, ...] = ()
        """Members that we wait for."""
        self.foreign = False
        """A process in the group sends messages that are not from this driver."""
        self._say = say
        self._clock = clock
        # the history
        self._line = b""
        self._view_number = 0
        self._tail: list[bytes] = []  # records that have not taken effect
        self._agreed = 0  # the number of records that all participants have
        self._offered = 0  # number of our last record
        # this view
        self._acks: dict[bytes, int] = {}  # by participant
        self._acked = -1
        self._acking = False
        self._missed: bytes | None = None  # a view that has begun without this session
        # the next view
        self._hellos: dict[Process, Hello] = {}
        self._hello_count = 0
        self._proposal: dict[bytes, int] | None = None
        self._proposals = 0
        # liveness
        self._processes: frozenset[Process] = frozenset()
        self._sessions: dict[Process, bytes] = {}
        self._strangers: set[Process] = set()
        self._heard_s: dict[Process | bytes, float] = {}
        self._since_s = clock()  # the silence of others is measured from this time at the earliest
        self._awake_s = self._since_s
        self._ended: set[bytes] = set()  # sessions that left, or whose process did
        self._ending: dict[bytes, tuple[int, float]] = {}  # node and deadline of a process that was reported as ended
        self._beating_s: float | None = None  # when the heartbeat in flight was sent
        self._beat_s: float | None = None  # when the last delivered heartbeat was sent
        # the ring
        self._ring = -1
        self._votes: dict[int, bool] = {}  # which rings have the quorum; it may be reported before a ring is formed

    # -- for the owner ------------------------------------------------------------------------------------------

    @property
    def quorate(self) -> bool:
        """Whether the current ring has the quorum."""
        return self._votes.get(self._ring, False)

    @property
    def joined(self) -> bool:
        return self.session in self.state.members

    @property
    def pending(self) -> int:
        """How many records have not been acknowledged by all participants."""
        return self.applied + len(self._tail) - self._agreed

    @property
    def unread(self) -> int:
        """How many records wait for ``next``."""
        return self._agreed - self.applied

    def next(self) -> bytes | None:
        """The next record that took effect."""
        if self.applied >= self._agreed:
            return None
        self.applied += 1
        return self._tail.pop(0)

    def offer(self, record: bytes) -> int:
        """Sends the record in this view, and returns its number.

        It is in the history when ``accepted`` reaches that.
        """
        self._offered += 1
        self._tell(Kind.RECORD, self.view, self._offered, record)
        return self._offered

    def expected(self) -> GroupState:
        """The state after all received records have taken effect.

        :raises RecordDamaged: one of them is invalid.
        """
        state = self.state.copy()
        for record in self._tail:
            state.apply(record)
        return state

    # -- events from Corosync -----------------------------------------------------------------------------------

    def connect(self) -> None:
        """Handles a new connection to the group. The messages that were sent before it are unknown."""
        self.disconnect()
        self._since_s = self._clock()

    def disconnect(self) -> None:
        """Handles the loss of the connection to the daemon."""
        self._processes = frozenset()
        self._ring = -1
        self._beating_s = self._beat_s = None
        self._votes.clear()
        self._end_view()

    def change(self, members: Members) -> None:
        """Handles a change of the group's processes."""
        self._wake()
        now_s = self._clock()
        for process, reason in members.left:
            session = self._sessions.pop(process, None)
            if session is None:
                continue
            if reason == Reason.LEFT:
                self._ended.add(session)
            elif reason == Reason.PROCESS_DOWN:
                self._ending[session] = (process[0], now_s + GRACE_S)
        for process in members.processes - self._processes:
            self._heard_s[process] = now_s
        for process in self._processes - members.processes:
            self._heard_s.pop(process, None)
        self._processes = members.processes
        self._strangers &= members.processes
        self._gather()

    def form(self, ring: Formed) -> None:
        """Handles a new ring of daemons."""
        self._wake()
        if not self.quorate or ring.number != self._ring + RING_STEP:
            # There may have been a quorum without us, and members who were in contact with it a moment ago.
            self._since_s = self._clock()
        self._ring = ring.number
        self._votes = {number: quorate for number, quorate in self._votes.items() if number >= ring.number}
        self._beat_s = None
        # A process whose daemon has left the ring may be alive, and return with it.
        self._ending = {session: end for session, end in self._ending.items() if end[0] in ring.nodes}
        self._quorum_changed()

    def vote(self, quorum: Quorum) -> None:
        """Handles the report of whether a ring has the quorum."""
        self._wake()
        if quorum.quorate and self._votes.get(quorum.number) is False:
            self._since_s = self._clock()
        self._votes[quorum.number] = quorum.quorate
        self._quorum_changed()

    def _quorum_changed(self) -> None:
        if self.quorate:
            self._ack()
            self._propose()
        else:
            self._beat_s = None

    def hear(self, process: Process, data: bytes) -> None:
        """Handles a message.

        :raises RecordDamaged: a member has sent an invalid one.
        """
        self._wake()
        try:
            mark, kind, session, *rest = cbor2.loads(data)
            if mark != MARK or not isinstance(session, bytes):
                raise ValueError("not ours")
            kind = Kind(kind)
        except cbor2.CBORDecodeError, TypeError, ValueError:
            self.foreign = True
            self._strangers.add(process)
            self._propose()
            return
        self._sessions[process] = session
        self._heard_s[process] = self._heard_s[session] = self._clock()
        self._ending.pop(session, None)
        mine = session == self.session
        try:
            match kind:
                case Kind.HELLO if self.view is None:
                    self._hellos[process] = Hello(session, *rest)
                    self._propose()
                case Kind.VIEW if self.view is None:
                    self._begin_view(*rest)
                case Kind.RECORD if rest[0] == self.view:
                    self._tail.append(rest[2])
                    if mine:
                        self.accepted = rest[1]
                    self._ack()
                case Kind.ACK:
                    if mine:
                        self._acking = False
                    if rest[0] == self.view:
                        self._acks[session] = rest[1]
                        self._agreed = max(self._agreed, min(self._acks.values()))
                        self._ack()
                case Kind.STIR if rest[0] in (self.view, self._missed):
                    self._gather()
                case Kind.BEAT if mine:
                    self._beaten()
        except (TypeError, ValueError, IndexError) as error:
            raise RecordDamaged(f"a {kind.name} message is invalid") from error

    def tick(self) -> None:
        """To be called ``BEATS`` times per session time, and every tenth of a second while there is no view."""
        self._wake()
        now_s = self._clock()
        if not self._processes:
            return
        if self._beating_s is None:
            self._beating_s = now_s
            self._tell(Kind.BEAT)
        if self.view is None:
            self._propose()
        elif any(self._silent(session) for session in self._acks if session != self.session):
            self._tell(Kind.STIR, self.view)

    # -- views --------------------------------------------------------------------------------------------------

    def _tell(self, kind: Kind, *fields: Any) -> None:  # Any: what CBOR takes
        self._say(cbor2.dumps([MARK, kind, self.session, *fields]))

    def _end_view(self) -> None:
        self.view = self._missed = None
        self._hellos.clear()
        self._proposal = None

    def _gather(self) -> None:
        self._end_view()
        self._hello_count += 1
        received = self.applied + len(self._tail)
        self._tell(Kind.HELLO, self._hello_count, self.joined, self._line, self._view_number, received)

    def _propose(self) -> None:
        """Proposes a view, if this session has the longest history and need not wait for any process."""
        if self.view is not None or not self.quorate or not self._hellos:
            return
        for process in self._processes - self._strangers:
            session = self._sessions.get(process, process)
            if process not in self._hellos and not self._silent(session):
                return
        members = [hello for hello in self._hellos.values() if hello.joined]
        sizes = Counter(hello.line for hello in members)
        line = max(sizes, key=lambda line: (sizes[line], line), default=b"")
        able = [hello for hello in members if hello.line == line] or list(self._hellos.values())
        best = max(able, key=lambda hello: (hello.view, hello.received, hello.session))
        if best.session != self.session:
            self.absent = ()
            return
        present = {
            hello.session: hello.count for hello in self._hellos.values() if not hello.joined or hello.line == line
        }
        gone = [member for member in self.expected().members.values() if best.joined and member.session not in present]
        self.absent = tuple(member.node.id.text for member in gone if not self._gone(member))
        if self.absent or present == self._proposal:
            return
        if best.joined:
            records = [*self._tail, *(GroupState.leave_record(member.session) for member in gone)]
            snapshot = self.state.snapshot_record(self.session, self.applied)
        else:
            records, snapshot = [], GroupState().snapshot_record(self.session, 0)
        self._proposal = present
        self._proposals += 1
        name = self.session + self._proposals.to_bytes(8)
        number = 1 + max(hello.view for hello in self._hellos.values())
        self._tell(Kind.VIEW, name, number, line or name, present, snapshot, records)

    def _begin_view(
        self, name: bytes, number: int, line: bytes, present: dict[bytes, int], snapshot: bytes, records: list[bytes]
    ) -> None:
        """Begins the view, unless a participant's hello has changed since the view was proposed."""
        hellos = {hello.session: hello.count for hello in self._hellos.values()}
        if any(hellos.get(session) != count for session, count in present.items()):
            return
        state, base = GroupState.from_snapshot(snapshot)
        known = line == self._line and (self.joined or self.session in state.members)
        if self.joined and not (known and self.session in present):
            self.lost = "the other members continued without this node"
            return
        if self.session not in present:
            self._end_view()  # as the participants do, so that all ignore a later proposal from the same hellos
            self._missed = name
            self._tell(Kind.STIR, name)
            return
        if known:  # this session has acknowledged every record that took effect, so it has all up to ``base``
            if (received := self.applied + len(self._tail)) < base:
                raise RecordDamaged(f"{base} records took effect, and this node has only {received}")
            self._tail = [*self._tail[: max(0, base - self.applied)], *records[max(0, self.applied - base) :]]
        else:
            self.state, self.applied, self._agreed, self._tail = state, base, base, records
            self.resets += 1
        self._line, self._view_number = line, number
        self._end_view()
        self.view = name
        self._acks = dict.fromkeys(present, -1)
        known_sessions = {*present, *self.expected().members}
        self._ended &= known_sessions
        self._heard_s = {who: at_s for who, at_s in self._heard_s.items() if who in known_sessions | self._processes}
        self._acked, self._acking = -1, False
        self._ack()

    def _ack(self) -> None:
        """Acknowledges the received records. Only one acknowledgement is in flight at a time."""
        received = self.applied + len(self._tail)
        if self.view is not None and self.quorate and received > self._acked and not self._acking:
            self._acked, self._acking = received, True
            self._tell(Kind.ACK, self.view, received)

    # -- liveness -----------------------------------------------------------------------------------------------

    def _beaten(self) -> None:
        """Handles the delivery of this session's own heartbeat."""
        if self.quorate:
            if self._beat_s is not None:
                self.proved_s = self._beat_s
            self._beat_s = self._beating_s
        self._beating_s = None

    def _wake(self) -> None:
        """Restarts the silence timers after a pause, whose messages are still unread. Every handler calls it first."""
        now_s = self._clock()
        if now_s - self._awake_s > SLEEP * self.session_s:
            self._since_s = now_s
        self._awake_s = now_s

    def _silent(self, who: Process | bytes) -> bool:
        """Whether a session, or a process that has sent nothing, has been silent for longer than its session time."""
        member = self.state.members.get(who) if isinstance(who, bytes) else None
        own_s = member.notes[0] / 1000 if member is not None and member.notes else self.session_s
        return self._clock() - max(self._heard_s.get(who, self._since_s), self._since_s) > LATE * own_s

    def _gone(self, member: GroupMember) -> bool:
        """Whether the member's session has expired or its process has ended."""
        if member.session in self._ended:
            return True
        _, end_s = self._ending.get(member.session, (0, float("inf")))
        return self._clock() >= end_s or self._silent(member.session)
