"""What a voter makes of entries that come twice, in part, or from an old leader: the library alone gets these wrong."""

from __future__ import annotations

import logging
import select

import pytest

from sheepdog.testing.processes.services import hold_ports
from sheepdog_cluster_raft.journal import Latest
from sheepdog_cluster_raft.log import TICK_S, ReplicatedLog, beat_entry
from sheepdog_cluster_raft.options import RaftOptions
from sheepdog_cluster_raft.voters import Voters


@pytest.fixture
def log(tmp_path, ports):
    """One of three voters, which hears of the others what the test says; its first entry has index 1."""
    addresses = tuple(f"127.0.0.1:{port}" for port in hold_ports(3, ports))
    log = ReplicatedLog(RaftOptions(addresses, "for tests", addresses[0], str(tmp_path)), lambda _: None)
    log.sent = []
    log._SyncObj__transport.send = lambda _, message: log.sent.append(message)
    yield log
    log.destroy()


def entries(*terms: tuple[int, int]) -> list[tuple[bytes, int, int]]:
    """As the library sends them: (index, term) of each; what they say does not matter here."""
    return [(b"\1" + beat_entry(b"", index, (0, b"")), index, term) for index, term in terms]


def hear(log, term, before, *news, commit=1) -> None:
    """The leader of ``term`` says what follows the entry ``before``, an (index, term)."""
    leader = sorted(log.otherNodes, key=lambda node: node.id)[0]
    message = {"type": "append_entries", "term": term, "commit_index": commit}
    message |= {"entries": entries(*news), "prevLogIdx": before[0], "prevLogTerm": before[1]}
    log._SyncObj__onMessageReceived(leader, message)
    log._SyncObj__applyLogEntries()


def holds(log) -> list[tuple[int, int]]:
    return [(index, term) for _, index, term in log._SyncObj__raftLog[1:]]


@pytest.fixture
def filled(log):
    """It has entries 2 to 5 of term 1, and has applied them."""
    first = log._SyncObj__raftLog[0]
    hear(log, 1, (first[1], first[2]), (2, 1), (3, 1), (4, 1), (5, 1), commit=5)
    assert holds(log) == [(2, 1), (3, 1), (4, 1), (5, 1)] and log.raftLastApplied == 5
    log.sent.clear()
    return log


@pytest.mark.parametrize("news", [(), ((3, 1),), ((3, 1), (4, 1)), ((3, 1), (4, 1), (5, 1))])
def test_again(filled, news, caplog):
    """What comes once more, perhaps in part, takes nothing away that this voter has promised to keep."""
    with caplog.at_level(logging.WARNING):
        hear(filled, 1, (2, 1), *news, commit=5)

    assert holds(filled) == [(2, 1), (3, 1), (4, 1), (5, 1)]
    assert [(answer["success"], answer["next_node_idx"]) for answer in filled.sent] == [(True, 3 + len(news))]
    assert not caplog.records


def test_again_and_more(filled):
    """What is new behind what comes once more is appended."""
    hear(filled, 1, (3, 1), (4, 1), (5, 1), (6, 1), commit=6)

    assert holds(filled)[-2:] == [(5, 1), (6, 1)] and filled.raftLastApplied == 6


def test_other_entries(log):
    """From the first entry on that the leader of a later term has otherwise, its own count."""
    first = log._SyncObj__raftLog[0]
    hear(log, 1, (first[1], first[2]), (2, 1), (3, 1), (4, 1), (5, 1), commit=3)
    hear(log, 2, (2, 1), (3, 1), (4, 2), commit=4)

    assert holds(log) == [(2, 1), (3, 1), (4, 2)] and log.raftLastApplied == 4


def test_old_tail(log):
    """Entries that a later leader has not spoken of stay, and are not taken for committed."""
    first = log._SyncObj__raftLog[0]
    hear(log, 1, (first[1], first[2]), (2, 1), (3, 1), (4, 1), (5, 1), commit=2)
    hear(log, 2, (3, 1), commit=9)

    assert holds(log) == [(2, 1), (3, 1), (4, 1), (5, 1)]
    assert log.raftLastApplied == 3
    assert log.sent[-1]["next_node_idx"] == 4


def test_answer_of_another_term(log):
    """What a server had in a term that is over does not count for the leader of this one."""
    node = sorted(log.otherNodes, key=lambda node: node.id)[0]
    log._SyncObj__setCurrentTerm(3, None)
    log._SyncObj__onBecomeLeader()
    answer = {"type": "next_node_idx", "next_node_idx": 2, "reset": False, "success": True}
    log._SyncObj__onMessageReceived(node, {**answer, "term": 2})
    old = log._SyncObj__raftMatchIndex[node]
    log._SyncObj__onMessageReceived(node, {**answer, "term": 3})

    assert (old, log._SyncObj__raftMatchIndex[node]) == (0, 1)


