"""What a sheep says of itself and of the state of the cluster."""

from __future__ import annotations

from typing import Any

from sheepdog.model.node import Node
from sheepdog.wire.extensions import HEALTH
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import Session, decode_map

ANSWER_BYTES_MAX = 1 << 20


def health(session: Session, node: Node | None = None) -> dict[str, Any]:  # Any: as HEALTH says
    """Of the contacted sheep, or of ``node``; empty from one of the original.

    :raises TransportError: as ``Session.call``.
    """
    response = session.call(HEALTH, node=node, data_length=ANSWER_BYTES_MAX)
    return (decode_map(response.body) if response.result == Result.SUCCESS else None) or {}
