"""``dog cluster local-access``: shows how local programs reach each sheep, or switches the running cluster over."""

from __future__ import annotations

import sys
import time
from typing import Annotated

from typer import Option, Typer

from sheepdog.toolkit.access_file import LOOPBACK, SOCKET
from sheepdog_cli.dog.cluster.access_orders import NotDone, ask, statuses
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, fail, misuse, reporting

SPREAD_S = 60.0  # for every member to apply the setting
POLL_S = 0.05

app = Typer(
    name="local-access", help="Show or set how local clients connect to their sheep.", context_settings=classic("aphT")
)

Group = Annotated[str, Option("--group", help="group that may use the NBD socket")]


@app.callback(invoke_without_command=True)
def show(session: Session, group: Group = "") -> None:
    _switch(session, "", group)


@app.command("socket")
def require_socket(session: Session, group: Group = "") -> None:
    """Require a Unix socket or a certificate."""
    _switch(session, SOCKET, group)


@app.command("loopback")
def allow_loopback(session: Session, group: Group = "") -> None:
    """Also accept any local user over TCP without a certificate."""
    _switch(session, LOOPBACK, group)


def _switch(session: Session, mode: str, group: str) -> None:
    """Sets the mode unless it is empty, and prints that of every sheep."""
    session.load_nodes()
    if group and mode != SOCKET:
        misuse(f"--group applies only to '{SOCKET}'")
    found = statuses(session)
    if mode:
        for node, status in found.items():
            if not status["mode"]:
                fail(f"{node.id.text} does not require certificates. Change the cluster to TLS first (docs/tls.md)")
            if mode == LOOPBACK and status["fixed"]:
                fail(f"{node.id.text} has local-access = socket among its options; remove that and restart it first")
        with reporting(NotDone, "Failed to set the local access", EXIT_SYSTEM):
            ask(session, "local-access", mode=mode, group=group)
        deadline = time.monotonic() + SPREAD_S
        while late := [node.id.text for node, status in found.items() if status["mode"] != mode]:
            if time.monotonic() > deadline:
                fail(f"{', '.join(late)} did not switch over; see 'dog cluster health'", EXIT_SYSTEM)
            time.sleep(POLL_S)
            found = statuses(session)
    for node, status in found.items():
        nbd = f", NBD at {status['socket']}" if status["mode"] == SOCKET and status["socket"] else ""
        sys.stdout.write(f"{node.id.text}: {status['mode'] or 'open to every host, without TLS'}{nbd}\n")
    if mode == SOCKET:
        sys.stdout.write(
            "Open connections continue, but cannot connect again by TCP. Restart or migrate each guest with the "
            "socket as its disk's address before its sheep restarts.\n"
        )