def test_only_an_idle_server_waits_long(log, monkeypatch):
    """Without a leader, or with entries to replicate, the next tick comes soon."""
    waits = []
    monkeypatch.setattr(log._poller, "poll", waits.append)
    log.tick(TICK_S)
    hear(log, 1, log._SyncObj__raftLog[0][1:])
    log.tick(TICK_S)
    log._SyncObj__onBecomeLeader()
    log.tick(TICK_S)

    assert waits == [TICK_S, pytest.approx(0.08), TICK_S]


def test_waking_ends_the_wait(log):
    """A new command does not wait for the end of a long tick. The test hangs otherwise."""
    log.wake()
    assert select.select([log.bell], [], [], 0)[0]

    log.tick(3600)

    assert not select.select([log.bell], [], [], 0)[0]


def test_a_voter_that_has_lost_entries_does_not_vote(tmp_path, ports):
    """It could elect a candidate that lacks committed entries. It votes again when a leader has replaced them."""
    addresses = tuple(f"127.0.0.1:{port}" for port in hold_ports(3, ports))
    Latest(Voters(0, addresses), (1, 3)).write(str(tmp_path), addresses[0])
    log = ReplicatedLog(RaftOptions(addresses, "for tests", addresses[0], str(tmp_path)), lambda _: None)
    sent = []
    log._SyncObj__transport.send = lambda _, message: sent.append(message["type"])

    def votes_in(term):
        request = {"type": "request_vote", "term": term, "last_log_index": 9, "last_log_term": 2}
        log._SyncObj__onMessageReceived(max(log.otherNodes, key=lambda node: node.id), request)
        return "response_vote" in sent

    try:
        assert not votes_in(2)
        hear(log, 2, (1, 0), (2, 1), (3, 1))
        assert votes_in(3)
    finally:
        log.destroy()


def hear_snapshot(log, term, last, *, commit) -> None:
    """The leader of ``term`` sends its snapshot, which ends at an (index, term). A tick follows each chunk."""
    leader = min(log.otherNodes, key=lambda node: node.id)
    snapshot = log._snapshot_at(*entries((last[0] - 1, last[1]), last))
    for chunk in ((snapshot, True, False), (b"", False, True)):
        message = {"type": "append_entries", "term": term, "commit_index": commit, "serialized": chunk}
        log._SyncObj__onMessageReceived(leader, message)
        log._SyncObj__applyLogEntries()


def test_a_snapshot_commits_no_old_tail(log):
    """The commit index that comes with a chunk says nothing about the entries that the snapshot will replace."""
    applied = []
    log._SyncObj__doApplyCommand = applied.append
    hear(log, 1, (1, 0), (2, 1), (3, 1), (4, 1), commit=2)
    applied.clear()

    hear_snapshot(log, 2, (8, 2), commit=9)

    assert not applied
    assert holds(log) == [(8, 2)] and log.raftCommitIndex == log.raftLastApplied == 8


@pytest.mark.parametrize("compacted", [False, True])
def test_a_snapshot_that_comes_again_removes_nothing(log, compacted):
    """A leader sends one for each refusal that was under way, and counts on the entries acknowledged in between."""
    hear_snapshot(log, 1, (8, 1), commit=8)
    hear(log, 1, (8, 1), (9, 1), (10, 1), (11, 1), commit=10)
    if compacted:
        log.forceLogCompaction()
        for _ in range(2):  # the first call makes the snapshot, and the second one removes the entries
            log._SyncObj__tryLogCompaction()
        assert log.entries[0][1] == 9
    stored = log.stored_snapshot()

    hear_snapshot(log, 1, (8, 1), commit=10)

    assert holds(log)[-2:] == [(10, 1), (11, 1)] and log.raftLastApplied == 10
    assert log.stored_snapshot() == stored


def test_a_snapshot_replaces_other_entries_at_its_place(log):
    """An entry with the same index and another term is not the one at which the snapshot ends."""
    hear(log, 1, (1, 0), (2, 1), (3, 1), (4, 1), (5, 1), commit=2)

    hear_snapshot(log, 2, (4, 2), commit=4)

    assert holds(log) == [(4, 2)] and log.sent[-1]["next_node_idx"] == 5


def test_a_leader_sends_its_entries_before_it_drops_them(filled):
    """A follower without a vote may not have been sent the committed ones. A snapshot would end its session."""
    filled._SyncObj__onBecomeLeader()
    filled._SyncObj__onReadonlyNodeConnected("follower")
    filled._SyncObj__raftNextIndex["follower"] = 3
    filled.sent.clear()

    filled.forceLogCompaction()
    for _ in range(2):
        filled._SyncObj__tryLogCompaction()
    filled.send_entries()

    assert filled.entries[0][1] == 4
    assert [index for message in filled.sent for _, index, _ in message.get("entries", ())] == [3, 4, 5, 6]
    assert not any("serialized" in message for message in filled.sent)
