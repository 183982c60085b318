"""``sheepdog.client.placing`` for commands: a failure ends the command with its reason."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager

from sheepdog.client import placing
from sheepdog.model.node import Node
from sheepdog.model.ring import Ring
from sheepdog_cli.dog.session import EXIT_SYSTEM, REQUEST_ERRORS, Session, reporting


def is_thin(session: Session) -> bool:
    """:raises Quit: the request failed; the error was printed."""
    with asking("cluster information"):
        return placing.is_thin(session.call)


def locator_of(session: Session) -> placing.Locator:
    """Places the objects of all volumes that exist now, or ends the command."""
    with asking("the states of the volumes"):
        return placing.Locator(session.call, thin=is_thin(session))


def ring_of(locator: placing.Locator, nodes: Iterable[Node], epoch: int) -> Ring:
    """The ring of an epoch that had these members. A failure ends the command."""
    with asking("the states of the volumes"):
        return locator.ring(nodes, epoch)


def asking(what: str) -> AbstractContextManager[None]:
    return reporting(REQUEST_ERRORS, f"Failed to get {what}", EXIT_SYSTEM)
