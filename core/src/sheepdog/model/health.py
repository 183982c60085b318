"""Turns facts about a cluster into problems, each with a severity and advice. It does no I/O."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from os import fsdecode
from statistics import median_high
from typing import Any, NamedTuple

from sheepdog.model.absentees import IF_LOST, waiting_findings
from sheepdog.model.census import Census
from sheepdog.model.census_health import census_findings
from sheepdog.model.class_health import class_findings, unfinished_moves
from sheepdog.model.disk_health import awaited_disks, failed_disks, lacking_findings, lacking_nodes, unit_notices
from sheepdog.model.drives import hardware_of
from sheepdog.model.electorate import Electorate
from sheepdog.model.host_health import drain_notices, quorum_finding, refused_hosts, shared_zones, waiting_advice
from sheepdog.model.hosts import host_of
from sheepdog.model.jobs import RUNNING, job_findings
from sheepdog.model.path_health import path_findings
from sheepdog.model.plural import plural
from sheepdog.model.shortages import shortage_findings
from sheepdog.model.sickness import slowness_text
from sheepdog.model.sizes import format_size
from sheepdog.model.store_health import damage_findings, filesystem_notices
from sheepdog.model.tenant_health import tenant_findings

HEALTHY, DEGRADED, BROKEN = 0, 1, 2  # exit codes
WORDS = ("healthy", "degraded", "broken")
FREE_PERCENT_MIN = 10  # free space of a disk
SKEW_S_MAX = 2.0  # between two clocks
STUCK_S = 5.0  # a request that has waited this long counts as stuck
NAMED_MAX = 5  # volumes in one line

NO_ACTION = "no action is needed"

LOOPBACK_NOTICE = (
    "every local user, and every guest with user-mode networking, may use all volumes and administer the cluster",
    "'dog cluster local-access socket' prevents that; read docs/security.md first, because guests need another address",
)

WRONG = (
    "waiting", "unformatted", "outside", "unavailable", "lost", "silent", "copies", "recovery", "missing", "disk",
    "space", "voter", "certificate", "schedule", "clock", "network", "stuck", "replicas", "damaged", "absent",
    "class", "census", "degraded", "unreadable", "job", "module", "metadata", "collision", "sick", "resources",
)  # fmt: skip
"""The keywords of all problems that are not mere notices. Monitoring has an alert for each."""


class Problem(NamedTuple):
    """One finding of a health check. ``severity`` 0 is only a notice. ``about`` is one word for scripts."""

    severity: int
    about: str
    text: str
    advice: str = ""


class Cause(Problem):
    """A node that is down, or the loss of the quorum. Programs see an ordinary problem."""

    __slots__ = ()


class Consequence(Problem):
    """A problem that ends when the causes do. Programs see an ordinary problem."""

    __slots__ = ()


class Finding(NamedTuple):
    """A problem in the form for display. ``severity`` includes that of its consequences."""

    severity: int
    text: str
    consequences: tuple[str, ...]
    advice: str


def outline(problems: Sequence[Problem]) -> list[Finding]:
    """Puts the consequences below the last cause, so that one outage has one remedy. The worst finding comes first."""
    causes = [one for one in problems if isinstance(one, Cause)]
    below = [one for one in problems if isinstance(one, Consequence)] if causes else []
    worst = max((one.severity for one in (*causes, *below)), default=HEALTHY)
    texts = tuple(f"{one.text}; {one.advice}" if one.severity == BROKEN else one.text for one in below)
    found = [Finding(worst, one.text, texts if one is causes[-1] else (), one.advice) for one in causes]
    found += [Finding(one.severity, one.text, (), one.advice) for one in problems if one not in (*causes, *below)]
    return sorted(found, key=lambda finding: -finding.severity)


class AbsentVdi(NamedTuple):
    """What the cluster knows about a volume whose inode cannot be read. The name is empty if it was deleted.

    ``state`` is ``unavailable`` while one of the nodes or disks in ``away`` may bring it back, otherwise ``lost``.
    """

    vid: int
    name: bytes
    snapshot: bool
    snap_id: int
    copies: int
    policy: int
    shift: int
    state: str
    away: tuple[str, ...]


@dataclass(slots=True)
class Member:
    """One member. ``health`` is its report: ``None`` if it does not answer, empty if it provides none."""

    name: str
    health: dict[str, Any] | None  # Any: as HEALTH says
    skew_s: float = 0.0
    why: str = ""  # why it does not answer or was not asked, if that is known
    skew_error_s: float = 0.0  # the largest possible error of ``skew_s``

    @classmethod
    def answered(cls, name: str, health: dict[str, Any], asked: float, arrived: float) -> Member:
        """A member that read its clock at some moment between ``asked`` and ``arrived`` on the local clock."""
        if not health.get("admitted", True):  # ``name`` is not from a member list, so may be a loopback address
            name = health.get("node", name)
        return cls(name, health, float(health["time"]) - (asked + arrived) / 2, skew_error_s=abs(arrived - asked) / 2)


@dataclass(slots=True)
class Facts:
    """The input of a health check.

    :param gone: (member, when it left) for each member that has not returned, the latest first.
    :param zones: the number of zones with disks.
    :param needs: a number of zones -> how many volumes need that many.
    :param unread: the volumes that cannot be read at present.
    :param census: ``None`` if none was requested, or the contacted sheep does not support it.
    :param speed: the objects per second that recovery handles now; 0 if unknown.
    """

    members: Sequence[Member] = ()
    gone: Sequence[tuple[str, int]] = ()
    zones: int = 0
    needs: Counter[int] = field(default_factory=Counter)
    unread: Sequence[AbsentVdi] = ()
    speed: float = 0.0
    census: Census | None = None


def judge(facts: Facts) -> list[Problem]:
    """Returns the problems that follow from the facts, the worst first."""
    checks = (
        _status, _members, _data_path, _slow, _volumes, _recovery, _awaited, _drains, _replicas, _disks, _refused,
        _voters, _certificates, _schedules, _hosts, _zones, _local_access, _classes, _stores, _jobs, _modules,
        _tenants, _shortages, _lacking,
    )  # fmt: skip
    found = [problem for check in checks for problem in check(facts)]
    if facts.census is not None:
        explained = any(problem.about in ("recovery", "absent", "copies", "missing", "sick") for problem in found)
        explained |= bool(lacking_nodes(dict(_answers(facts))))
        for row in census_findings(facts.census, explained=explained):
            found.append((Problem if row[1] == "census" else Consequence)(*row))
    assert all(problem.about in WRONG for problem in found if problem.severity), "an unknown kind of problem"
    if any(problem.severity for problem in found):
        found += _gone(facts)  # without a problem, the members have all data and the absent nodes do not matter
    return sorted(found, key=lambda problem: -problem.severity)


class JobProgress(NamedTuple):
    """A job in progress. ``who`` is a user or a node.

    ``began`` is in seconds since 1970. It is 0 if it is unknown, as is ``total``.
    """

    what: str
    who: str
    began: float
    unit: str
    done: int
    total: int
    state: str = RUNNING
    reason: str = ""
    kind: str = ""  # its kind in the job runner; empty for work that a node only reports


def job_of(told: Mapping[str, Any]) -> JobProgress:  # Any: as HEALTH says
    """One job of a health report."""
    return JobProgress(**{name: told[name] for name in JobProgress._fields if name in told})


def all_jobs(members: Sequence[Member]) -> dict[str, JobProgress]:
    """By id, the jobs of programs, and then those of the sheep themselves."""
    found = _reported_jobs(members)
    for number, job in _moving_jobs(members):
        told = found.get(number, job)
        found[number] = job._replace(state=told.state if told.reason else RUNNING, reason=told.reason, kind=told.kind)
    for member in members:
        health, name = member.health or {}, member.name
        recovery = health.get("recovery", {})
        if recovery.get("active"):
            what = ", which waits for ".join(filter(None, ("recovery", " and ".join(recovery.get("awaited", ())))))
            what += ", which waits for space" * bool(recovery.get("paused"))
            found[f"recovery-{name}"] = JobProgress(what, name, 0, "objects", recovery["finished"], recovery["total"])
        done, total = health.get("freed", (0, 0))
        if total:
            found[f"freeing-{name}"] = JobProgress("freeing what was deleted", name, 0, "objects", done, total)
    return found


def _reported_jobs(members: Sequence[Member]) -> dict[str, JobProgress]:
    reports = [told for member in members for told in (member.health or {}).get("jobs", [])]
    # The report of the node that runs a job wins. Two nodes report a program that has switched to another node.
    reports.sort(key=lambda told: (told.get("own", False), told["done"], told["total"]))
    found = {told["id"]: job_of(told) for told in reports}
    return dict(sorted(found.items(), key=lambda item: item[1].began))


def _moving_jobs(members: Sequence[Member]) -> Iterator[tuple[str, JobProgress]]:
    """The drains and moves. Their progress is that of the recovery that they have caused."""
    answers = {member.name: member.health for member in members if member.health}

    def job(what: str, name: str, recovering: Iterable[str]) -> JobProgress:
        states = [state for node in recovering if (state := answers[node]["recovery"])["active"]]
        done, total = sum(state["finished"] for state in states), sum(state["total"] for state in states)
        return JobProgress(what, name, 0, "objects", done, total)

    for name, health in answers.items():
        if health.get("drain") == "running":
            yield f"drain-{name}", job(f"drain of {name}", name, answers)
        if path := health.get("draining_disk"):
            yield f"disk-drain-{name}", job(f"drain of disk {path}", name, [name])
    for key, what in unfinished_moves(answers).items():
        yield key, job(what, "the cluster", answers)


def _answers(facts: Facts) -> Iterator[tuple[str, dict[str, Any]]]:  # Any: as in Member
    return ((member.name, member.health) for member in facts.members if member.health)


def worth_asking(members: Sequence[Member]) -> list[str]:
    """Further sheep to ask when none of these serves: a sheep that is joining cannot tell whether the cluster runs."""
    answers = [member.health for member in members if member.health]
    if any(health["serving"] for health in answers):
        return []
    asked = {member.name for member in members}
    awaited = (name for health in answers if not health.get("admitted", True) for name in health["awaited"])
    return [name for name in dict.fromkeys(awaited) if name not in asked]


def with_awaited(members: Sequence[Member], awaited: Sequence[Member]) -> list[Member]:
    """Adds the nodes that ``worth_asking`` has named: those that serve, or else all that answer."""
    return [*members, *(serving(awaited) or (one for one in awaited if one.health is not None))]


def down_nodes(members: Sequence[Member]) -> list[str]:
    """The nodes that do not answer, or that are awaited and have not answered."""
    running = {one.name for one in members if one.health is not None}
    awaited = (name for one in members for name in (one.health or {}).get("awaited", ()))
    return [name for name in dict.fromkeys([*(one.name for one in members), *awaited]) if name not in running]


def worth_counting(members: Sequence[Member]) -> bool:
    """Whether to take a census. It would wait for a silent member again, and the cluster is degraded anyway then."""
    return all(member.health is not None and not member.health.get("unreachable") for member in members)


def serving(members: Sequence[Member]) -> list[Member]:
    """The members that serve reads and writes."""
    return [member for member in members if member.health and member.health["serving"]]


def _status(facts: Facts) -> Iterator[Problem]:
    running = bool(serving(facts.members))
    outside = DEGRADED if running else BROKEN
    if _lacks_quorum(facts):
        raft = any(health.get("driver_name") == "raft" for _, health in _answers(facts))
        abstaining = sorted(name for name, health in _answers(facts) if health.get("abstains"))
        yield Cause(BROKEN, "waiting", *quorum_finding(down_nodes(facts.members), abstaining, raft=raft))
        return
    # An admitted member knows which nodes the cluster waits for. A joining node knows only its own past epochs.
    for name, health in sorted(_answers(facts), key=lambda answer: not answer[1].get("admitted", True)):
        if health["serving"]:
            continue
        if health.get("excluded"):
            text = f"{name} has left the cluster, because its data path was broken"
            if health["unreachable"]:
                text += f"; it cannot reach {_named(health['unreachable'])}"
            advice = "check the network and the firewalls; the node rejoins automatically"
            yield Problem(outside, "outside", text, advice)
        elif not running and (disks := awaited_disks(health, dict(_answers(facts)))):
            advice = f"bring them back; {IF_LOST}"
            if "in_s" in (resume := health.get("resume", {})):
                advice = waiting_advice(resume)
            elif "obstacle" in resume:
                advice += f". The cluster cannot resume automatically: {resume['obstacle']}"
            yield Problem(BROKEN, "waiting", f"the cluster waits for the disks of {', '.join(disks)}", advice)
            return
        elif health["awaited"] and not running:
            down = [node for node in health["awaited"] if node in down_nodes(facts.members)]
            advice = waiting_advice(health.get("resume", {}))
            if not down or not health.get("admitted", True):
                advice = f"start those that are down; 'dog cluster driver -a {name}' shows the state of the driver"
            yield Problem(BROKEN, "waiting", f"the cluster waits for {', '.join(down or health['awaited'])}", advice)
            return
        elif health["status"] == "WAIT" and not health["epoch"] and not running:
            yield _without_cluster(facts, name, health)
            return
        else:
            advice = f"it rejoins automatically if it can; 'dog cluster driver -a {name}' shows its view of the cluster"
            yield Problem(outside, "outside", f"{name} is not a cluster member at the moment", advice)


def _lacks_quorum(facts: Facts) -> bool:
    """Whether nodes of a formatted cluster answer, but none has a working session with the cluster driver."""
    answers = [health for _, health in _answers(facts) if not health.get("excluded")]
    return any(health["epoch"] for health in answers) and not any(
        health["serving"] or (health.get("admitted", True) and health.get("driver", {}).get("state") != "no quorum")
        for health in answers
    )


def _without_cluster(facts: Facts, name: str, health: Mapping[str, Any]) -> Problem:  # Any: as in Member
    """The problem of a node without an epoch. Formatting would be fatal if it has merely not found its cluster."""
    advice = f"check that the other hosts run and that it can reach them; 'dog cluster driver -a {name}' has details"
    if former := [node for node, its in _answers(facts) if its.get("was_member")]:
        return Problem(BROKEN, "outside", f"{former[0]} has an empty directory and has not found its cluster", advice)
    if not health.get("admitted", True):
        return Problem(BROKEN, "outside", f"{name} has not joined a cluster yet", advice)
    return Problem(BROKEN, "unformatted", "the cluster is not formatted", "dog cluster format")


def _named(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more


def _data_path(facts: Facts) -> Iterator[Problem]:
    yield from (Problem(DEGRADED, "network", *finding) for finding in path_findings(dict(_answers(facts))))
    silent = {member.name for member in facts.members if member.health is None}
    for name, health in _answers(facts):
        if not health["serving"]:
            continue
        if health.get("unreachable"):
            text = f"{name} cannot reach {_named(health['unreachable'])} on the data path, and I/O waits"
            advice = "check the network and the firewalls; the cluster removes unreachable hosts automatically"
            kind = Consequence if silent.issuperset(health["unreachable"]) else Problem
            yield kind(DEGRADED, "network", text, advice)
        elif health.get("stuck_s", 0) > STUCK_S:
            text = f"{name}: requests have been waiting for {duration_text(health['stuck_s'])}"
            advice = "look for a slow disk or network; the log of that sheep has details"
            yield (Consequence if silent else Problem)(DEGRADED, "stuck", text, advice)


def _slow(facts: Facts) -> Iterator[Problem]:
    seen = [(*slowness, name) for _, health in _answers(facts) for name, slowness in health.get("slow", {}).items()]
    worst = {name: (kind, its_s, usual_s) for kind, its_s, usual_s, name in sorted(seen, key=lambda one: one[1])}
    texts = {name: slowness_text(*one) for name, one in worst.items()}
    texts |= {name: text for _, health in _answers(facts) for name, text in health.get("symptoms", {}).items()}
    sick = _sick(facts)
    for name in sorted(texts.keys() - sick.keys())[:NAMED_MAX]:
        advice = f"check its disks, CPU and network; 'dog node drain {name}' empties it"
        yield Problem(HEALTHY, "slow", f"{name} is slow: {texts[name]}", advice)
    unable = {name: why for _, health in _answers(facts) for name, why in health.get("serving_on", {}).items()}
    for name in sorted(unable.keys() - sick.keys())[:NAMED_MAX]:
        advice = f"it steps aside when that changes; 'dog cluster sick-hosts --auto {name}' withdraws the request"
        yield Problem(HEALTHY, "slow", f"{name} is to step aside, but serves on: {unable[name]}", advice)
    for name, why in sorted(sick.items()):
        advice = f"repair it, and it returns by itself; 'dog cluster sick-hosts --serve {name}' makes it serve now"
        yield Cause(DEGRADED, "sick", f"{name} has stepped aside, and serves no replicas{why and ': '}{why}", advice)


def _sick(facts: Facts) -> dict[str, str]:
    """The members that have stepped aside, and why."""
    told = sorted(pair for member in serving(facts.members) for pair in (member.health or {}).get("sick", {}).items())
    return {name: why for name, why in told if any(member.name == name for member in facts.members)}


def _replicas(facts: Facts) -> Iterator[Problem]:
    for name, health in _answers(facts):
        if count := health.get("divergent"):
            text = f"{name}: the replicas of {plural(count, 'object')} may differ"
            advice = "the cluster resyncs them automatically; if this persists, start the nodes that are down"
            yield Problem(DEGRADED, "replicas", text, advice)
        if count := health.get("damaged"):
            text = f"{name}: the scrub cannot repair {plural(count, 'damaged replica')}"
            advice = f"'dog node scrub status -a {name}' lists the objects, and 'dog cluster check' names the volumes"
            yield Problem(DEGRADED, "damaged", text, advice)


def _members(facts: Facts) -> Iterator[Problem]:
    for member in facts.members:
        if member.health is None:
            advice = "check the host; if the cluster removes it, the other nodes rebuild its replicas"
            why = f": {member.why}" if member.why else ""
            kind = Consequence if _lacks_quorum(facts) else Cause
            yield kind(DEGRADED, "silent", f"{member.name} does not answer{why}", advice)
        elif not member.health and member.why:
            yield Problem(HEALTHY, "unknown", f"{member.name} was not queried: {member.why}")
        elif not member.health:
            yield Problem(HEALTHY, "unknown", f"{member.name} runs a release that does not report its health")


def missed(facts: Facts) -> list[tuple[str, int]]:
    """The entries of ``facts.gone`` that no operator has removed."""
    removed = {name for member in serving(facts.members) for name in (member.health or {}).get("removed", ())}
    return [one for one in facts.gone if one[0] not in removed]


def _lacks_data(facts: Facts) -> bool:
    """Whether a disk or host that is away may have the only copy of data. No advice gives one up then."""
    return bool(
        not serving(facts.members)
        or facts.unread
        or (facts.census is not None and facts.census.objects.unreadable)
        or any(health.get("guests_wait") for _, health in _answers(facts))
    )


def _if_lost(facts: Facts, name: str) -> str:
    return IF_LOST if _lacks_data(facts) else f"if it is permanently lost: dog node remove --lost {name}"


def _gone(facts: Facts) -> Iterator[Problem]:
    expected = _maintenance(facts).keys() | _waits(facts).keys()
    for name, when in [one for one in missed(facts) if one[0] not in expected][:NAMED_MAX]:
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(when))
        advice = f"restart it; {_if_lost(facts, name)}"
        yield _down(facts, name)(HEALTHY, "gone", f"{name} has been down since {since}", advice)


def _down(facts: Facts, name: str) -> type[Problem]:
    """The class of the problem that a node is down: a consequence if it was refused at its start, else a cause."""
    return Consequence if any(name in health.get("refused", ()) for _, health in _answers(facts)) else Cause


def _absent(facts: Facts) -> set[str]:
    return {name for name, _ in missed(facts)} | _waits(facts).keys() | _sick(facts).keys()


def _volumes(facts: Facts) -> Iterator[Problem]:
    yield from (Problem(BROKEN, "unavailable", *one) for one in waiting_findings(dict(_answers(facts)).values()))
    for state, advice in (
        ("unavailable", "bring back {away}"),
        ("lost", "restore it from a backup, or delete it"),
    ):
        vdis = [vdi for vdi in facts.unread if vdi.state == state]
        if vdis:
            away = ", ".join(dict.fromkeys(node for vdi in vdis for node in vdi.away))
            text = f"the cluster cannot read {_named([fsdecode(vdi.name) for vdi in vdis])}: {state}"
            yield (Consequence if away else Problem)(BROKEN, state, text, advice.format(away=away))
    needs = facts.census.widths if facts.census is not None and facts.census.counted else facts.needs
    short = {zones: count for zones, count in needs.items() if zones > facts.zones}
    if short and facts.zones:
        count, zones = sum(short.values()), max(short)
        what = plural(count, "volume or snapshot has", "volumes and snapshots have")
        text = f"{what} too few replicas: {zones} zones are needed, and the cluster has {facts.zones}"
        kind = Consequence if facts.zones + len(_absent(facts)) >= zones else Problem
        yield kind(DEGRADED, "copies", text, "start sheep on more hosts")


def _recovery(facts: Facts) -> Iterator[Problem]:
    states = [health["recovery"] for _, health in _answers(facts)]
    active = [state for state in states if state["active"] and not state.get("awaited")]
    if active:
        size = max(state["object_bytes"] for state in active)
        finished, total = sum(state["finished"] for state in active), sum(state["total"] for state in active)
        left = total - finished
        text = f"recovery: {finished} of {plural(total, 'object')} copied"
        if received := sum(state.get("received_bytes", 0) for state in active):
            text += f", {format_size(received)} transferred"
        text += f", at most {format_size(left * size)} left"
        if facts.speed and left:
            text += f", about {duration_text(left / facts.speed)}"
        if standby := sorted({name for name, its in _answers(facts) if its.get("standby")} - _sick(facts).keys()):
            text += f"; {_named(standby)} will serve replicas after catching up"
        advice = NO_ACTION
        if paused := [name for name, health in _answers(facts) if health["recovery"].get("paused")]:
            text += f"; it pauses, because a disk of {_named(paused)} is nearly full"
            advice = "add disks or hosts, delete snapshots, or cancel the move or drain with --cancel"
        elif paused := [name for name, health in _answers(facts) if health.get("no_room")]:
            text += f"; it waits, because {_named(paused)} has no space for the missing data"
            advice = "free space there, or add disks or hosts"
        yield (Problem if paused else Consequence)(DEGRADED, "recovery", text, advice)
    elif any(state["unfinished"] and not state.get("awaited") for state in states):
        if any(state["disabled"] for state in states):
            text, advice = "recovery is disabled, and replicas are missing", "dog cluster recover enable"
            yield Problem(DEGRADED, "missing", text, advice)
        elif gaps := sorted(health["gap"] for _, health in _answers(facts) if health.get("gap")):
            text = f"recovery waits for an absent disk or host, because {gaps[0]}"
            yield Consequence(DEGRADED, "missing", text, "bring back the absent disks and hosts")
        else:
            advice = "start the nodes that are down; 'dog cluster check' names the volumes"
            yield Consequence(DEGRADED, "missing", "some objects are missing, and no member has them", advice)


def _maintenance(facts: Facts) -> dict[str, float]:
    """Node -> seconds until its maintenance expires. The oldest member decides that, but most members agree with it."""
    times: dict[str, list[float]] = {}
    for member in serving(facts.members):
        for name, left_s in (member.health or {}).get("maintenance", {}).items():
            times.setdefault(name, []).append(left_s)
    return {name: median_high(its) for name, its in times.items()}


def _waits(facts: Facts) -> dict[str, float]:
    """Absent node -> seconds until the cluster rebuilds its data."""
    waits = {name: s for _, health in _answers(facts) for name, s in health["recovery"].get("awaited", {}).items()}
    return {name: waits[name] for name in sorted(waits.keys() - _sick(facts).keys())}


def _awaited(facts: Facts) -> Iterator[Problem]:
    maintenance, waits = _maintenance(facts), _waits(facts)
    present = {member.name for member in facts.members}
    for name, left_s in sorted((waits | maintenance).items()):
        off, left = f"'dog node maintenance {name} off'", duration_text(max(left_s, 0))
        if name in waits and name in lacking_nodes(dict(_answers(facts))):
            continue
        if name in waits:
            why = "is down for maintenance" if name in maintenance else "is down"
            text = f"{name} {why}, and the cluster waits {left} more before it rebuilds its data"
            advice = f"start it; {off} starts the rebuild now; {_if_lost(facts, name)}"
            yield _down(facts, name)(DEGRADED, "absent", text, advice)
        else:
            text = f"{name} is {'' if name in present else 'down and '}in maintenance for {left} more"
            yield Problem(HEALTHY, "maintenance", text, f"{off} ends that")


def _lacking(facts: Facts) -> Iterator[Problem]:
    severity = DEGRADED if serving(facts.members) else BROKEN
    for text, advice in lacking_findings(
        dict(_answers(facts)), _waits(facts), duration_text, needed=_lacks_data(facts)
    ):
        yield Cause(severity, "disk", text, advice)
    for text, advice in unit_notices(dict(_answers(facts))):
        yield Problem(HEALTHY, "service", text, advice)


def _drains(facts: Facts) -> Iterator[Problem]:
    return (Problem(HEALTHY, "drain", *finding) for finding in drain_notices(dict(_answers(facts))))


def _classes(facts: Facts) -> Iterator[Problem]:
    for text, advice in class_findings(dict(_answers(facts))):
        yield Problem(DEGRADED, "class", text, advice)


def _stores(facts: Facts) -> Iterator[Problem]:
    for text, advice in damage_findings(dict(_answers(facts))):
        yield Problem(DEGRADED, "damaged", text, advice)
    for text, advice in filesystem_notices(dict(_answers(facts))):
        yield Problem(HEALTHY, "filesystem", text, advice)


def _jobs(facts: Facts) -> Iterator[Problem]:
    for needed, text, advice in job_findings(health for _, health in _answers(facts)):
        yield Problem(DEGRADED if needed else HEALTHY, "job", text, advice)


def _tenants(facts: Facts) -> Iterator[Problem]:
    return map(Problem._make, tenant_findings(health for _, health in _answers(facts)))


def _modules(facts: Facts) -> Iterator[Problem]:
    told = (tuple(one[:3]) for _, health in _answers(facts) for one in health.get("findings", ()))
    for text, advice, notice in dict.fromkeys(told):
        yield Problem(HEALTHY if notice else DEGRADED, "module", text, advice)


def duration_text(seconds: float) -> str:
    """In seconds, minutes or hours, whichever reads best."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"


