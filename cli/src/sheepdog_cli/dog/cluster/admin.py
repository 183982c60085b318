"""``dog cluster shutdown``, ``reweight`` and ``recover``: requests without arguments to the whole cluster."""

from __future__ import annotations

import sys

from typer import Typer

from sheepdog.errors import RequestError, TransportError
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Force
from sheepdog_cli.dog.output import QUESTION, confirm
from sheepdog_cli.dog.session import Session, describe, fail

NODE_LIST_BYTES = 6144 * 80

CAUTION = """\
Caution! First try to start every node of the cluster; it then resumes automatically.
Force only if nodes are permanently lost or have changed their addresses, and start
all remaining nodes first. Data stored only on the missing nodes cannot be read.

"""

app = Typer()
recover = Typer(name="recover", help="Control recovery.", context_settings=classic("afphT"))
app.add_typer(recover)


@app.command("shutdown", context_settings=classic("aphT"))
def shutdown(session: Session) -> None:
    """Shut down all nodes."""
    _request(session, Op.SHUTDOWN, "failed to execute request")


@app.command("reweight", context_settings=classic("aphT"))
def reweight(session: Session) -> None:
    """Recompute node weights from the current disk sizes."""
    _request(session, Op.REWEIGHT)


@recover.command("force")
def force_start(session: Session, force: Force = False) -> None:
    """Force a waiting cluster to start with the nodes that are present."""
    if not force:
        confirm(CAUTION + QUESTION)
    try:
        response = session.call(Op.FORCE_RECOVER, data_length=NODE_LIST_BYTES)
    except TransportError:
        fail("failed to execute request")
    if response.result != Result.SUCCESS:
        fail(f"failed to execute request, {describe(response.result)}")


@recover.command("enable")
def enable(session: Session) -> None:
    """Enable automatic recovery."""
    _request(session, Op.ENABLE_RECOVER)
    sys.stdout.write("Cluster recovery: enable\n")


@recover.command("disable")
def disable(session: Session) -> None:
    """Disable automatic recovery."""
    _request(session, Op.DISABLE_RECOVER)
    sys.stdout.write("Cluster recovery: disable\n")


def _request(session: Session, opcode: int, failure: str | None = None) -> None:
    try:
        session.simple(opcode)
    except RequestError, TransportError:
        fail(failure)
