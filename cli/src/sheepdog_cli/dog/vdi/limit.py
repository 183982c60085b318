"""``dog vdi limit``: the rate limits of a volume, which apply on each sheep, and how often requests were delayed."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Annotated, NamedTuple

from typer import Option, Typer

from sheepdog.errors import InvalidParameters
from sheepdog.model.rates import BURST_S_MAX, BURST_S_MIN, Rate, parse_bandwidth, parse_iops, parse_seconds, unpack_rate
from sheepdog.model.settings import LIMIT
from sheepdog_cli.dog.cluster.ask_members import ask_members
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, changing, cluster, settings
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import Session, column_width, misuse, name_bytes, name_text, pad
from sheepdog_cli.dog.vdi.common import check_there
from sheepdog_cli.dog.vdi.options import Labels, OptionalNames
from sheepdog_cli.dog.vdi.selection import chosen

app = Typer()


class Felt(NamedTuple):
    """Throttling statistics: the requests waiting now, those delayed since the sheep started, and their total delay."""

    waiting: int = 0
    delayed: int = 0
    seconds: float = 0.0


@app.command("limit", context_settings=classic("aprhT"))
def limit(
    session: Session,
    volumes: OptionalNames = None,
    iops: Annotated[str | None, Option(metavar="number", help="requests per second, or none for no limit")] = None,
    bandwidth: Annotated[
        str | None, Option(metavar="size", help="bytes per second, such as 50M, or none for no limit")
    ] = None,
    burst: Annotated[
        str | None, Option(metavar="time", help="let unused allowance accumulate for this long, such as 10s")
    ] = None,
    label: Labels = None,
    raw: Raw = False,
    as_json: Json = False,
) -> None:
    """Set or show the IOPS and bandwidth limits of a volume."""
    given = any(text is not None for text in (iops, bandwidth, burst))
    named = chosen(session, volumes, label) if volumes or label else []
    if given and not named:
        misuse("Please specify the vdi, or --label")
    with changing("the limits of vdis"):
        check_there(session, named)
        names = [name_bytes(shown) for shown in named]
        if given:
            _change(session, named, *_parsed(iops, bandwidth, burst))
            return
        known = {name: unpack_rate(text) for name, (_, text) in settings(session.call, LIMIT).items()}
    _print({name: known.get(name, Rate()) for name in names or sorted(known)}, _felt(session), raw=raw, as_json=as_json)


def _change(
    session: Session, names: Sequence[str], iops: int | None, bandwidth: int | None, burst_s: float | None
) -> None:
    for shown in names:
        try:
            cluster(session).set_limits(api_name(shown), iops=iops, bandwidth=bandwidth, burst_s=burst_s)
        except InvalidParameters as error:
            misuse(str(error) if burst_s is None else "--burst requires a limit: add --iops or --bandwidth")


def _parsed(requests: str | None, rate: str | None, burst: str | None) -> tuple[int | None, int | None, float | None]:
    """:raises Usage: a limit is invalid; the error was printed."""
    iops = bandwidth = seconds = None
    if requests is not None and (iops := parse_iops(requests)) is None:
        misuse(f"Invalid number of requests '{requests}': use a number such as 500 or 20k, or none")
    if rate is not None:
        bandwidth = parse_bandwidth(rate)
        if bandwidth is None:
            misuse(f"Invalid bandwidth '{rate}': use a rate such as 50M or 1.5 GB/s, or none")
        if 0 < bandwidth < 1024:
            misuse(f"{rate} means {bandwidth} bytes per second: type M for megabytes")
    if burst is not None:
        seconds = parse_seconds(burst)
        if seconds is None or not BURST_S_MIN <= seconds <= BURST_S_MAX:
            misuse(f"Invalid time '{burst}': use a duration such as 10s, 500ms or 2m, up to one day")
    return iops, bandwidth, seconds


def _felt(session: Session) -> defaultdict[bytes, Felt]:
    """The throttling statistics of each volume, summed over all sheep."""
    session.load_nodes()
    found: defaultdict[bytes, Felt] = defaultdict(Felt)
    for member in ask_members(session):
        for name, waits in (member.health or {}).get("limited", {}).items():
            found[name] = Felt._make(map(sum, zip(found[name], waits, strict=True)))
    return found


def _print(limits: Mapping[bytes, Rate], felt: defaultdict[bytes, Felt], *, raw: bool, as_json: bool) -> None:
    out = sys.stdout.write
    rows = [(name, rate, felt[name]) for name, rate in limits.items()]
    if as_json:
        print_json([_document(*row) for row in rows])
    elif raw:
        for name, rate, (waiting, delayed, seconds) in rows:
            out(f"{name_text(name)} {rate.iops} {rate.bandwidth} {rate.burst_s:g} {waiting} {delayed} {seconds:.3f}\n")
    elif rows:
        width = column_width(map(name_text, limits), 16)
        out(f"{'Name':{width}}  Waiting   Waited  Seconds  Limit\n")
        for name, rate, (waiting, delayed, seconds) in rows:
            out(f"{pad(name_text(name), width)}  {waiting:7} {delayed:8} {seconds:8.1f}  {rate}\n")
    else:
        out("No vdi has a limit.\n")


def _document(name: bytes, rate: Rate, felt: Felt) -> dict[str, object]:
    limits = {"iops": rate.iops or None, "bandwidth": rate.bandwidth or None, "burst": rate.burst_s}
    return {"name": os.fsdecode(name), **limits, **felt._asdict()}
