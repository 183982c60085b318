"""Which changes of health cause a message, and which node sends it."""

from dataclasses import asdict

import pytest

from sheepdog.api import AbsentNode, ClusterState, MemberState, Problem
from sheepdog.model.health import WORDS, WRONG
from sheepdog.model.settings import TEXT_BYTES_MAX
from sheepdog_module_notify import conditions
from sheepdog_module_notify.conditions import sample_of
from sheepdog_module_notify.decisions import FACT, Delays, History, Told, decide, retry_s, sender_of
from sheepdog_module_notify.messages import TITLE_CHARACTERS_MAX, about_health
from sheepdog_module_notify.targets import Target

A, B, C = (f"10.0.0.{number}:7000" for number in (1, 2, 3))
AFTER_S, GRACE_S, ROUND_S = 30, 300, 15
WELL = "the cluster is healthy again"


def state(*problems, absent=(), silent=(), serving=True):
    found = tuple(Problem(*one) for one in problems)
    return ClusterState(
        serving=serving,
        health=WORDS[max((one.severity for one in found), default=0)],
        problems=found,
        members=tuple(MemberState(name, 0, answers=name not in silent) for name in (A, B, C) if name not in absent),
        absent=tuple(map(AbsentNode, absent)),
    )


def down(node):
    return 1, "absent", f"{node} is down, and the cluster waits 4 min more before it rebuilds its data"


def dead(path, node=A):
    return 1, "disk", f"{node}: disk {path} was removed: I/O error; it was /dev/sdb, X1, serial A7"


def full(percent, left):
    return 1, "space", f"{A}: disk /d1 is {percent} % full, {left} left"


COPIES = (1, "copies", "2 volumes and snapshots have too few replicas: 3 zones are needed, and the cluster has 2")
VOTER = (1, "voter", "the raft voter 10.0.0.3:7100 is down")
RECOVERY = (1, "recovery", "recovery: 1 of 9 objects copied")
DIFFER = (1, "replicas", f"{A}: the replicas of 3 objects may differ")
NO_QUORUM = (2, "waiting", "the cluster has no quorum")

OK = state((0, "local-access", "a notice"))
SILENT = state((1, "silent", f"{C} does not answer"), (1, "stuck", f"{A}: requests wait for 9 s"), silent=[C])
AWAY = state(down(C), COPIES, VOTER, DIFFER, absent=[C])
GONE = state(COPIES, VOTER, DIFFER, (0, "gone", f"{C} has been down since 2027-01-04 10:00"), absent=[C])
JOINING = state((1, "outside", f"{C} is not a cluster member at the moment"), VOTER)
CATCHING_UP = state(RECOVERY, DIFFER)
REBUILT = state(absent=[C])
LOST = state(NO_QUORUM, absent=[B, C], serving=False)
SICK = (1, "sick", f"{A} has stepped aside, and serves no replicas")
STOPPED, MAINTAINED = {"stopped": [C]}, {"maintenance": [C]}
C_DOWN = f"{C} is down"