def _disks(facts: Facts) -> Iterator[Problem]:
    for name, health in _answers(facts):
        hardware = hardware_of(health)
        yield from (Problem(DEGRADED, "disk", *one) for one in failed_disks(name, health, needed=_lacks_data(facts)))
        for path, (size, free) in health["disks"].items():
            if free * 100 < size * FREE_PERCENT_MIN:
                its = health.get("disk_classes", {}).get(path)
                disk = f"{path} of class {its}" if its in health.get("class_zones", ()) else path
                text = f"{name}: disk {disk} is {100 - free * 100 // max(size, 1)} % full, {format_size(free)} left"
                text += f"; it is {hardware[path]}" if path in hardware else ""
                advice = "add disks or hosts, or delete snapshots"
                if count := health.get("trashed"):
                    advice = f"'dog vdi trash purge' frees the space of {plural(count, 'deleted volume')}; or {advice}"
                yield Problem(DEGRADED, "space", text, advice)


def _shortages(facts: Facts) -> Iterator[Problem]:
    for text, advice in shortage_findings(dict(_answers(facts))):
        yield Problem(DEGRADED, "resources", text, advice)


def _refused(facts: Facts) -> Iterator[Problem]:
    for text, advice in refused_hosts(health for _, health in _answers(facts)):
        yield Cause(DEGRADED, "disk", text, advice)


