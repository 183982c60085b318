"""What ``dog cluster health`` makes of facts."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from sheepdog.client.absence import AbsentVdi
from sheepdog.model.census import Census, ObjectCounts
from sheepdog.model.health import (
    BROKEN,
    DEGRADED,
    HEALTHY,
    Facts,
    Member,
    down_nodes,
    judge,
    outline,
    with_awaited,
    worth_asking,
)

GiB = 1 << 30
WHOLE = {"active": False, "unfinished": False, "disabled": False, "finished": 0, "total": 0, "object_bytes": 4 << 20}

DAMAGE = {"disk": "/d", "reasons": ["/d/x is missing"], "lost": 2, "kept": 1}
CERTIFICATE = {"file": "/n.pem", "due": 5.0, "ends": 8.0}


def member(name: str = "a:7000", skew_s: float = 0.0, **health: Any) -> Member:
    """One that is well but for what is given."""
    well = {"version": "1", "epoch": 3, "status": "OK", "serving": True, "awaited": [], "recovery": WHOLE}
    well["serving"] = health.get("status", "OK") == "OK"
    return Member(name, {**well, "disks": {"/d": (100 * GiB, 50 * GiB)}, "failed": {}, **health}, skew_s)


def raft(host: str, voters: str = "a:7100,b:7100,c:7100") -> Member:
    return member(f"{host}:7000", driver={"voters": voters, "answers_at": f"{host}:7100"})


def recovery(**values: Any) -> dict[str, Any]:
    return {**WHOLE, "unfinished": True, **values}


def test_nothing_is_wrong() -> None:
    """A node that has left is no problem once the members have all data."""
    assert judge(Facts([member(), member("b:7000")], [("c:7000", 1)], 2, Counter({2: 7}))) == []
    assert judge(Facts([raft("a", "a:7100"), raft("b", "a:7100")])) == []  # two cannot do better
    assert judge(Facts([raft("a"), raft("b"), raft("c"), raft("d")])) == []
    assert judge(Facts([member(time=4.0, certificate=CERTIFICATE)])) == []


@pytest.mark.parametrize(
    ("facts", "severity", "about", "words"),
    [
        (Facts([member(status="WAIT", awaited=["b:7", "c:7"])]), BROKEN, "waiting", "the cluster waits for b:7, c:7"),
        (Facts([member(status="WAIT", epoch=0)]), BROKEN, "unformatted", "not formatted"),
        (Facts([member(serving=False)]), BROKEN, "outside", "a:7000 is not a cluster member"),
        (
            Facts([member(status="WAIT", serving=False, awaited=["b:7000"]), member("b:7000")]),
            DEGRADED, "outside", "a:7000 is not a cluster member",
        ),
        (
            Facts([member(serving=False, excluded=True, unreachable=["b:7000"])]),
            BROKEN, "outside", "its data path was broken; it cannot reach b:7000",
        ),
        (Facts([member(unreachable=["b:7000"])]), DEGRADED, "network", "a:7000 cannot reach b:7000"),
        (Facts([member(stuck_s=20.0)]), DEGRADED, "stuck", "have been waiting for 20 s"),
        (Facts([member(divergent=1)]), DEGRADED, "replicas", "the replicas of 1 object may differ"),
        (Facts([member(damaged=2)]), DEGRADED, "damaged", "cannot repair 2 damaged replicas"),
        (
            Facts([member(store_damage=[DAMAGE])]),
            DEGRADED, "damaged", "a:7000 has a damaged store: /d/x is missing; 2 replicas are lost; 1 file is kept",
        ),
        (Facts([member(store_damage=[DAMAGE], store_lacks=[b"vm"])]), DEGRADED, "damaged", "has all data of vm"),
        (Facts([member(copy_on_write={"/d": "zfs"})]), HEALTHY, "filesystem", "the file system of /d on a:7000 is zfs"),
        (Facts([member(volatile={"/d": "tmpfs"})]), HEALTHY, "filesystem", "is tmpfs, which is in memory"),
        (Facts([member(), Member("b:7000", None)]), DEGRADED, "silent", "b:7000 does not answer"),
        (Facts([member(), Member("b:7000", {})]), HEALTHY, "unknown", "b:7000 runs a release"),
        (Facts([member(), Member("b:7000", None, why="it ran out")]), DEGRADED, "silent", "not answer: it ran out"),
        (Facts([member(), Member("b:7000", {}, why="no file")]), HEALTHY, "unknown", "b:7000 was not queried: no file"),
        (Facts([member(time=6.0, certificate=CERTIFICATE)]), DEGRADED, "certificate", "the certificate /n.pem expires"),
        (Facts([member(time=9.0, certificate=CERTIFICATE)]), BROKEN, "certificate", "/n.pem expired on 1970-01-01"),
        (Facts([member()], zones=2, needs=Counter({2: 5, 3: 4})), DEGRADED, "copies", "4 volumes and snapshots"),
        (
            Facts([member(recovery=recovery(active=True, finished=50, total=150))], speed=10.0),
            DEGRADED, "recovery", "50 of 150 objects copied, at most 400 MB left, about 10 s",
        ),
        (
            Facts([member(recovery=recovery(active=True, finished=50, total=150, received_bytes=GiB))]),
            DEGRADED, "recovery", "50 of 150 objects copied, 1.0 GB transferred, at most 400 MB left",
        ),
        (Facts([member(recovery=recovery(disabled=True))]), DEGRADED, "missing", "recovery is disabled"),
        (Facts([member(recovery=recovery())]), DEGRADED, "missing", "no member has them"),
        (Facts([member(disks={"/d": (100 * GiB, 9 * GiB)})]), DEGRADED, "space", "disk /d is 91 % full"),
        (Facts([member(failed={"/e": "I/O error"})]), DEGRADED, "disk", "disk /e was removed: I/O error"),
        (Facts([raft("a"), raft("b")]), DEGRADED, "voter", "the raft voter c:7100 is down"),
        (
            Facts([raft("a", "a:7100"), raft("b", "a:7100"), raft("c", "a:7100")]),
            DEGRADED, "voter", "only one raft voter, a:7100, and stops if that host fails",
        ),
        (Facts([member(failing={"nightly": "no space"})]), DEGRADED, "schedule", "nightly is failing: no space"),
        (Facts([member(), member("b:7000", 9.0)]), DEGRADED, "clock", "clock of b:7000 is 9 s ahead of that of a:7000"),
        (Facts([member(), member("b:7000", version="2")]), HEALTHY, "versions", "1 of 1, 1 of 2"),
    ],
)  # fmt: skip
def test_each_problem(facts: Facts, severity: int, about: str, words: str) -> None:
    """It has its severity, its word for scripts, and says what is wrong."""
    (problem,) = judge(facts)
    assert (problem.severity, problem.about) == (severity, about)
    assert words in problem.text and (problem.advice or about == "unknown")


@pytest.mark.parametrize(("its_time", "found"), [(100, []), (108, []), (97, ["clock"]), (111, ["clock"])])
def test_a_slow_answer_is_no_wrong_clock(its_time: int, found: list) -> None:
    """A member that took 8 s to answer may have read its clock at any moment of them."""
    late = Member.answered("b:7000", member(time=its_time).health, 100.0, 108.0)

    assert [problem.about for problem in judge(Facts([member(), late]))] == found


@pytest.mark.parametrize(
    ("zones", "voters", "found"),
    [
        ("1123", "abc", [(DEGRADED, "dog cluster replace-voter b:7100 d:7100, then check again")]),
        ("11123", "abcde", [(DEGRADED, "dog cluster replace-voter b:7100 a:7100, then check again")]),
        ("11223", "abc", [(DEGRADED, "dog cluster add-voter d:7100, then check again")]),
        ("112", "abc", [(HEALTHY, "only a host in a third zone can prevent that")]),
        ("11223", "abcde", []),
        ("1123", "acd", []),
        ("111", "abc", []),
    ],
)
def test_zone_with_the_quorum(zones: str, voters: str, found: list) -> None:
    """Health says when the loss of one zone would stop the cluster, and which change of the voters is next."""
    members = [raft(host, ",".join(f"{voter}:7100" for voter in voters)) for host in "abcde"[: len(zones)]]
    for one, zone in zip(members, zones, strict=True):
        one.health["zone"] = int(zone)

    problems = judge(Facts(members))

    assert [(problem.severity, problem.advice) for problem in problems] == found
    assert all(problem.text.startswith("zone 1 has") for problem in problems)


def test_force_is_the_last_resort() -> None:
    """Only an admitted member of a cluster that waits mentions it. A sheep that is joining cannot know."""
    joining = member(status="WAIT", admitted=False, awaited=["a:7000", "b:7000"])

    assert worth_asking([joining]) == ["b:7000"]
    assert worth_asking([joining, member("c:7000")]) == []
    for members in ([joining], [joining, member("b:7000")]):
        assert not any("force" in problem.advice for problem in judge(Facts(members)))


def outsider(name: str, **health: Any) -> Member:
    """A node of three that has no session."""
    others = [node for node in ("a:7000", "b:7000", "c:7000") if node != name]
    return member(name, **{"status": "WAIT", "admitted": False, "awaited": others, "driver_name": "raft", **health})


@pytest.mark.parametrize(
    ("members", "text", "advice"),
    [
        ([outsider("a:7000")], "no quorum: b:7000, c:7000 are down", "docs/runbooks.md#recover-from-a-lost-quorum"),
        (
            with_awaited([outsider("a:7000")], [outsider("b:7000"), Member("c:7000", None)]),
            "no quorum: c:7000 is down", "dog cluster restore-quorum",
        ),
        ([outsider(f"{host}:7000") for host in "abc"], "the cluster has no quorum", "all nodes run"),
        ([outsider("a:7000", driver_name="etcd")], "the cluster driver has no quorum", "the coordination service"),
        (
            [member(serving=False, driver={"state": "no quorum"}, driver_name="raft"), Member("b:7000", None)],
            "no quorum: b:7000 is down", "start the hosts that are down",
        ),
    ],
)  # fmt: skip
def test_no_quorum(members: list, text: str, advice: str) -> None:
    """It is one finding, which names only the nodes that are down."""
    (finding,) = outline(judge(Facts(members)))

    assert finding.severity == BROKEN and text in finding.text and advice in finding.advice
    assert "a:7000" not in finding.text and "a:7000" not in down_nodes(members)


@pytest.mark.parametrize("health", [{"was_member": True}, {"admitted": False}, {"admitted": False, "was_member": True}])
def test_no_format_for_a_node_that_lacks_its_cluster(health: dict) -> None:
    """An empty directory does not show that there is no cluster."""
    (problem,) = judge(Facts([member(status="WAIT", epoch=0, **health)]))

    assert problem.severity == BROKEN and "format" not in problem.text + problem.advice


@pytest.mark.parametrize("waits", [True, False])
def test_one_host_is_one_finding(waits: bool) -> None:
    """People get one remedy, and unrelated problems stay apart. Programs still get each keyword."""
    members = [raft("a"), raft("b")]
    members[0].health["recovery"] = recovery(active=True, awaited={"c:7000": 500.0} if waits else {})
    members[1].health["failing"] = {"nightly": "no space"}
    problems = judge(Facts(members, [("c:7000", 1)], 2, Counter({3: 1})))

    host, schedule = outline(problems)

    assert {"copies", "voter", "absent" if waits else "gone"} <= {problem.about for problem in problems}
    assert host.severity == DEGRADED and host.text.startswith("c:7000") and "remove --lost c:7000" in host.advice
    assert len(host.consequences) == len(problems) - 2 and "nightly" in schedule.text


def test_hosts_that_share_a_default_zone() -> None:
    """Health names them, but not hosts to which the operator has given one zone."""
    hosts = ["[fd00:1::2]:7000", "[fd00:2::2]:7000"]

    (problem,) = judge(Facts([member(name, zone=2 << 24) for name in hosts]))

    assert problem.about == "zone" and "fd00:1::2, fd00:2::2 share" in problem.text
    assert judge(Facts([member(name, zone=1) for name in hosts])) == []


def test_volumes_that_nobody_can_read() -> None:
    """They come first; the nodes that have them are named, and who is gone is told as soon as something is wrong."""
    away = AbsentVdi(1, b"alpha", False, 1, 2, 0, 22, "unavailable", ("c:7000", "d:7000"))
    lost = AbsentVdi(2, b"beta", False, 1, 2, 0, 22, "lost", ())
    problems = judge(Facts([member(recovery=recovery())], [("c:7000", 1)], 2, unread=[away, lost]))
    assert [problem.about for problem in problems] == ["unavailable", "lost", "missing", "gone"]
    assert problems[0].advice == "bring back c:7000, d:7000"


def test_a_full_disk_points_to_the_trash():
    """Purging is the quickest way to make room."""
    (problem,) = judge(Facts([member(disks={"/d": (100 * GiB, 9 * GiB)}, trashed=2)]))
    assert problem.advice.startswith("'dog vdi trash purge' frees the space of 2 deleted volumes")


def test_findings_name_the_drive():
    """The drive follows the released text, and the advice is a command that can be pasted."""
    hardware = {
        path: {"device": device, "drives": [{"device": device, "model": "X1", "serial": serial}]}
        for path, device, serial in (("/my disk", "/dev/sdb", "A7"), ("/d", "/dev/sdc", ""))
    }
    one = member(failed={"/my disk": "I/O error"}, disks={"/d": (100 * GiB, 9 * GiB)}, hardware=hardware)

    failed, full = judge(Facts([one]))

    assert failed.text.endswith(": disk /my disk was removed: I/O error; it was /dev/sdb, X1, serial A7")
    assert failed.advice.endswith("on that host: dog node md replace '/my disk' NEW")
    assert full.text.endswith(" left; it is /dev/sdc, X1")


@pytest.mark.parametrize(
    ("census", "health"),
    [
        (Census("counted", objects=ObjectCounts(unreadable=1)), {}),
        (None, {"guests_wait": {"vm": [["c:7000", "", False], ["a:7000", "/x", False]]}}),
        (None, {"status": "WAIT", "admitted": True, "node": "a:7000"}),
    ],
)
def test_no_advice_gives_up_needed_data(census: Census | None, health: dict[str, Any]) -> None:
    """The same failed disk and absent hosts get commands only while the cluster has all its data."""

    def advice(census: Census | None, **more: Any) -> str:
        waiting = recovery(awaited={"d:7000": 60})
        one = member(failed={"/x": "I/O error"}, lacks_disks=30, recovery=waiting, **more)
        return "\n".join(problem.advice for problem in judge(Facts([one], [("c:7000", 1)], census=census)))

    commands = ("md replace", "md unplug", "remove --lost c:7000", "remove --lost d:7000")
    assert all(command in advice(Census("counted")) for command in commands)
    assert not any(command in advice(census, **health) for command in commands)
