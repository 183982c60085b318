"""``dog node recovery``: shows the nodes in recovery, and throttles them."""

from __future__ import annotations

import sys
import time
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client import admin
from sheepdog.model.node import Node
from sheepdog.wire.opcodes import Op
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import Progress, print_json
from sheepdog_cli.dog.session import EXIT_DAEMON_REFUSED, EXIT_USAGE, Session, complain, ending, fail
from sheepdog_cli.sizes import parse_decimal

STATE_BYTES = 24
POLL_S = 1.0
PREPARING, RECOVERING, NOTIFYING = 0, 1, 2
HEADING = "Nodes In Recovery:\n  Id   Host:Port         V-Nodes       Zone       Progress\n"

app = Typer(
    name="recovery",
    help="Show or throttle recovery.",
    context_settings=classic("aphPrT", synopsis="[<max> <interval>]"),
)


@app.callback(invoke_without_command=True)
@app.command("info")
def info(
    session: Session,
    progress: Annotated[bool, Option("-P", "--progress", help="show the progress of the node's recovery")] = False,
    raw: Raw = False,
    as_json: Json = False,
) -> None:
    """Show the nodes in recovery (default)."""
    session.load_nodes()
    if progress:
        _follow(session)
    else:
        _info(session, raw=raw, as_json=as_json)


def _state(session: Session, node: Node | None = None) -> admin.RecoveryState:
    with ending(None):
        response = admin.expect(session.call(Op.STAT_RECOVERY, node=node, data_length=STATE_BYTES))
        return admin.unpack_recovery_state(response.body)


def _info(session: Session, *, raw: bool, as_json: bool) -> None:
    out = sys.stdout.write
    if not (raw or as_json):
        out(HEADING)
    documents = []
    for number, node in enumerate(session.nodes):
        state = _state(session, node)
        if not state.in_recovery:
            continue
        if as_json:
            documents.append(
                {
                    "id": number,
                    "host": node.id.host,
                    "port": node.id.port,
                    "phase": ("preparing", "recovering", "notifying")[min(state.phase, NOTIFYING)],
                    "finished": state.finished,
                    "total": state.total,
                }
            )
        elif raw:
            out(f"{number} {node.id.text} {node.vnodes} {node.zone} {state.finished} {state.total}\n")
        else:
            percent = state.finished * 100 / state.total if state.total else 0.0
            out(f"{number:4d}   {node.id.text:<20}{node.vnodes:5d}{node.zone:11d}{percent:11.1f}%\n")
    if as_json:
        print_json(documents)


def _follow(session: Session) -> None:
    out = sys.stdout
    progress: Progress | None = None
    shown = ""
    while True:
        state = _state(session)
        if not state.in_recovery:
            break
        text = ""
        if state.phase == PREPARING:
            text = "\rpreparing a checked object list..."
        elif state.phase == NOTIFYING:
            text = "\rnotifying a completion of recovery..."
        else:
            if progress is None or progress.total != state.total:
                progress = Progress(state.total, count=True)
            progress.set(state.finished)
        if text and text != shown and out.isatty():
            out.write(text)
            out.flush()
        shown = text or shown
        time.sleep(POLL_S)
    if progress is not None and progress.done != progress.total:
        progress.set(progress.total)
    elif shown and out.isatty():
        out.write("\n")


@app.command("set-throttle")
def set_throttle(
    session: Session,
    count_text: Annotated[str | None, Argument(metavar="<max>")] = None,
    interval_text: Annotated[str | None, Argument(metavar="<interval>")] = None,
) -> None:
    """Throttle recovery."""
    session.load_nodes()
    if count_text is None or interval_text is None:
        shown = [text if text is not None else "(null)" for text in (count_text, interval_text)]
        fail(f"Invalid interval max ({shown[0]}), interval ({shown[1]})", EXIT_USAGE)
    count = parse_decimal(count_text, 0, (1 << 32) - 1)
    if count is None:
        fail(f"Invalid max ({count_text})", EXIT_USAGE)
    interval = parse_decimal(interval_text, 0, (1 << 63) - 1)
    if interval is None:
        fail(f"Invalid interval ({interval_text})", EXIT_USAGE)
    if (count == 0) != (interval == 0):
        fail(f"Invalid interval max ({count_text}), interval ({interval_text})", EXIT_USAGE)
    throttle = admin.RecoveryThrottle(count, interval, count > 0)
    session.demand(
        Op.SET_RECOVERY, "Failed to execute request", EXIT_DAEMON_REFUSED, body=admin.pack_throttle(throttle)
    )


@app.command("get-throttle")
def get_throttle(session: Session, as_json: Json = False) -> None:
    """Show the throttle."""
    session.load_nodes()
    with ending("Failed to execute request", EXIT_DAEMON_REFUSED):
        throttle = admin.unpack_throttle(admin.expect(session.call(Op.GET_RECOVERY, data_length=STATE_BYTES)).body)
    if as_json:
        print_json({"max": throttle.max_exec_count, "interval_ms": throttle.interval_ms, "on": throttle.on})
        return
    complain(f"max ({throttle.max_exec_count}), interval ({throttle.interval_ms})")