def _voters(facts: Facts) -> Iterator[Problem]:
    """The problems with the voters of a Raft cluster."""
    said = [health["driver"] for _, health in _answers(facts) if health.get("driver", {}).get("voters")]
    if not said:
        return
    living = sorted(words["answers_at"] for words in said if words.get("answers_at"))
    zones = {one.get("driver", {}).get("answers_at"): one["zone"] for _, one in _answers(facts) if "zone" in one}
    zones.pop(None, None)
    electorate = Electorate(tuple(said[0]["voters"].split(",")), tuple(living), zones)
    lost = [voter for voter in electorate.voters if voter not in living]
    change = electorate.next_change()
    if lost and len(said) == len(facts.members):
        advice = "restart it"
        if host_of(lost[0]) in map(host_of, _maintenance(facts)):
            advice = "its host is in maintenance; start it before you take another host down"
        elif change is not None:
            advice += f"; if it is permanently lost: dog cluster replace-voter {change[0]} {change[1]}"
        kind = Consequence if host_of(lost[0]) in map(host_of, _absent(facts)) else Problem
        yield kind(DEGRADED, "voter", f"the raft voter {lost[0]} is down", advice)
    elif move := _vote_of_sick(facts, electorate):
        text = f"the raft voter {move[0]} is on a sick host, which the quorum needs if another voter fails"
        yield Problem(
            HEALTHY, "voter", text, f"if the repair takes long: dog cluster replace-voter {move[0]} {move[1]}"
        )
    elif change is not None and not electorate.losses:
        text = f"the cluster has only one raft voter, {electorate.voters[0]}, and stops if that host fails"
        yield Problem(DEGRADED, "voter", text, f"dog cluster add-voter {change[1]}, then add a third voter")
    elif electorate.losses and not lost and zones.keys() >= set(living) and len(set(zones.values())) > 1:
        yield from _zone_of_voters(electorate)


