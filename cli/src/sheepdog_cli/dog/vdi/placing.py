"""Where objects belong, for the commands that look at single replicas."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from sheepdog.client import admin
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model.anchors import placement_oid
from sheepdog.wire.extensions import THIN, ThinOrder
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, fail


def is_thin(session: Session) -> bool:
    """:raises Quit: the sheep does not say; the reason is on stderr."""
    try:
        if session.call(THIN, variant=bytes([ThinOrder.PROBE])).result == Result.INVALID_PARMS:
            return False  # the original, or a release before thin clusters
        return bool(admin.cluster_info(session.call).flags & admin.FLAG_THIN)
    except (RequestError, ProtocolError, TransportError) as error:
        fail(f"Failed to get cluster information: {error}", EXIT_SYSTEM)


def placement_oids(session: Session) -> Callable[[int], int]:
    """Gives the id that a ring has to be asked for, for the objects of all volumes that exist now.

    :raises Quit: as ``is_thin``.
    """
    try:
        states = admin.vdi_states(session.call) if is_thin(session) else ()
    except (RequestError, ProtocolError, TransportError) as error:
        fail(f"Failed to get the states of the volumes: {error}", EXIT_SYSTEM)
    return partial(placement_oid, anchors={state.vid: state.anchor for state in states if state.anchor})