# The phases, each with its state, its seconds and the plans; and the start of each title.
STORIES = {
    "nothing": ([(OK, 2000)], []),
    "a crash that systemd repairs": ([(AWAY, 15), (CATCHING_UP, 120), (OK, 60)], []),
    "a dead host": (
        [(SILENT, 15), (AWAY, 300), (GONE, 2000), (JOINING, 60), (CATCHING_UP, 900), (OK, 900)],
        [C_DOWN, WELL],
    ),
    "a dead host that is rebuilt": ([(AWAY, 300), (state(RECOVERY, absent=[C]), 60), (REBUILT, 2000)], [C_DOWN, WELL]),
    "a rebuild before the message": ([(REBUILT, 900), (OK, 60)], [C_DOWN]),
    "the same host twice": ([(AWAY, 60), (OK, 60), (AWAY, 60), (OK, 60)], [C_DOWN, WELL, C_DOWN, WELL]),
    "a short calm": ([(AWAY, 60), (OK, 15), (AWAY, 60)], [C_DOWN]),
    "a clean reboot": ([(SILENT, 15, STOPPED), (AWAY, 210, STOPPED), (JOINING, 45, STOPPED), (CATCHING_UP, 90)], []),
    "the record of a stop ends first": ([(AWAY, 210, STOPPED), (AWAY, 15), (OK, 60)], []),
    "a reboot that does not end": ([(AWAY, 300, STOPPED), (GONE, 60, STOPPED), (OK, 60)], [C_DOWN, WELL]),
    "maintenance": ([(AWAY, 7200, STOPPED | MAINTAINED), (CATCHING_UP, 900, MAINTAINED), (OK, 60)], []),
    "a crash in maintenance": ([(AWAY, 7200, MAINTAINED), (AWAY, 15), (OK, 60)], []),
    "maintenance expires": ([(AWAY, 7200, STOPPED | MAINTAINED), (GONE, 15, STOPPED)], [C_DOWN]),
    "a disk dies during a reboot": (
        [(state(down(C), dead("/d1"), absent=[C]), 900, STOPPED)],
        [f"{A}: disk /d1", C_DOWN],
    ),
    "a planned stop costs the quorum": ([(LOST, 60, {"stopped": [B, C]}), (OK, 60)], [NO_QUORUM[2], WELL]),
    "the quorum is lost": ([(LOST, 2000), (AWAY, 60), (OK, 60)], [NO_QUORUM[2], WELL]),
    "the quorum is seen to be lost later": ([(SILENT, 15), (LOST, 60)], [NO_QUORUM[2]]),
    "one host after the other": ([(AWAY, 60), (LOST, 60), (AWAY, 60), (OK, 60)], [C_DOWN, NO_QUORUM[2], WELL]),
    "a disk fills": ([(state(full(91, "1.2 GB")), 60), (state(full(97, "400 MB")), 60)], [f"{A}: disk /d1 is 91"]),
    "two disks": (
        [(state(dead("/d1")), 60), (state(dead("/d1"), dead("/d2"), RECOVERY), 60), (state(dead("/d2")), 60)],
        [f"{A}: disk /d1", f"{A}: disk /d2"],
    ),
    "the only disk": ([(state(dead("/d1")), 60), (state(dead("/d1"), SICK, COPIES), 900)], [f"{A}: disk /d1"]),
    "a host with a dead disk reboots": (
        [(state(dead("/d1", C)), 60), (AWAY, 3600, MAINTAINED), (state(dead("/d1", C)), 60)],
        [f"{C}: disk /d1"],
    ),
    "a problem returns beside another": (
        [(state(dead("/d1"), *more), 900) for more in ([], [full(91, "1 GB")], [], [full(92, "1 GB")])],
        [f"{A}: disk /d1 was", f"{A}: disk /d1 is 91", f"{A}: disk /d1 is 92"],
    ),
    "a drain": ([(state(RECOVERY), 7200), (OK, 60)], []),
    "replicas differ briefly": ([(state(DIFFER), 300), (OK, 60)], []),
    "replicas differ for long": ([(state(DIFFER), 900)], [DIFFER[2]]),
    "a certificate expires": (
        [(state((1 + over, "certificate", f"{A}: the certificate /n.pem expire{'sd'[over]}")), 60) for over in (0, 1)],
        [f"{A}: the certificate /n.pem expires", f"{A}: the certificate /n.pem expired"],
    ),
    "schedules": (
        [
            (state((1, "schedule", f"the schedule {name} is failing: {why}")), 60)
            for name, why in (("web01", "no space"), ("web01", "a timeout"), ("web02", "no space"))
        ],
        ["the schedule web01", "the schedule web02"],
    ),
    "a module counts": (
        [(state((1, "module", f"late by {amount} now")), 60) for amount in ("80 s", "3 min", "1.5 h")],
        ["late by 80 s"],
    ),
}


