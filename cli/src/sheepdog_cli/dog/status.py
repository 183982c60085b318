"""``dog status``: health, hosts, capacity, the census, jobs and load on one screen (docs/monitoring.md).

It reads no volume. The members report what they have in memory, and the census is the one that the cluster keeps.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated

from typer import Option, Typer

from sheepdog.client import admin
from sheepdog.client.management import Client, SheepTooOld
from sheepdog.errors import SheepdogError
from sheepdog.model.census import Census
from sheepdog.model.census_health import counts_text
from sheepdog.model.health import WORDS, Facts, JobProgress, Problem, all_jobs, judge, outline, serving, worth_counting
from sheepdog.model.health_details import Detail
from sheepdog.model.host_names import HostNames
from sheepdog.model.sizes import format_size
from sheepdog.wire import commands
from sheepdog_cli.dog.cluster.ask_members import member_connection
from sheepdog_cli.dog.cluster.health import gone_nodes, zones_needed
from sheepdog_cli.dog.live.hosts import Host, hosts_of
from sheepdog_cli.dog.live.load import Load, load_text, node_loads, rate_text, report_pairs
from sheepdog_cli.dog.live.sampling import SPAN_S, Sample, Sampler
from sheepdog_cli.dog.live.screen import INTERVAL_S, Interval, Report, show
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import table
from sheepdog_cli.dog.session import Session, as_text
from sheepdog_cli.dog.terminal import columns, wrapped

HOSTS_MAX = 12  # rows; the nodes that are not simply up come first
JOBS_MAX = 5

app = Typer()


@app.command("status")
def status(
    session: Session,
    watch: Annotated[bool, Option("-w", "--watch", help="keep the screen up to date")] = False,
    interval_s: Interval = INTERVAL_S,
    as_json: Json = False,
) -> None:
    """Show health, hosts, capacity, objects, jobs and load on one screen."""
    sampler, examiner = Sampler(session, Detail.LOADS, min(interval_s, SPAN_S)), Examiner(session)

    def make() -> Report:
        sample = sampler.sample()
        return report(sample, examiner.facts(sample))

    show(make, watch=watch, interval_s=interval_s, as_json=as_json)


class Examiner:
    """Adds to a sample what only a serving node knows."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._view: object = None
        self._gone: Sequence[tuple[str, int]] = ()  # in that view

    def facts(self, sample: Sample) -> Facts:
        """The facts that are available; the others are left out. A missing census is reported as a problem."""
        facts, running = Facts(members=sample.members), serving(sample.members)
        if not running:
            return facts
        facts.zones = len({node.zone for node in sample.nodes if node.vnodes})
        facts.speed = sum(
            max(after["recovery"]["finished"] - before["recovery"]["finished"], 0) / span_s
            for _, before, after, span_s in report_pairs(sample, "recovery")
        )
        try:
            with member_connection(self._session, running[0].name) as connection:
                self._ask(connection.request, sample, facts, (running[0].health or {})["epoch"])
        except SheepdogError as error:
            facts.census = Census(reason=f"{running[0].name} has not reported the census: {error}")
        return facts

    def _ask(self, call: admin.Call, sample: Sample, facts: Facts, epoch: int) -> None:
        if (view := (epoch, sample.nodes)) != self._view:
            self._gone, self._view = gone_nodes(call, epoch, sample.nodes, sample.mode), view
        facts.gone = self._gone
        if worth_counting(sample.members):
            with suppress(SheepTooOld):
                facts.census = Census.unpack(Client(call).send_command(commands.Census(fresh=False)))
            if facts.census is None:
                facts.needs = zones_needed(call)


