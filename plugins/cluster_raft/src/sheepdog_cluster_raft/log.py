"""The replicated log: what every server, be it a voter or a follower, computes from its entries.

Entries are CBOR arrays ``[version, kind, ...]``:

* ``RECORD``: a record of ``sheepdog.api.GroupState``, and perhaps the epoch in which its sender serves (``epochs``).
* ``BEAT session n position digest``: the session lives; its n-th sign of life. When it said so, the digest of all
  entries up to that position was this one.
* ``DEATH session n``: nobody heard of the session after its n-th beat. It counts only if that is still its last beat in
  the log, so a sign of life that was merely late voids the report.
* ``VOTERS mark addresses before``: who votes from here on, see ``voters``.

Notes on pysyncobj 0.3.17: batches stay on (without them a paused follower applied entries twice); the batch size is
above our largest entry, because larger ones are cut into pieces whose last one is recognised by the wrong length;
an entry without an answer may still be appended later, so everything that we append may come twice. A leader whose
connections break sends entries again, and the library cuts off whatever a server has behind the place where they begin,
though it may have promised to keep that; and answers do not say which leader they were meant for. Both are mended on
the way in (``receive``). The library also lets every snapshot replace the whole log, and commits a server's own
entries while one arrives. Should copies of the log differ all the same, the digests tell.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any

import cbor2

from sheepdog.api import PAYLOAD_BYTES_MAX, GroupState, RecordDamaged
from sheepdog_cluster_raft.epochs import Epochs, after_join, pack_epochs, unpack_epochs
from sheepdog_cluster_raft.files import VoterFiles
from sheepdog_cluster_raft.journal import (
    RETRY_S,
    DurableJournal,
    FollowersJournal,
    JournalDamaged,
    pack_snapshot,
    unpack_snapshot,
)
from sheepdog_cluster_raft.keyring import Keyring
from sheepdog_cluster_raft.library import Entry, replicated
from sheepdog_cluster_raft.options import RaftOptions
from sheepdog_cluster_raft.transport import WHO_VOTES, GuardedTransport, bind_address
from sheepdog_cluster_raft.voters import MARK, Voters
from sheepdog_cluster_raft.voting import VotingLog

logger = logging.getLogger(__name__)

ENTRY_VERSION = 1
TICK_S = 0.01
ENDED_MAX = 1024
BATCH_BYTES = 8 * PAYLOAD_BYTES_MAX
DIGEST_BYTES = 16
DIGESTS_MAX = 4096  # entries that can be compared; a beat is applied long before so many others


class Kind(IntEnum):
    RECORD = 1
    BEAT = 2
    DEATH = 3
    VOTERS = 4


@dataclass(frozen=True, slots=True)
class Applied:
    """An entry of the log, as it took effect here.

    :param position: counts all entries from the beginning, without gaps; a gap means that a snapshot took their place.
    :param record: of ``GroupState``; empty if the entry is none and causes none.
    :param before: the state before it; not to be changed.
    :param beats: number of the last beat of each member.
    :param counted: ``session`` is a member now.
    :param agrees: whether the sender's copy of the log was like ours when it sent this beat; None if that is unknown.
    """

    position: int
    kind: Kind
    session: bytes
    record: bytes
    number: int
    before: GroupState
    beats: dict[bytes, int]
    counted: bool
    agrees: bool | None = None


def record_entry(record: bytes) -> bytes:
    return cbor2.dumps([ENTRY_VERSION, Kind.RECORD, record])


def epoch_entry(session: bytes, ctime: int, epoch: int, instead_of: tuple[int, int]) -> bytes:
    """The entry lowers the node's record only if that is ``instead_of``, so a late repetition undoes nothing."""
    ignored = GroupState.send_record(session, 0, b"")  # that number counts as seen before
    return cbor2.dumps([ENTRY_VERSION, Kind.RECORD, ignored, ctime, epoch, *instead_of])


def beat_entry(session: bytes, number: int, mark: tuple[int, bytes]) -> bytes:
    return cbor2.dumps([ENTRY_VERSION, Kind.BEAT, session, number, *mark])


def death_entry(session: bytes, number: int) -> bytes:
    return cbor2.dumps([ENTRY_VERSION, Kind.DEATH, session, number])


