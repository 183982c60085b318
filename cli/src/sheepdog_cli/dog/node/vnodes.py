"""``dog node vnodes set``: changes the number of virtual nodes."""

from __future__ import annotations

from typing import Annotated

from typer import Argument, Typer

from sheepdog.wire.opcodes import Op
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_DAEMON_REFUSED, EXIT_USAGE, Session, fail
from sheepdog_cli.sizes import parse_decimal

BODY_BYTES = 8  # the original sends eight; only the first four count

app = Typer(
    name="vnodes",
    help="Change the number of virtual nodes.",
    context_settings=classic("aph", synopsis="<num of vnodes>"),
)


@app.command("set")
def set_vnodes(session: Session, text: Annotated[str, Argument(metavar="<num of vnodes>")]) -> None:
    """Change the number of virtual nodes."""
    count = parse_decimal(text, 1, 65535)
    if count is None:
        fail(f"Invalid number of vnodes '{text}': must be an integer between 1 and 65535", EXIT_USAGE)
    session.demand(
        Op.SET_VNODES, "Failed to execute request", EXIT_DAEMON_REFUSED, body=count.to_bytes(BODY_BYTES, "little")
    )
