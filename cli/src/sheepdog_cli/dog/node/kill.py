"""``dog node kill``: stops one node cleanly."""

from __future__ import annotations

from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.errors import RequestError, SheepdogError, TransportError
from sheepdog.model.node import Node
from sheepdog.wire.opcodes import Op
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.node.stopping import check_stop, serving_node
from sheepdog_cli.dog.session import EXIT_USAGE, Session, fail
from sheepdog_cli.dog.vdi.placing import is_thin
from sheepdog_cli.sizes import parse_decimal

app = Typer()


@app.command("kill", context_settings=classic("aprhlT"))
def kill(
    session: Session,
    text: Annotated[str | None, Argument(metavar="<node id>")] = None,
    local: Annotated[bool, Option("-l", "--local", help="apply to the contacted node")] = False,
    force: Annotated[bool, Option("--force", help="even if the cluster cannot do without the node")] = False,
) -> None:
    """Stop a node."""
    session.load_nodes()
    node = None
    if text is None:
        if not local:
            fail("please specify -l option or node id", EXIT_USAGE)
    elif local:
        fail("don't use -l option and specify node id at the same time", EXIT_USAGE)
    else:
        number = parse_decimal(text, 0, (1 << 63) - 1)
        if number is None:
            fail(f"Invalid node id '{text}', please specify a numeric value", EXIT_USAGE)
        if number >= len(session.nodes):
            fail(f"Invalid node id '{number}'", EXIT_USAGE)
        node = session.nodes[number]
    if not force:
        _check(session, node)
    try:
        session.simple(Op.KILL_NODE, node=node)
    except RequestError, TransportError:
        fail("Failed to execute request")


def _check(session: Session, node: Node | None) -> None:
    """A classic cluster stops any node, as the original does. So does a cluster that serves no guests anyway."""
    own = serving_node(session)
    if own is None or not is_thin(session):
        return
    try:
        check_stop(session, own if node is None else node.id.text)
    except SheepdogError as error:
        fail(f"The node was not stopped: {error}. --force stops it anyway", error.exit_code)