def _vote_of_sick(facts: Facts, electorate: Electorate) -> tuple[str | None, str] | None:
    """A voter that has stepped aside, and a healthy member that could take its place."""
    sick = _sick(facts)
    unfit = {health.get("driver", {}).get("answers_at") for name, health in _answers(facts) if name in sick}
    fit = tuple(address for address in electorate.living if address not in unfit)
    return Electorate(electorate.voters, fit).next_change() if unfit & set(electorate.voters) else None


def _zone_of_voters(electorate: Electorate) -> Iterator[Problem]:
    """Reports a zone that has the majority of the voters. With two zones that is unavoidable, so only a notice."""
    if (zone := electorate.decisive_zone) is None:
        return
    there = [voter for voter in electorate.voters if electorate.zones[voter] == zone]
    text = f"zone {zone} has {len(there)} of {len(electorate.voters)} raft voters, and the cluster stops if it fails"
    if len(set(electorate.zones.values())) < 3 or (change := electorate.next_change()) is None:
        yield Problem(HEALTHY, "voter", text, "only a host in a third zone can prevent that")
    else:
        command = f"replace-voter {change[0]} {change[1]}" if change[0] else f"add-voter {change[1]}"
        yield Problem(DEGRADED, "voter", text, f"dog cluster {command}, then check again")


