"""``dog cluster health``: reports problems, their severity and their remedies. The exit code is the severity."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict

from typer import Typer

from sheepdog.client import admin
from sheepdog.client.management import ObjectCounts, SheepTooOld
from sheepdog.client.volume import ObjectReadError
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.census_health import VOLUMES_STALL, counts_text
from sheepdog.model.health import BROKEN, WORDS, Facts, Member, Problem, judge, outline, serving, worth_counting
from sheepdog.model.host_names import HostNames
from sheepdog.model.node import Node, VnodeMode
from sheepdog_cli.dog import management
from sheepdog_cli.dog.cluster.ask_members import ask_awaited, ask_members
from sheepdog_cli.dog.cluster.options import Watch
from sheepdog_cli.dog.cluster.volume_ages import Age, ages, print_ages
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.names import NO_NAMES, shown_names
from sheepdog_cli.dog.node.health import health
from sheepdog_cli.dog.options import Json, Raw, Verbose
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, as_text, ending
from sheepdog_cli.dog.terminal import columns, wrapped
from sheepdog_cli.dog.vdi.walk import absent, walk
from sheepdog_cli.reach import with_timeout

SPEED_S = 1.0  # between the two samples that measure the speed of recovery
WATCH_S = 2.0
STALL_S = 20.0  # for each answer of the contacted sheep; a census takes up to 12 s

app = Typer()


@app.command("health", context_settings=classic("aprhvTw"))
def report(
    session: Session, watch: Watch = False, raw: Raw = False, verbose: Verbose = False, as_json: Json = False
) -> None:
    """Report problems and remedies; exit code 0 healthy, 1 degraded, 2 broken."""
    session.connect = with_timeout(session.connect, STALL_S)
    session.load_nodes()
    shown: list[Problem] | None = None
    while True:
        facts = _learn(session)
        problems = judge(facts)
        severity = max((problem.severity for problem in problems), default=0)
        if problems != shown:
            found = ages(session) if facts.zones else []  # else the contacted sheep does not serve
            if as_json:
                _print_json(facts, problems, WORDS[severity], found)
            else:
                _print(
                    facts, problems, WORDS[severity], NO_NAMES if raw else shown_names(session), watch=watch, raw=raw
                )
                print_ages(found, raw=raw, verbose=verbose)
            sys.stdout.flush()
        if not watch:
            raise Quit(severity)
        shown = problems
        time.sleep(WATCH_S)
        session.load_nodes()


def _print_json(facts: Facts, problems: Sequence[Problem], state: str, found: Sequence[Age]) -> None:
    document: dict[str, object] = {"state": state, "problems": [one._asdict() for one in problems]}
    if facts.census is not None and facts.census.counted:
        document["objects"] = asdict(facts.census.objects)
    if found:
        document["volumes"] = [age.document(time.time()) for age in found]
    print_json(document | {"nodes": {member.name: member.health for member in facts.members}})


def _print(facts: Facts, problems: Sequence[Problem], state: str, names: HostNames, *, watch: bool, raw: bool) -> None:
    out = sys.stdout.write
    if raw:
        out(f"{state}\n")
        for problem in problems:
            out(f"{problem.severity} {problem.about} {as_text(problem.text)}\n")
        return
    when = time.strftime("%H:%M:%S ") if watch else ""
    out(f"{when}The cluster is {state}.\n")
    lines = []
    for finding in outline(problems):
        lines.append(f"{' *!'[finding.severity]} {names.within(finding.text)}")
        lines += [f"    - {names.within(consequence)}" for consequence in finding.consequences]
        if finding.advice:
            lines.append(f"      {finding.advice}")
    counts = facts.census.objects if facts.census is not None and not facts.census.silent else ObjectCounts()
    if counts.complete != counts.total:
        lines.append(f"  census: {counts_text(counts)}")
    width = columns()
    sys.stdout.writelines(f"{part}\n" for line in lines for part in wrapped(as_text(line), width))


# ---- collecting the facts


def _learn(session: Session) -> Facts:
    """:raises Quit: the contacted sheep does not answer; the error was printed."""
    members = ask_members(session)
    facts = Facts(members=members)
    if not serving(members):
        return Facts(members=ask_awaited(session, members))
    if not all(member.health["serving"] for member in members if member.health) and not _serves(session):
        return facts  # a joining sheep knows no more, and its reads would block
    started = time.monotonic()
    facts.zones = len({node.zone for node in session.nodes if node.vnodes})
    unread: dict[int, ObjectReadError] = {}
    try:
        facts.gone = gone_nodes(session.call, session.epoch, session.nodes, session.mode)
        facts.needs = zones_needed(session.call)
        if facts.gone:
            for _ in walk(session, unread=unread):
                pass
        facts.unread = absent(session, unread)
        if worth_counting(members):
            with suppress(SheepTooOld):
                facts.census = management.cluster(session).census("none")
    except TransportError, RequestError, Quit:
        return _without_volumes(session)
    if any(member.health and member.health["recovery"]["active"] for member in members):
        time.sleep(max(0.0, SPEED_S - (time.monotonic() - started)))
        before = _copied(members)
        facts.members = ask_members(session)
        facts.speed = max(0.0, _copied(facts.members) - before) / (time.monotonic() - started)
    return facts


def _without_volumes(session: Session) -> Facts:
    """The members' new reports, after a request has failed or stalled. The quorum may have been lost meanwhile.

    :raises Quit: the contacted sheep no longer answers at all.
    """
    session.load_nodes()
    members = ask_members(session)
    if not serving(members):
        return Facts(members=ask_awaited(session, members))
    return Facts(members=members, census=VOLUMES_STALL)


def _serves(session: Session) -> bool:
    with ending(None, EXIT_SYSTEM):
        return bool(health(session).get("serving", True))


def _copied(members: Sequence[Member]) -> int:
    return sum(member.health["recovery"]["finished"] for member in members if member.health)


def zones_needed(call: admin.Call) -> Counter[int]:
    """The number of volumes and snapshots, by the number of zones that they need."""
    return Counter(state.copies for state in admin.vdi_states(call) if not state.deleted and state.copies)


def gone_nodes(call: admin.Call, epoch: int, nodes: Sequence[Node], mode: VnodeMode) -> list[tuple[str, int]]:
    """The former members, each with the time of the first epoch without it. The last to leave comes first."""
    log = admin.epoch_log(call, epoch=epoch, node_slots=len(nodes), mode=mode)
    here = {node.id.text for node in nodes}
    found: dict[str, int] = {}
    for newer, older in zip(log.entries, log.entries[1:], strict=False):
        present = {node.id.text for node in newer.nodes}
        for node in older.nodes:
            if node.id.text not in present and node.id.text not in here:
                found.setdefault(node.id.text, newer.time)
    return list(found.items())


assert len(WORDS) == BROKEN + 1
