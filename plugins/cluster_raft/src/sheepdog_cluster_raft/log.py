"""The replicated log, and the state that every server, voter or follower, computes from its entries.

Entries are CBOR arrays ``[version, kind, ...]``:

* ``RECORD``: a record of ``sheepdog.api.GroupState``, and perhaps the epoch in which its sender serves (``epochs``).
* ``BEAT session n position digest``: the session's n-th heartbeat. ``digest`` covers all entries up to ``position`` in
  the sender's copy of the log.
* ``DEATH session n``: the sender saw no heartbeat of the session after its n-th. The entry only takes effect if that is
  still the session's last heartbeat in the log, so a heartbeat that was merely late voids the report.
* ``VOTERS mark addresses before``: the voters from this entry on, see ``voters``.

Notes on pysyncobj 0.3.17: Batching stays on, because without it a paused follower applied entries twice. The batch size
is above our largest entry, because the library splits larger entries and recognises their last piece by the wrong
length. An entry that got no answer may still be appended later, so any entry may appear twice.

A leader whose connections break sends entries again, and the library then truncates the receiver's log where they
begin, even if it has acknowledged later ones. Its answers also do not say which leader they are meant for. ``receive``
corrects both faults. The library also lets every snapshot replace the whole log, and commits a server's own entries
while a snapshot arrives. If copies of the log differ despite these corrections, the digests reveal it.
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
DIGESTS_MAX = 4096  # entries whose digests are kept; a heartbeat is applied long before so many others


class Kind(IntEnum):
    RECORD = 1
    BEAT = 2
    DEATH = 3
    VOTERS = 4


@dataclass(frozen=True, slots=True)
class Applied:
    """An entry of the log, as it took effect here.

    :param position: counts all entries from the beginning. A gap means that a snapshot has replaced entries.
    :param record: the ``GroupState`` record that the entry contains or causes; empty if there is none.
    :param before: the state before the entry. The caller must not change it.
    :param beats: the number of the last heartbeat of each member.
    :param counted: ``session`` is a member now.
    :param agrees: whether the log digest in this heartbeat matches ours; None if that is unknown.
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
    """The entry lowers the node's record only if that equals ``instead_of``, so a late duplicate is harmless."""
    ignored = GroupState.send_record(session, 0, b"")  # sequence number 0 counts as a duplicate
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

    :param entries: the initial entries of a follower. A voter reads them from its directory.
    :param snapshot: the initial snapshot of a follower.
    :raises JournalDamaged: the files in the directory cannot be used.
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
        self.ended: dict[bytes, None] = {}  # sessions whose late entries are ignored, oldest first
        self.epochs: Epochs = {}
        self.failure: str | None = None  # why this copy of the log has become unusable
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
        """Answers with the list of voters, and with further details if the question has an argument.

        Release 1.5 asks without one first.
        """
        voters = list(self.voters.addresses)
        if not words:
            answer(voters, None)
            return
        leader = self.leader
        told = {"voters": voters, "index": self.voters.index, "leader": leader.id if leader is not None else None}
        answer({**told, "votes": self.votes, "can_vote": self._can_vote()}, None)

    def stored(self) -> bool:
        """Flushes the journal, and returns whether all changes of this server are durable.

        The server must pause while they are not. Otherwise a sole voter would commit an entry that a restart loses.
        """
        return self._journal is None or self._journal.sync()

    @property
    def trouble(self) -> str | None:
        """The disk error that has paused this server, if any."""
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
        self.tell_followers()  # one that gets the snapshot in place of an entry loses its session
        return self._store_snapshot(self._snapshot_at(before, last))

    def accept_snapshot(self, snapshot: bytes) -> bool:
        """Refuses a snapshot whose last entry is in the log, because the leader may rely on the entries after it."""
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
            # The library logs the error and continues with a state that does not match the log, so we stop.
            self.failure = str(error)
            raise
        state.snapshot_at = 0  # unused here, and 0 on a server that has applied every entry itself
        self.position, self.digest, self.state = position, digest, state
        self.beats, self.ended = dict(beats), dict.fromkeys(ended)
        self.digests.clear()
        self._note_digest()
        self.lists.first = voters or self.voters  # the snapshot of an older release has no voters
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
            return  # the sender may have lost the entries that it had in an earlier term
        committed = self.raftCommitIndex
        try:
            super().receive(node, message)
        finally:
            if "serialized" in message:  # a chunk of a snapshot does not show that our entries are the leader's
                self.reset_commit_index(committed)
            self.keeps_tail = False
            self.go_by_log()

    def _only_news(self, message: dict[str, Any]) -> dict[str, Any]:
        """Removes the entries that we have from the message, so the log is only truncated at the first conflict.

        Raft requires this (section 5.3 of the paper by Ongaro and Ousterhout).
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
            # We have all these entries and later ones, which the message neither confirms nor contradicts.
            message["commit_index"] = min(message["commit_index"], log[at][1])
            self.keeps_tail = True
        return message

    # -- entries ------------------------------------------------------------------------------------------------

    @replicated  # type: ignore[untyped-decorator]  # the library is not typed
    def put(self, entry: bytes) -> bool:
        """Applies an entry, on every server and in log order. Returns whether its session is a member afterwards."""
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
            elif kind is not Kind.VOTERS:  # a list of voters took effect when it was appended
                session, number = content, int(rest[0])
                if kind is Kind.BEAT and session in before.members:
                    self.beats[session] = number
                    agrees = self._agrees(*rest[1:])
                elif kind is Kind.DEATH and session in before.members and self.beats.get(session, 0) == number:
                    session, record = self._record(GroupState.leave_record(session))
        except (cbor2.CBORDecodeError, TypeError, ValueError, IndexError, RecordDamaged) as error:
            # Every server ignores the entry, so their states stay equal.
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
        """Applies the record. Returns its session and the record, which is empty if the session had already ended."""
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
        """The entries and the snapshot from which the next server continues, so that the session misses nothing.

        :param voter: the address of that server if it is to vote. Both are then written to the directory too.
        :raises JournalDamaged: the files that an earlier voter left in the directory cannot be used.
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