def titles(phases, told=None, *, starting=False):
    """The titles of the messages, each of which arrives."""
    history, told, now_s, sent = History(), told or Told(), 0, []
    for seen, seconds, *plans in phases:
        for _ in range(seconds // ROUND_S):
            history.add(sample_of(seen, **(plans[0] if plans else {})), now_s)
            told, send, news = decide(history, told, Delays(AFTER_S, GRACE_S, starting))
            sent += [about_health(seen, news, A).title.removeprefix("Sheepdog: ")] * send
            now_s += ROUND_S
    return sent, told


@pytest.mark.parametrize(("phases", "expected"), STORIES.values(), ids=STORIES)
def test_stories(phases, expected):
    """An event causes one message, its end another, and a planned reboot none."""
    sent, _ = titles(phases)

    assert len(sent) == len(expected) and all(map(str.startswith, sent, expected, strict=False)), sent


def test_a_new_sender_continues():
    """It repeats nothing that its predecessor has said, and sends the all-clear."""
    _, told = titles([(AWAY, 60)])

    assert titles([(AWAY, 900), (OK, 60)], Told.unpack(asdict(told) | {"later": 1}))[0] == [WELL]


def test_a_cluster_that_starts():
    """The first host waits for the others as long as for any reboot."""
    assert titles([(LOST, GRACE_S)], starting=True)[0] == []
    assert titles([(LOST, GRACE_S + 30)], starting=True)[0] == [NO_QUORUM[2]]


def test_a_failed_message_is_made_up_for():
    """The target hears of it even if the problem has ended meanwhile, and the failure ends with that."""
    sent, told = titles([(OK, 60)], Told(1, failure="refused", missed="Sheepdog: x"))

    assert sent == [WELL] and (told.failure, told.missed) == ("", "")
    assert "could not be delivered: Sheepdog: x" in about_health(OK, (), A, "Sheepdog: x").body
    assert [retry_s(30, failures) for failures in (1, 2, 3, 5, 10**6)] == [30, 60, 120, 300, 300]


def test_a_steady_state_changes_no_row():
    """Rounds without news write nothing."""
    assert titles([(OK, 2000)])[1] == Told()
    assert titles([(AWAY, 2000)])[1].serial == 1


@pytest.mark.parametrize("about", sorted(set(WRONG) - conditions.DOWN - {"recovery"}))
def test_every_kind_of_problem_is_reported(about):
    """No finding that lasts is swallowed, when nothing else explains it."""
    assert titles([(state((1, about, f"{A}: something")), 900)])[0] == [f"{A}: something"]


def report(since=None, serving=True):
    return {"serving": serving, FACT: {} if since is None else {"since": since}}


@pytest.mark.parametrize(
    ("reports", "sender"),
    [
        ({A: report(9), B: report(5), C: report(7)}, B),
        ({A: report(5), B: report(5)}, A),
        ({A: report(1, serving=False), B: report(5)}, B),
        ({B: report(7, serving=False), C: report(5, serving=False)}, C),
        ({A: {"serving": True}, B: {}, C: report(5)}, C),
        ({A: report(), B: report(5)}, B),
        ({A: report(1, serving=False), B: report()}, B),  # the cluster has removed the target that A remembers
        ({A: {"serving": True}}, ""),
    ],
)
def test_the_sender(reports, sender):
    """Nodes that see the same reports choose the same node, and never one without the module."""
    assert sender_of(reports) == sender == sender_of(dict(reversed(reports.items())))


@pytest.mark.parametrize(
    ("one", "other", "merged"),
    [
        (Told(1, ("a",), True), Told(2), Told(2)),
        (Told(3, ("a",), True, 5.0), Told(3, ("b",), False, 6.0), Told(3, ("a", "b"), True, 6.0)),
        (Told(3, failure="unreachable", missed="x"), Told(3, ("b",), True, 6.0), Told(3, ("b",), True, 6.0)),
    ],
)
def test_merging(one, other, merged):
    """Both sides of a partition arrive at the same record."""
    assert one.merged(other) == other.merged(one) == merged


def test_very_many_findings():
    """They cause one message, and their record fits into a row."""
    first, second = (state(*(dead(f"/{name}{number}") for number in range(500))) for name in "ab")
    sent, told = titles([(first, 60), (second, 60)])
    told = told.changed(failure="x" * 100, missed="\U0001f411" * TITLE_CHARACTERS_MAX, sent=1.7e9 / 3)
    target = Target("f" * 16, "x" * 60, 86400, told)

    assert len(sent) == 2 and len(target.pack().encode()) <= TEXT_BYTES_MAX
    assert Target.unpack(target.pack()) == target


def test_the_words():
    """A message names the host, the drive and the remedy. The texts of users cannot add lines to it."""
    problem = Problem(1, "disk", dead("/a\nBcc: x\udcff")[2], "dog node md replace /a NEW")
    members = (MemberState(A, 0, answers=True, label="one"),)
    seen = ClusterState(
        serving=True, health="degraded", problems=(problem,), members=members, absent=(AbsentNode(C, 1.0, "three"),)
    )

    title, body, kind = about_health(seen, sample_of(seen).conditions[1:], A)

    finding = f"one ({A}): disk /a\\nBcc: x\\udcff was removed: I/O error; it was /dev/sdb, X1, serial A7"
    assert (title, kind) == (f"Sheepdog: {finding}", "warning")
    assert body.splitlines() == [
        "The cluster is degraded.",
        "",
        f"* {finding}",
        "  dog node md replace /a NEW",
        f"* three ({C}) is down",
        f"  restart it; if it is permanently lost: dog node remove --lost {C}",
        "",
        f"Sent by one ({A}).",
    ]
