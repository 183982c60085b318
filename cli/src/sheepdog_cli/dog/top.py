"""``dog top``: the busiest volumes and nodes (docs/monitoring.md)."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from enum import Enum
from typing import Annotated

from typer import Option, Typer

from sheepdog.model.health_details import Detail
from sheepdog.model.sizes import format_bytes
from sheepdog_cli.dog.live.load import Load, latency_text, load_text, node_loads, rate_text, volume_loads
from sheepdog_cli.dog.live.sampling import SPAN_S, Sample, Sampler
from sheepdog_cli.dog.live.screen import INTERVAL_S, Interval, Report, show
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import table
from sheepdog_cli.dog.session import Session, misuse

COLUMNS = ("Reads/s", "Read/s", "Latency", "Writes/s", "Write/s", "Latency", "99 % <")

app = Typer()


class Order(Enum):
    """What makes one row busier than another."""

    REQUESTS = "requests"
    BYTES = "bytes"
    LATENCY = "latency"


@app.command("top")
def top(
    session: Session,
    order: Annotated[
        Order, Option("-s", "--sort", metavar="key", help="sort by requests (default), bytes or latency")
    ] = Order.REQUESTS,
    rows: Annotated[int, Option("-n", "--rows", metavar="number", help="rows of each table (default 10)")] = 10,
    watch: Annotated[bool, Option("-w", "--watch", help="keep running, also in a pipe or with --json")] = False,
    interval_s: Interval = INTERVAL_S,
    as_json: Json = False,
) -> None:
    """Show the busiest volumes and hosts, with their latency."""
    if rows < 1:
        misuse(f"Invalid value '{rows}' for --rows: expected at least 1")
    watch = watch or (sys.stdout.isatty() and not as_json)
    sampler = Sampler(session, Detail.LOADS | Detail.VOLUME_LOADS, min(interval_s, SPAN_S) if watch else interval_s)
    show(lambda: report(sampler.sample(), order, rows), watch=watch, interval_s=interval_s, as_json=as_json)


def report(sample: Sample, order: Order, rows: int) -> Report:
    """The first rows of each table in that order."""
    names, by_node, by_volume = sample.names, node_loads(sample), volume_loads(sample)
    total, missing = Load(by_node.values()), _missing(sample, by_node)
    nodes = _busiest(by_node, order, rows)
    volumes = _busiest({name: Load(its.values()) for name, its in by_volume.items()}, order, rows)
    lines = [f"{time.strftime('%H:%M:%S')}  {load_text(total) if by_node else 'No node has measured its load.'}"]
    lines += [f"* {names.node(node)} {why}" for node, why in list(missing.items())[:rows]]
    if nodes:
        cells = [(names.node(node), *_cells(load)) for node, load in nodes.items()]
        lines += ["", *table([("Host", *COLUMNS), *cells], "<>>>>>>>")]
    if volumes:
        cells = [(name or "(other volumes)", *_cells(load)) for name, load in volumes.items()]
        lines += ["", *table([("Volume", *COLUMNS), *cells], "<>>>>>>>")]
    document: dict[str, object] = {
        "time": time.time(),
        "load": total.document(),
        "nodes": [{"name": node, "hostname": names.hostname(node), **its.document()} for node, its in nodes.items()],
        "volumes": [{"name": name, "nodes": list(by_volume[name]), **its.document()} for name, its in volumes.items()],
        "missing": missing,
    }
    return Report(lines, document)


def _busiest(loads: Mapping[str, Load], order: Order, rows: int) -> dict[str, Load]:
    def rank(name: str) -> tuple[float, str]:
        flow = loads[name].total
        return -{Order.REQUESTS: flow.requests, Order.BYTES: flow.bytes, Order.LATENCY: flow.mean_s or 0}[order], name

    return {name: loads[name] for name in sorted(loads, key=rank)[:rows]}


def _cells(load: Load) -> list[str]:
    cells = []
    for flow in (load.kinds["read"], load.kinds["write"]):
        cells += [rate_text(flow.requests), format_bytes(round(flow.bytes)), latency_text(flow.mean_s)]
    return [*cells, latency_text(load.total.tail_s)]


def _missing(sample: Sample, measured: Mapping[str, Load]) -> dict[str, str]:
    """For each node whose requests the figures lack, the reason. A request counts only when it has ended."""
    found = {}
    for member in sample.members:
        health = member.health
        if health is None:
            found[member.name] = "does not answer"
        elif "loads" not in health:
            found[member.name] = f"does not report its load: {member.why or 'it runs the original Sheepdog'}"
        elif not health["serving"]:
            found[member.name] = "does not serve requests; 'dog status' says why"
        elif health.get("stuck_s", 0) > SPAN_S:
            found[member.name] = f"has requests that have been waiting for {health['stuck_s']:.0f} s"
        elif member.name not in measured:
            found[member.name] = "is measured from the next update on"
    return found
