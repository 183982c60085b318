"""Fetches the health report of a sheep, and reports failed requests for information."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sheepdog.errors import ProtocolError
from sheepdog.model.health_details import REPORT_BYTES_MAX
from sheepdog.model.node import Node
from sheepdog.wire.extensions import HEALTH
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import REQUEST_ERRORS, Session, classic_words, complain, decode_map, fail


@contextmanager
def getting(what: str) -> Iterator[None]:
    """A refused, malformed or missing answer ends the command with the original's message."""
    try:
        yield
    except REQUEST_ERRORS as error:
        if isinstance(error, ProtocolError):
            complain(str(error))
        fail(f"failed to get {what} information: {classic_words(error)}")


def health(session: Session, node: Node | None = None) -> dict[str, Any]:  # Any: CBOR values
    """The health report of the contacted sheep, or of ``node``. It is empty for a sheep of the original.

    :raises TransportError: as ``Session.call``.
    """
    response = session.call(HEALTH, node=node, data_length=REPORT_BYTES_MAX)
    return (decode_map(response.body) if response.result == Result.SUCCESS else None) or {}