def voters_entry(addresses: Sequence[str], instead_of: Voters) -> bytes:
    """The entry has no effect unless ``instead_of`` is still the current list."""
    return cbor2.dumps([ENTRY_VERSION, Kind.VOTERS, MARK, list(addresses), instead_of.index])


class ReplicatedLog(VotingLog):
    """What every server computes from the log.

    :param entries: that a follower begins with; a voter finds them in its directory.
    :param snapshot: that a follower begins with, likewise.
    :raises JournalDamaged: what is in the directory cannot be used.
    """

    def __init__(
        self,
        options: RaftOptions,
        applied: Callable[[Applied], None],
        entries: Sequence[Entry] = (),
        snapshot: bytes | None = None,
    ) -> None:
        self._applied = applied
        self.position = 0
        self.digest = bytes(DIGEST_BYTES)
        self.mark = (self.position, self.digest)  # the two together, for other threads
        self.digests: deque[tuple[int, bytes]] = deque(maxlen=DIGESTS_MAX)
        self.state = GroupState()
        self.beats: dict[bytes, int] = {}
        self.ended: dict[bytes, None] = {}  # sessions whose late entries mean nothing, oldest first
        self.epochs: Epochs = {}
        self.failure: str | None = None  # why this copy of the log is none any more
        self._snapshot_failed_s: float | None = None
        self._journal: DurableJournal | None = None
        self._store: DurableJournal | FollowersJournal
        if options.votes:
            assert options.directory is not None, "a voter without a directory"
            self._store = self._journal = DurableJournal(Path(options.directory), options.self_address, options.voters)
            self.had = (0, 0) if self._journal.latest is None else self._journal.latest.end
        else:
            self._store = FollowersJournal(options.voters, entries, snapshot)
        self.lists, self.address, self.votes = self._store.lists, options.answers_at, options.votes
        self._directory = options.directory
        self._can_vote()  # a follower reserves its space now, because the disk may be full when it is needed
        self._keys = options.keys
        super().__init__(
            options.self_address if options.votes else None,
            [voter for voter in options.voters if voter != options.self_address],
            self._store,
            self,
            GuardedTransport,
            autoTick=False,
            raftMinTimeout=options.election_s,
            raftMaxTimeout=3.5 * options.election_s,
            appendEntriesPeriod=TICK_S,
            appendEntriesUseBatch=True,
            appendEntriesBatchSizeBytes=BATCH_BYTES,
            commandsWaitLeader=False,
            connectionRetryTime=0.3,
            leaderFallbackTimeout=1.5,
            bindAddress=bind_address(options.self_address) if options.votes else None,
            maxBindRetries=3,
            bindRetryTime=0.3,
        )
        transport: GuardedTransport = self.transport
        transport.setOnUtilityMessageCallback(WHO_VOTES, self._tell_who_votes)
        if self._journal is not None:
            transport.sync = self._journal.sync
        elif options.answers_at is not None:
            transport.listen(options.answers_at)

    @property
    def encryptor(self) -> Keyring:
        """The library encrypts and verifies every message with this, in place of a fixed password."""
        return self._keys

    def _can_vote(self) -> bool:
        """Whether this server votes, or has reserved the space to do so. It tries to if it has not."""
        return self.votes or (self._directory is not None and VoterFiles(Path(self._directory)).reserve())

    def _tell_who_votes(self, words: list[str], answer: Callable[[Any, None], None]) -> None:
        """The voters; who says so much that it understands more gets more."""
        voters = list(self.voters.addresses)
        if not words:
            answer(voters, None)
            return
        leader = self.leader
        told = {"voters": voters, "index": self.voters.index, "leader": leader.id if leader is not None else None}
        answer({**told, "votes": self.votes, "can_vote": self._can_vote()}, None)

    def stored(self) -> bool:
        """Whether all that this server did is on its disk. While it is not it must do nothing: a leader that has no
        others would take an entry for agreed upon that a restart forgets."""
        return self._journal is None or self._journal.sync()

    @property
    def trouble(self) -> str | None:
        """What keeps this server from doing anything."""
        return self._journal.trouble if self._journal is not None else None

    # -- snapshots ----------------------------------------------------------------------------------------------

    def tick(self, wait_s: float) -> None:
        if self._journal is not None and self._journal.is_cramped:
            self.forceLogCompaction()
        super().tick(wait_s)

    def _snapshot_at(self, before: Entry, last: Entry) -> bytes:
        record = self.state.snapshot_record(b"", self.position)
        fields = [before, last, self.position, self.digest, record, self.beats, list(self.ended)]
        return pack_snapshot(fields, self.lists.at(last[1])) + pack_epochs(self.epochs)

    def stored_snapshot(self) -> bytes | None:
        return self._store.snapshot

    def make_snapshot(self, before: Entry, last: Entry) -> bool:
        if self._snapshot_failed_s is not None and time.monotonic() - self._snapshot_failed_s < RETRY_S:
            return False  # the library asks on every tick
        return self._store_snapshot(self._snapshot_at(before, last))

    def accept_snapshot(self, snapshot: bytes) -> bool:
        """A log that has the snapshot's last entry stays, because the leader may count on the entries behind it."""
        (_, (_, index, term), *_), _ = unpack_snapshot(snapshot, "the leader's raft snapshot")
        if index <= self.raftLastApplied or any(entry[1:] == (index, term) for entry in self.entries[:]):
            return False
        return self._store_snapshot(snapshot)

    def _store_snapshot(self, snapshot: bytes) -> bool:
        try:
            self._store.store_snapshot(snapshot)
        except OSError as error:
            if self._snapshot_failed_s is None:
                logger.error("cannot write a raft snapshot to %s: %s", self._directory, error.strerror)
            self._snapshot_failed_s = time.monotonic()
            return False
        self._snapshot_failed_s = None
        return True

    def restore_snapshot(self) -> tuple[Entry, Entry]:
        try:
            fields, voters = unpack_snapshot(self._store.snapshot or b"", "the raft snapshot")
            before, last, position, digest, record, beats, ended = fields
            state, _ = GroupState.from_snapshot(record)
            self.epochs = unpack_epochs(self._store.snapshot or b"")
        except (JournalDamaged, RecordDamaged, TypeError, ValueError) as error:
            # The library logs it and goes on, with a state that is not that of the log. We do not.
            self.failure = str(error)
            raise
        state.snapshot_at = 0  # of no meaning here, and not in the state of who applied everything itself
        self.position, self.digest, self.state = position, digest, state
        self.beats, self.ended = dict(beats), dict.fromkeys(ended)
        self.digests.clear()
        self._note_digest()
        self.lists.first = voters or self.voters  # of an older sheep, which does not know
        return tuple(before), tuple(last)

    def _note_digest(self) -> None:
        self.digests.append((self.position, self.digest))
        self.mark = (self.position, self.digest)

    def _agrees(self, position: int, digest: bytes) -> bool | None:
        at = position - self.digests[0][0] if self.digests else -1
        return self.digests[at][1] == digest if 0 <= at < len(self.digests) else None

    # -- messages -----------------------------------------------------------------------------------------------

    def receive(self, node: Any, message: dict[str, Any]) -> None:  # Any: the library is not typed
        if message["type"] == "append_entries" and "entries" in message:
            message = self._only_news(message)
        elif message["type"] == "next_node_idx" and message.get("term", self.raftCurrentTerm) != self.raftCurrentTerm:
            return  # what it had in an earlier term it may not have any more
        committed = self.raftCommitIndex
        try:
            super().receive(node, message)
        finally:
            if "serialized" in message:  # a chunk of a snapshot does not show that our entries are the leader's
                self.reset_commit_index(committed)
            self.keeps_tail = False
            self.go_by_log()

    def _only_news(self, message: dict[str, Any]) -> dict[str, Any]:
        """The message without what we have: entries are cut off only from the first one on that is another than ours.

        That is what Raft says (section 5.3 of the paper by Ongaro and Ousterhout).
        """
        log = self.entries
        at = message["prevLogIdx"] - log[0][1]
        entries = list(message["entries"])
        if not 0 <= at < len(log) or log[at][2] != message["prevLogTerm"] or message["term"] < self.raftCurrentTerm:
            return message  # the library asks for other entries, or does nothing
        known = 0
        while known < len(entries) and at + 1 < len(log) and tuple(log[at + 1][1:]) == tuple(entries[known][1:]):
            known, at = known + 1, at + 1
        if self._journal is not None and not self._journal.takes(entries[known:]):
            del entries[known:]  # the leader sends them again, and a snapshot has made room by then
        message = {**message, "entries": entries[known:], "prevLogIdx": log[at][1], "prevLogTerm": log[at][2]}
        if known == len(entries) and at + 1 < len(log):
            # All of it is here, and more, of which nothing is said: neither that it is wrong nor that it is right.
            message["commit_index"] = min(message["commit_index"], log[at][1])
            self.keeps_tail = True
        return message

    # -- entries ------------------------------------------------------------------------------------------------

    @replicated  # type: ignore[untyped-decorator]  # the library is not typed
    def put(self, entry: bytes) -> bool:
        """Runs on every server, for every entry, in the order of the log. Whether the session is a member then."""
        self.position += 1
        self.digest = hashlib.blake2b(self.digest + entry, digest_size=DIGEST_BYTES).digest()
        self._note_digest()
        before, beats = self.state, dict(self.beats)
        kind, session, record, number = Kind.BEAT, b"", b"", 0
        agrees: bool | None = None
        try:
            version, code, content, *rest = cbor2.loads(entry)
            if version != ENTRY_VERSION:
                raise ValueError(f"entry version {version} is unknown")
            kind = Kind(code)
            if kind is Kind.RECORD:
                session, record = self._record(content)
                self._note_epoch(session, before, rest)
            elif kind is not Kind.VOTERS:  # those count since they stand in the log
                session, number = content, int(rest[0])
                if kind is Kind.BEAT and session in before.members:
                    self.beats[session] = number
                    agrees = self._agrees(*rest[1:])
                elif kind is Kind.DEATH and session in before.members and self.beats.get(session, 0) == number:
                    session, record = self._record(GroupState.leave_record(session))
        except (cbor2.CBORDecodeError, TypeError, ValueError, IndexError, RecordDamaged) as error:
            # Everybody ignores it, so everybody agrees.
            logger.error("raft log entry %d is invalid: %s", self.position, error)
        counted = session in self.state.members
        self._applied(Applied(self.position, kind, session, record, number, before, beats, counted, agrees))
        return counted

    def _note_epoch(self, session: bytes, before: GroupState, fields: list[int]) -> None:
        member = self.state.members.get(session)
        if member is None:
            return
        if session not in before.members:
            self.epochs = after_join(self.epochs, member)
        elif fields:
            node, (ctime, epoch, *instead_of) = member.node.id.text, fields[:4]
            if self.epochs.get(node) in (None, tuple(instead_of)) or self.epochs[node] < (ctime, epoch):
                self.epochs = {**self.epochs, node: (ctime, epoch)}

    def _record(self, record: bytes) -> tuple[bytes, bytes]:
        """The record took effect: its session, and the record itself or nothing if it comes too late."""
        after = self.state.copy()
        after.apply(record)
        session = after.session
        if session in self.ended:
            return session, b""
        if session in self.state.members and session not in after.members:
            self.beats.pop(session, None)
            self.ended[session] = None
            if len(self.ended) > ENDED_MAX:
                del self.ended[next(iter(self.ended))]
        self.state = after
        return session, record

    # -- handing over -------------------------------------------------------------------------------------------

    def hand_over(self, voter: str | None) -> tuple[Sequence[Entry], bytes | None]:
        """The entries and the snapshot with which the next server goes on, so that the session misses nothing.

        :param voter: the address of that server if it is to vote. Both are then written to the directory too.
        :raises JournalDamaged: a voter was here before, and what it left cannot be used.
        """
        entries, snapshot = list(self.entries[:]), None
        at = self.raftLastApplied - 1 - entries[0][1]
        if at >= 0:
            entries = entries[at:]
            snapshot = self._snapshot_at(entries[0], entries[1])
        if voter is not None:
            assert self._directory is not None, "a voter without a directory"
            voters = self.lists.at(entries[0][1])
            DurableJournal.hand_over(Path(self._directory), voter, entries, snapshot, self.raftCurrentTerm, voters)
        return entries, snapshot
