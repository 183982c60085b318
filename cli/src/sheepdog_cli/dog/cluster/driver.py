"""``dog cluster driver``: the state of the cluster driver, as the contacted sheep sees it."""

from __future__ import annotations

import sys
from typing import Any

from typer import Typer

from sheepdog.wire import extensions
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, decode_map, describe, ending, fail

ANSWER_BYTES_MAX = 1 << 20

app = Typer(name="driver", help="Show the state of the cluster driver.", context_settings=classic("aprhT"))


@app.callback(invoke_without_command=True)
@app.command("status")
def show_status(session: Session, raw: Raw = False, as_json: Json = False) -> None:
    """Show the state of the cluster driver (default)."""
    status = _ask(session)
    if as_json:
        print_json(status)
    else:
        for label, text in _rows(status):
            word = label.lower().replace(" ", "_")
            sys.stdout.write(f"{word} {text}\n" if raw else f"{label + ':':16}{text}\n")
    if "error" in status:
        raise Quit(EXIT_SYSTEM)


def _ask(session: Session) -> dict[str, Any]:  # Any: whatever the driver reports
    with ending(None, EXIT_SYSTEM):
        response = session.call(extensions.DRIVER_STATUS, data_length=ANSWER_BYTES_MAX)
    if response.result == Result.INVALID_PARMS:
        fail("This sheep cannot report on its cluster driver (it runs the original Sheepdog or an older release)")
    if response.result != Result.SUCCESS:
        fail(f"Failed to get the state of the cluster driver: {describe(response.result)}")
    status = decode_map(response.body)
    if status is None or not isinstance(status.get("status", {}), dict):
        fail("The sheep sent an invalid cluster driver status")
    return status


def _rows(status: dict[str, Any]) -> list[tuple[str, str]]:  # Any: as above
    members = status.get("members", ())
    rows = [("Driver", str(status.get("driver"))), ("Session", str(status.get("session")))]
    rows += [(str(key).capitalize().replace("_", " "), _text(value)) for key, value in status.get("status", {}).items()]
    rows = [(label, text) for label, text in rows if label != "Members"]
    rows.append(("Members", f"{len(members)} ({', '.join(map(str, members))})" if members else "0"))
    if "detection_s" in status:
        rows.append(("Detection", f"a dead member is out within {status['detection_s']:.1f} s"))
    if "round_trip_s" in status:
        rows.append(("Round trip", f"{status['round_trip_s'] * 1000:.1f} ms"))
    if "error" in status:
        rows.append(("Error", str(status["error"])))
    return rows


def _text(value: object) -> str:
    if value is None:
        return "none"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)
