"""``dog vdi limit``: how much guests may ask of a vdi, through each sheep; and how often they had to wait for it."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from sheepdog.client.orders import OrderRefused, change_volume_settings, settings
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model.rates import BURST_S_MAX, Rate, parse_bandwidth, parse_iops, parse_seconds, unpack_rate
from sheepdog.model.settings import LIMIT, Change
from sheepdog.wire.results import Result
from sheepdog_cli.dog.cluster.ask_members import ask_members
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import (
    EXIT_SYSTEM,
    Quit,
    Session,
    fail,
    misuse,
    name_bytes,
    name_text,
    pad,
)
from sheepdog_cli.dog.vdi.common import check_there
from sheepdog_cli.dog.vdi.selection import chosen

OPTIONS = ("iops", "bandwidth", "burst")


class Felt(NamedTuple):
    """Requests that wait now, that waited since the sheep started, and for how long together."""

    waiting: int = 0
    delayed: int = 0
    seconds: float = 0.0


def run(session: Session) -> None:
    given = any(option in session.options for option in OPTIONS)
    named = chosen(session, session.arguments) if session.arguments or "label" in session.options else []
    if given and not named:
        misuse("Please specify the vdi, or --label")
    try:
        check_there(session, named)
        names = [name_bytes(shown) for shown in named]
        if given:
            _change(session, names)
            return
        known = {name: unpack_rate(text) for name, (_, text) in settings(session.call, LIMIT).items()}
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    except (RequestError, ProtocolError) as error:
        fail(f"Failed to change the limits of vdis: {error}")
    _print(session, {name: known.get(name, Rate()) for name in names or sorted(known)}, _felt(session))


def _change(session: Session, names: Sequence[bytes]) -> None:
    """What another operator sets at the same time stays, where the options do not name it."""
    while True:
        known = settings(session.call, LIMIT)
        changes = []
        for name in names:
            version, text = known.get(name, (0, None))
            changes.append(Change(LIMIT, name, _wanted(session, unpack_rate(text) if text else Rate()).pack(), version))
        try:
            change_volume_settings(session.call, changes)
            return
        except OrderRefused as error:
            if error.result != Result.AGAIN:
                raise


def _wanted(session: Session, rate: Rate) -> Rate:
    """The rate as the options change it.

    :raises Usage: one makes no sense; said on stderr.
    """
    options = session.options
    if "iops" in options:
        iops = parse_iops(options.get("iops"))
        if iops is None:
            misuse(f"Invalid number of requests '{options.get('iops')}': use a number such as 500 or 20k, or none")
        rate = replace(rate, iops=iops)
    if "bandwidth" in options:
        bandwidth = parse_bandwidth(options.get("bandwidth"))
        if bandwidth is None:
            misuse(f"Invalid bandwidth '{options.get('bandwidth')}': use a rate such as 50M or 1.5 GB/s, or none")
        if 0 < bandwidth < 1024:
            misuse(f"{options.get('bandwidth')} means {bandwidth} bytes per second: type M for megabytes")
        rate = replace(rate, bandwidth=bandwidth)
    if "burst" in options:
        seconds = parse_seconds(options.get("burst"))
        if seconds is None or not 0.01 <= seconds <= BURST_S_MAX:
            misuse(f"Invalid time '{options.get('burst')}': use a duration such as 10s, 500ms or 2m, up to one day")
        rate = replace(rate, burst_s=seconds)
        if not rate:
            misuse("--burst requires a limit: add --iops or --bandwidth")
    return rate


def _felt(session: Session) -> Mapping[bytes, Felt]:
    """What all sheep say together."""
    session.load_nodes()
    found: dict[bytes, Felt] = defaultdict(Felt)
    for member in ask_members(session):
        for name, waits in (member.health or {}).get("limited", {}).items():
            found[name] = Felt(*map(sum, zip(found[name], waits, strict=True)))
    return found


def _print(session: Session, limits: Mapping[bytes, Rate], felt: Mapping[bytes, Felt]) -> None:
    if session.options.json:
        print_json(
            [
                {
                    "name": os.fsdecode(name),
                    "iops": rate.iops or None,
                    "bandwidth": rate.bandwidth or None,
                    "burst": rate.burst_s,
                    **felt.get(name, Felt())._asdict(),
                }
                for name, rate in limits.items()
            ]
        )
        return
    out = sys.stdout.write
    if session.options.raw:
        for name, rate in limits.items():
            waits = felt.get(name, Felt())
            numbers = (
                f"{rate.iops} {rate.bandwidth} {rate.burst_s:g} {waits.waiting} {waits.delayed} {waits.seconds:.3f}"
            )
            out(f"{name_text(name)} {numbers}\n")
        return
    if not limits:
        out("No vdi has a limit.\n")
        return
    out("Name              Waiting   Waited  Seconds  Limit\n")
    for name, rate in limits.items():
        waits = felt.get(name, Felt())
        out(f"{pad(name_text(name), 16)}  {waits.waiting:7} {waits.delayed:8} {waits.seconds:8.1f}  {rate}\n")