def report(sample: Sample, facts: Facts) -> Report:
    """The screen and the document."""
    names, problems, jobs = sample.names, judge(facts), all_jobs(sample.members)
    hosts, loads = hosts_of(sample, facts), node_loads(sample)
    state, total = WORDS[max((problem.severity for problem in problems), default=0)], Load(loads.values())
    census = facts.census if facts.census is not None and facts.census.counted and not facts.census.silent else None
    states = Counter(host.state for host in hosts)
    sections = {
        "Health": [f"{state} at {time.strftime('%H:%M:%S')}", *_problem_lines(problems, names)],
        "Nodes": [", ".join(f"{count} {word}" for word, count in sorted(states.items(), reverse=True))],
        "Capacity": [_capacity_text(hosts, names)],
        "Objects": [counts_text(census.objects) if census else "not counted at present"],
        "Load": [load_text(total) if loads else "not measured at present"],
        "Jobs": _job_lines(jobs, names),
    }
    lines = [f"{'' if at else title:10}{line}" for title, its in sections.items() for at, line in enumerate(its)]
    width = columns()
    lines = [part for line in lines for part in wrapped(as_text(line), width)]
    document: dict[str, object] = {
        "time": time.time(),
        "state": state,
        "problems": [problem._asdict() for problem in problems],
        "epoch": max((member.health["epoch"] for member in sample.members if member.health), default=0),
        "nodes": [
            asdict(host) | {"load": loads[host.name].document() if host.name in loads else None} for host in hosts
        ],
        "size_bytes": sum(host.size_bytes for host in hosts),
        "used_bytes": sum(host.used_bytes for host in hosts),
        "objects": asdict(census.objects) if census else None,
        "load": total.document() if loads else None,
        "jobs": [{**job._asdict(), "id": number} for number, job in jobs.items()],
    }
    return Report([*lines, "", *_host_lines(hosts, loads, names)], document)


def _problem_lines(problems: Sequence[Problem], names: HostNames) -> Iterator[str]:
    """The advice keeps its addresses, with which its commands work on any host."""
    for finding in outline(problems):
        yield f"{'-*!'[finding.severity]} {names.within(finding.text)}"
        yield from (f"  - {names.within(consequence)}" for consequence in finding.consequences)
        if finding.severity and finding.advice:
            yield f"    {finding.advice}"


def _capacity_text(hosts: Sequence[Host], names: HostNames) -> str:
    size, used = sum(host.size_bytes for host in hosts), sum(host.used_bytes for host in hosts)
    if not size:
        return "no node reports a disk"
    fullest = max(hosts, key=lambda host: host.fill)
    where = " on the nodes that answer" * any(host.state in ("down", "silent") for host in hosts)
    return (
        f"{format_size(used)} of {format_size(size)} raw used{where}; "
        f"fullest disk {fullest.fill * 100:.0f} % ({names.node(fullest.name)})"
    )


def _job_lines(jobs: Mapping[str, JobProgress], names: HostNames) -> list[str]:
    lines = []
    for job in list(jobs.values())[:JOBS_MAX]:
        share = f", {100 * job.done // job.total} %" if job.total else ""
        waits = f", {job.state}: {job.reason}" if job.reason and job.reason not in job.what else ""
        lines.append(names.within(f"{job.what} ({job.who}){share}{waits}"))
    if len(jobs) > JOBS_MAX:
        lines.append(f"and {len(jobs) - JOBS_MAX} more; 'dog cluster jobs' lists all")
    return lines or ["none"]


def _host_lines(hosts: Sequence[Host], loads: Mapping[str, Load], names: HostNames) -> list[str]:
    rows = [("Host", "Zone", "Used", "Size", "Requests/s", "State")]
    for host in sorted(hosts, key=lambda host: (host.state == "up", not host.notes))[:HOSTS_MAX]:
        space = map(format_size, (host.used_bytes, host.size_bytes)) if host.size_bytes else ("-", "-")
        zone = "-" if host.zone is None else names.zone(host.zone)
        rate = rate_text(loads[host.name].total.requests) if host.name in loads else "-"
        used, size = space
        rows.append((names.node(host.name), zone, used, size, rate, ", ".join([host.state, *host.notes])))
    more = [f"and {len(hosts) - HOSTS_MAX} more; 'dog node states' lists all"] * (len(hosts) > HOSTS_MAX)
    return table(rows, "<<>>><") + more
