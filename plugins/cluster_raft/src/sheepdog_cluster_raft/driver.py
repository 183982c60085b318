"""Sessions on the replicated log of the embedded Raft servers.

Every member appends several heartbeats to the log per timeout. Each member that has applied no heartbeat of another
member for longer than the timeout reports it dead; ``log`` explains why a late report is harmless. A member measures
its own liveness from the time when it *sent* its last applied heartbeat, which is before any other member applied it.

A member reports no deaths while its own entries are not applied (no leader, no quorum, or a paused process), nor for
one timeout after that.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import anyio.abc
import anyio.to_thread

from sheepdog.api import (
    ClusterUnavailable,
    ConfigError,
    GroupMember,
    GroupState,
    Node,
    RecordDamaged,
    ServiceDriver,
    ServiceSession,
)
from sheepdog_cluster_raft.asking import ask_voters, placed_among
from sheepdog_cluster_raft.epochs import LOG_LOST, RECORDS, note_complete
from sheepdog_cluster_raft.followed import read_followed, write_followed
from sheepdog_cluster_raft.journal import lacks_entries, stored_voters
from sheepdog_cluster_raft.log import Applied, Kind, beat_entry, death_entry, epoch_entry, record_entry
from sheepdog_cluster_raft.options import RaftOptions, checked_address
from sheepdog_cluster_raft.readdressing import readdress
from sheepdog_cluster_raft.replacing import replace_voter
from sheepdog_cluster_raft.restoring import begin_alone
from sheepdog_cluster_raft.server import Server
from sheepdog_cluster_raft.voters import Voters

logger = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 1.0  # for one attempt to append, because a dead leader never answers
EPOCH_TIMEOUT_S = 0.2  # the same for an epoch record: guests wait for it, often just after the leader has left
RETRY_DELAY_S = 0.05
BEATS = 6  # heartbeats of each member per timeout
ASK_AGAIN_S = 0.2
KEEP_VOTERS_S = 1.0
BACKLOG_MAX = 10_000  # entries that wait for the caller of events()


class RaftDriver(ServiceDriver):
    """Connects a node to the cluster of all sheep that use the same voters."""

    name = "raft"
    expels = True
    has_secret = True

    def __init__(self, options: RaftOptions) -> None:
        super().__init__()
        self.options = options
        self.detection_s = detection_s(options.timeout_s)
        self._known: list[str] = []  # the voters of the last session; those on the command line may be gone
        self._restored: list[str] = []  # the only voter, from the operator's command until the next join
        self._suggested: Sequence[str] = ()  # the addresses at which former members would answer

    def session(self, me: Node) -> RaftSession:
        return RaftSession(self.options, me, self.ended, self._known, self._restored, self._suggested)

    def rotate_secret(self, step: str, secret: str) -> None:
        self.options.keys.rotate(step, secret)

    async def servers(self, me: Node) -> tuple[Sequence[str], str | None]:
        def read() -> tuple[Sequence[str], str | None]:
            options = self.options.placed(me.id.host)
            stored = stored_voters(options.directory, options.answers_at)
            followed = read_followed(self.options)
            logged = stored.addresses if stored is not None and options.answers_at in stored.addresses else ()
            return self._known or logged or followed or options.voters, options.answers_at

        return await anyio.to_thread.run_sync(read)

    async def abstains(self, me: Node) -> bool:
        def read() -> bool:
            options = self.options.placed(me.id.host)
            return lacks_entries(options.directory, options.answers_at)

        return await anyio.to_thread.run_sync(read)

    async def vote(self, me: Node) -> None:
        await self.session(me).vote()

    async def restore_quorum(self, me: Node, server: str) -> None:
        self._restored[:] = [checked_address(server)]

    def suggest_hosts(self, hosts: Sequence[str]) -> None:
        port = self.options.peers[0].rpartition(":")[2]
        self._suggested = [f"{host}:{port}" for host in hosts]

    def readdress(self, host: str, moves: Mapping[str, str]) -> Sequence[str]:
        return readdress(self.options, host, moves)


def detection_s(timeout_s: float) -> float:
    return 1.5 * timeout_s + 1.0


class RaftSession(ServiceSession):
    """The session of one member, with its own Raft voter or follower."""

    disconnect_limit_s = 10.0  # the server must stop, because the next session needs the same port and directory

    def __init__(
        self,
        options: RaftOptions,
        me: Node,
        ended: set[bytes],
        known: list[str],
        restored: list[str],
        suggested: Sequence[str] = (),
    ) -> None:
        """
        :param known: the voters of an earlier session, to ask first. This session replaces them with its own.
        :param restored: the server of ``restore_quorum``, if there is one; a successful join empties the list.
        :param suggested: further addresses to ask if no voter answers.
        """
        super().__init__(me, f"raft {options.text}", options.timeout_s, ended)
        self._given = self._options = options
        self._known = known
        self._restored = restored
        self._suggested = suggested
        self._server: Server | None = None
        self._position: int | None = None  # of the last applied entry; None before this session has joined
        self._backlog: deque[Applied] = deque()
        self._arrived = anyio.Event()
        self._beats = 0
        self._noted_complete = False
        self._sent_s: dict[int, float] = {}
        # session -> (number of its last heartbeat, when that was applied here)
        self._heard: dict[bytes, tuple[int, float]] = {}
        self._judging_since_s = float("inf")
        self._latest: Applied | None = None  # the last entry applied before this session joined
        self._joining: anyio.CancelScope | None = None  # ends the attempt to join
        self._differs: set[bytes] = set()  # members whose log digest differed from ours in their last heartbeat

    # -- joining and leaving ------------------------------------------------------------------------------------

    @property
    def detection_s(self) -> float:
        return detection_s(self.session_s)

    async def begin(self, tasks: anyio.abc.TaskGroup, greeting: bytes) -> None:
        options = await anyio.to_thread.run_sync(self._options.placed, self.me.id.host)
        with anyio.move_on_after(options.connect_timeout_s) as self._joining:
            self._options = await self._agreed(options)
            self._known[:] = self._options.voters
            self.service = f"raft {self._options.text}"
            self._server = Server(self._options)
            # Cancellation does not abandon the thread, because a server that has started must be stopped.
            await anyio.to_thread.run_sync(self._server.start, self._applied)
            tasks.start_soon(self.follow)
            await self.enter(greeting, (RECORDS,) if self._server.complete else (RECORDS, LOG_LOST))
        if self._joining.cancelled_caught:
            trouble = self._server.trouble if self._server is not None else None
            advice = "check that a majority is running, with the same secret"
            raise ClusterUnavailable(trouble or f"no raft leader among {self._options.text} answers; {advice}")
        self._restored.clear()
        tasks.start_soon(self.beat)
        tasks.start_soon(self._keep_voters)

    async def vote(self) -> None:
        """In place of ``begin``: runs the server of a voter until cancelled, and does not join."""
        try:
            options = await self._agreed(await anyio.to_thread.run_sync(self._options.placed, self.me.id.host))
            if options.votes:
                self._server = Server(options)
                await anyio.to_thread.run_sync(self._server.start)
                await anyio.sleep_forever()
        except (ClusterUnavailable, ConfigError) as error:
            logger.warning("this node cannot vote until it joins again: %s", error)
        finally:
            self.mailbox.close()
            with anyio.move_on_after(self.disconnect_limit_s, shield=True):
                await self.mailbox.run()
                await self.disconnect()

    async def _keep_voters(self) -> None:
        """Stores the voters whenever they change, unless our own log has them."""
        stored: tuple[str, ...] = ()
        while self.lost is None:
            voters = self._running.voters.addresses
            if voters != stored and self._options.answers_at not in voters:
                written = await anyio.to_thread.run_sync(write_followed, self._given, voters, abandon_on_cancel=True)
                stored = voters if written else stored
            await anyio.sleep(KEEP_VOTERS_S)

    async def _agreed(self, options: RaftOptions) -> RaftOptions:
        """Returns the options with the current voters and this server's role. Waits until the voters are known.

        :raises ConfigError: this server's options do not fit that role.
        """
        stored = await anyio.to_thread.run_sync(stored_voters, options.directory, options.answers_at)
        followed = await anyio.to_thread.run_sync(read_followed, self._given)
        while True:
            logged = stored.addresses if stored is not None else ()
            known = dict.fromkeys([*logged, *options.peers, *self._known, *followed, *self._restored])
            answers = await ask_voters(known, options)
            if not answers:  # only as a fallback, because a round takes seconds if one of those hosts is gone
                answers = await ask_voters([one for one in self._suggested if one not in known], options)
            if self._restored == [options.answers_at] and not any(answer.leader for answer in answers):
                stored = await self._begin_alone(options, [stored, *(answer.voters for answer in answers)])
            agreed = await anyio.to_thread.run_sync(placed_among, options, stored, answers)
            if agreed is not None:
                break
            await anyio.sleep(ASK_AGAIN_S)
        if options.votes and not agreed.votes:
            logger.info("%s is no longer a voter; the voters are: %s", options.self_address, agreed.text)
        elif options.votes and set(agreed.voters) != set(options.voters):
            logger.warning(
                "the raft voters are %s; ignoring the list on the command line: %s", agreed.text, options.text
            )
        return agreed

    async def _begin_alone(self, options: RaftOptions, lists: Sequence[Voters | None]) -> Voters | None:
        directory, address = options.directory, self._restored.pop()
        if directory is None:
            raise ConfigError("a raft voter needs a directory for its vote and its log; add dir=PATH")
        logger.warning("giving up the former raft voters; %s is the only one now", address)
        index = max((voters.index for voters in lists if voters is not None), default=0)
        await anyio.to_thread.run_sync(begin_alone, directory, address, index)
        return await anyio.to_thread.run_sync(stored_voters, directory, address)

    async def enter(self, greeting: bytes, notes: tuple[int, ...] = ()) -> None:
        record = GroupState.join_record(GroupMember(self.id, self.me, notes), greeting)
        while True:
            self._refused = False
            asked_s = time.monotonic()
            await self.append(record)
            await self._verdict()
            if self._joined:
                break
            former = self.state.named(self.me)
            if former is None:
                continue
            if former.session in self._ended:
                await self.append(GroupState.leave_record(former.session))
            else:
                await self._outlast(former.session)
        self.contact(asked_s)

    async def _outlast(self, former: bytes) -> None:
        """Waits until the session that has this node's identity has sent no heartbeat for the timeout and is removed.

        It may be this node's own session from before a crash or a restart of the whole cluster. No other member may
        then be left to report it dead.

        :raises ConfigError: that session is alive.
        """
        timeout_s = self._options.timeout_s
        logger.info("%s was in use recently; waiting up to %.1f s", self.me.id.text, timeout_s)
        first = number = self._last_beat(former)
        silent_since_s = time.monotonic()
        probes = 0
        while True:
            started_s = time.monotonic()
            probes += 1
            # The heartbeat of a non-member has no effect, but applying it reveals the end of the log.
            await self._put(beat_entry(self.id, probes, self._running.mark))
            now_s = time.monotonic()
            if self._joining is not None:  # a leader answers, and this wait has its own bound
                self._joining.deadline = anyio.current_time() + self._options.connect_timeout_s
            assert self._latest is not None, "an entry was applied, but none was seen"
            if former not in self._latest.before.members:
                return
            last = self._last_beat(former)
            # One heartbeat may have been in flight when its sender died.
            if last > first + 1:
                raise ConfigError(f"{self.me.id.text} is in use by another live sheep of raft {self._options.text}")
            if last != number or now_s - started_s > timeout_s / 3:  # no heartbeat gets through without a quorum
                number, silent_since_s = last, now_s
            if now_s - silent_since_s > timeout_s:
                await self._put(death_entry(former, number))
            # Each probe extends the deadline of the join. This pause is well within it, whatever the timeout is.
            await anyio.sleep(min(timeout_s, self._options.connect_timeout_s) / 6)

    def _last_beat(self, session: bytes) -> int:
        return self._latest.beats.get(session, 0) if self._latest is not None else 0

    async def disconnect(self) -> None:
        if self._server is not None:
            self._known[:] = self._server.voters.addresses
            self._server.request_stop()
            await anyio.to_thread.run_sync(self._server.stop, abandon_on_cancel=True)

    @property
    def _running(self) -> Server:
        assert self._server is not None, "the server was not started"
        return self._server

    # -- the log ------------------------------------------------------------------------------------------------

    def _applied(self, entry: Applied) -> None:
        """Runs in the server's thread."""
        self.mailbox.post(partial(self._arrive, entry))

    def _arrive(self, entry: Applied) -> None:
        now_s = time.monotonic()
        mine = entry.session == self.id
        if self._position is None:
            self._latest = entry
            if entry.kind is Kind.RECORD and mine:
                self._backlog.append(entry)
                if entry.counted:  # this session's join: every later entry must be delivered
                    self._position = entry.position
                    self._heard = {session: (number, now_s) for session, number in entry.beats.items()}
                self._arrived.set()
            return
        if entry.position != self._position + 1:
            self.lose("too far behind: the log was replaced by a snapshot")
            return
        self._position = entry.position
        if entry.kind is Kind.BEAT and entry.counted:
            self._heard[entry.session] = (entry.number, now_s)
            self._compare(entry)
            if mine and entry.number in self._sent_s:
                self.contact(self._sent_s[entry.number])
                self._sent_s = {n: s for n, s in self._sent_s.items() if n > entry.number}
        elif entry.record and entry.kind is not Kind.BEAT:
            if len(self._backlog) >= BACKLOG_MAX:
                self.lose("too far behind")
            self._backlog.append(entry)
            self._arrived.set()

    def _compare(self, beat: Applied) -> None:
        """Ends the session if this copy of the log differs from that of most other members, before it is used further.

        Copies should never differ. The state computed from the log is discarded with the session, and the next session
        starts from the log on disk or from the leader's snapshot.
        """
        if beat.agrees is None or beat.session == self.id:
            return
        if beat.agrees:
            self._differs.discard(beat.session)
        else:
            self._differs.add(beat.session)
        others = set(self.state.members) - {self.id}
        self._differs &= others
        if 2 * len(self._differs) > len(others):
            self.lose(
                f"this node's copy of the log of {self.service} differs from the other members' at entry "
                f"{beat.position}"
            )

    async def follow(self) -> None:
        """Processes the records of the log in order, until the session is lost."""
        try:
            while self.lost is None:
                while not self._backlog:
                    self._arrived = anyio.Event()
                    await self._arrived.wait()
                entry = self._backlog.popleft()
                if not self.joined:
                    self.state = entry.before.copy()
                await self.take(entry.record)
        except RecordDamaged as error:  # the servers would have ignored it
            self.lose(str(error))

    async def append(self, record: bytes) -> None:
        counted = await self._put(record_entry(record))
        if self.joined and not counted and not self._closed:
            self.lose("the other members declared this node dead")
            self.check_lost()

    async def record_epoch(self, ctime: int, epoch: int) -> None:
        entry = epoch_entry(self.id, ctime, epoch, self._running.epochs.get(self.me.id.text, (0, 0)))
        if not await self._put(entry, EPOCH_TIMEOUT_S):
            self.lose("the other members declared this node dead")
            self.check_lost()
        if self._options.directory is not None and not self._noted_complete:
            self._noted_complete = True
            await anyio.to_thread.run_sync(note_complete, Path(self._options.directory), abandon_on_cancel=True)

    def recorded_epochs(self) -> Mapping[str, tuple[int, int]]:
        return self._running.epochs

    async def report_death(self, member: GroupMember) -> None:
        await self._put(record_entry(GroupState.leave_record(member.session)))

    async def _put(self, entry: bytes, timeout_s: float = ANSWER_TIMEOUT_S) -> bool:
        """Appends the entry and waits until it is applied here. Returns whether its session was a member then.

        An attempt without an answer is repeated; the entry may then be in the log twice.
        """
        while True:
            self.check_lost()
            answers: list[tuple[bool, bool]] = []
            answered = anyio.Event()

            def answer(applied: bool, member: bool, answers: Any = answers, answered: Any = answered) -> None:
                answers.append((applied, member))
                answered.set()

            self._running.put(entry, lambda *args, answer=answer: self.mailbox.post(partial(answer, *args)))
            with anyio.move_on_after(timeout_s):
                await answered.wait()
            timeout_s = min(2 * timeout_s, ANSWER_TIMEOUT_S)
            if answers and answers[0][0]:
                return answers[0][1]
            await anyio.sleep(RETRY_DELAY_S)

    # -- heartbeats -----------------------------------------------------------------------------------------------

    async def beat(self) -> None:
        """Sends a heartbeat and reports the members that have timed out, several times per timeout."""
        timeout_s = self._options.timeout_s
        while self.lost is None:
            now_s = time.monotonic()
            self._beats += 1
            self._sent_s[self._beats] = now_s
            self._send(beat_entry(self.id, self._beats, self._running.mark))
            if not self.alive():
                self._judging_since_s = float("inf")
            elif self._judging_since_s == float("inf"):
                self._judging_since_s = now_s
            for session, member in list(self.state.members.items()):
                number, heard_s = self._heard.setdefault(session, (0, now_s))
                if session != self.id and now_s - max(heard_s, self._judging_since_s) > timeout_s:
                    logger.info("%s is dead: no heartbeat for %.1f s", member.node.id.text, now_s - heard_s)
                    self._send(death_entry(session, number))
            self.give_up()
            await anyio.sleep(timeout_s / BEATS)

    def _send(self, entry: bytes) -> None:
        """Sends the entry once, without waiting. If it is lost, the next round of heartbeats sends another one."""
        with contextlib.suppress(ClusterUnavailable):
            self._running.put(entry, lambda *_: None)

    async def status(self) -> dict[str, Any]:
        return {
            **self._running.status(),
            "state": "alive" if self.alive() else f"lost: {self.lost}" if self.lost else "no quorum",
            "members": len(self.state.members),
            **({"trouble": self._running.trouble} if self._running.trouble else {}),
        }

    async def replace_server(self, old: str | None, new: str) -> str:
        return ", ".join(await replace_voter(self._running, self._options.keys, old, new))
