"""``sheepdog.client.placing`` for commands: a failure ends the command with its reason."""

from __future__ import annotations

from sheepdog.client import placing
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model.placement import Placing
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, fail


def is_thin(session: Session) -> bool:
    """:raises Quit: the sheep does not say; the reason is on stderr."""
    try:
        return placing.is_thin(session.call)
    except (RequestError, ProtocolError, TransportError) as error:
        fail(f"Failed to get cluster information: {error}", EXIT_SYSTEM)


def read_placing(session: Session) -> Placing:
    """What places the objects of all volumes that exist now.

    :raises Quit: as ``is_thin``.
    """
    try:
        return placing.read_placing(session.call, thin=is_thin(session))
    except (RequestError, ProtocolError, TransportError) as error:
        fail(f"Failed to get the states of the volumes: {error}", EXIT_SYSTEM)
