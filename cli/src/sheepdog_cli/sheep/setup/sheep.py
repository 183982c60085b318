"""What a running sheep is asked while its host is set up. One that is silent is no error: it may be about to start."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from sheepdog.client.connection import Connection, format_address
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.wire import extensions
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import Session, decode_map
from sheepdog_cli.reach import opener, with_timeout

ANSWER_BYTES_MAX = 1 << 20
ANSWER_S = 6.0  # a sheep waits for 5 s for its own broadcast
POLL_S = 0.2


def ask(address: str, opcode: int) -> dict[str, Any] | None:  # Any: whatever a sheep tells
    """What the sheep at ``HOST:PORT`` answers; None if there is none."""

    try:
        with Connection(address, connect=with_timeout(opener(), ANSWER_S)) as connection:
            response = connection.request(opcode, data_length=ANSWER_BYTES_MAX)
    except TransportError, ProtocolError:
        return None
    return decode_map(response.body) if response.result == Result.SUCCESS else None


def health(address: str) -> dict[str, Any] | None:  # Any: as above
    """What it says of itself and of the state of the cluster."""
    return ask(address, extensions.HEALTH)


def driver(address: str) -> dict[str, Any] | None:  # Any: as above
    """What it knows of the cluster driver and the members; None also if it is no member."""
    status = ask(address, extensions.DRIVER_STATUS)
    return status if status is not None and status["session"] == "alive" else None


def members(session: Session) -> list[str] | None:
    """``HOST:PORT`` of each member; None while the contacted sheep is joining. Ends the command if it is silent."""
    session.load_nodes()
    return addresses(session) or None


def addresses(session: Session) -> list[str]:
    """``HOST:PORT`` of each member that the session has loaded."""
    return [format_address(node.id.host, node.id.port) for node in session.nodes]


def wait_for[T](poll: Callable[[], T | None], seconds: float) -> T | None:
    """The first that ``poll`` finds; None if that takes longer."""
    end_s = time.monotonic() + seconds
    while (found := poll()) is None and time.monotonic() < end_s:
        time.sleep(POLL_S)
    return found