def _certificates(facts: Facts) -> Iterator[Problem]:
    for name, health in _answers(facts):
        certificate = health.get("certificate")
        if not certificate or health["time"] < certificate["due"]:
            continue
        over = health["time"] >= certificate["ends"]
        when = time.strftime("%Y-%m-%d", time.localtime(certificate["ends"]))
        text = f"{name}: the certificate {certificate['file']} {'expired' if over else 'expires'} on {when}"
        advice = f"on that host: dog cluster certificate renew {certificate['file']}"
        yield Problem(BROKEN if over else DEGRADED, "certificate", text, advice)


def _schedules(facts: Facts) -> Iterator[Problem]:
    failing = {name: why for _, health in _answers(facts) for name, why in health.get("failing", {}).items()}
    for name, why in sorted(failing.items())[:NAMED_MAX]:
        text = f"the schedule {name} is failing: {why}"
        yield Problem(DEGRADED, "schedule", text, "the cluster retries it; 'dog vdi schedule list' shows all schedules")


def _hosts(facts: Facts) -> Iterator[Problem]:
    answers = [member for member in facts.members if member.health]
    if not answers:
        return
    slow = min(answers, key=lambda member: member.skew_s + member.skew_error_s)
    fast = max(answers, key=lambda member: member.skew_s - member.skew_error_s)
    if fast.skew_s - slow.skew_s > SKEW_S_MAX + fast.skew_error_s + slow.skew_error_s:
        text = f"the clock of {fast.name} is {fast.skew_s - slow.skew_s:.0f} s ahead of that of {slow.name}"
        yield Problem(DEGRADED, "clock", text, "synchronize both clocks with NTP")
    versions = Counter(str(health["version"]) for _, health in _answers(facts))
    if len(versions) > 1:
        text = ", ".join(f"{count} of {version}" for version, count in versions.most_common())
        advice = "upgrade all sheep to the same version"
        yield Problem(HEALTHY, "versions", f"the sheep run different versions: {text}", advice)


def _zones(facts: Facts) -> Iterator[Problem]:
    for text, advice in shared_zones({name: one["zone"] for name, one in _answers(facts) if "zone" in one}):
        yield Problem(HEALTHY, "zone", text, advice)


def _local_access(facts: Facts) -> Iterator[Problem]:
    if any(health["serving"] and health.get("local_access") == "loopback" for _, health in _answers(facts)):
        yield Problem(HEALTHY, "local-access", *LOOPBACK_NOTICE)
