"""ACCESS requests, which ``dog cluster revoke``, ``rotate`` and ``local-access`` send to members."""

from __future__ import annotations

from typing import Any

from sheepdog.errors import TransportError
from sheepdog.model.node import Node
from sheepdog.wire.extensions import ACCESS
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, decode_map, describe, fail, reporting

ANSWER_BYTES_MAX = 8192


class NotDone(Exception):
    """A sheep did not carry out a request. The message names the sheep and the reason."""


def ask(session: Session, do: str, node: Node | None = None, **fields: Any) -> dict[str, Any]:  # Any: CBOR values
    """Sends the request to the member, or else to the contacted sheep, and returns the answer.

    :raises NotDone: it refuses, is too old, or does not answer.
    """
    import cbor2

    name = session.address if node is None else node.id.text
    body = cbor2.dumps({"do": do, **fields, "room": bytes(ANSWER_BYTES_MAX)})  # an answer is no longer than its request
    try:
        response = session.call(ACCESS, node=node, body=body)
    except TransportError:
        raise NotDone(f"{name} does not answer") from None
    if response.result == Result.INVALID_PARMS:
        raise NotDone(f"{name} runs an older release; update it first")
    answer = {"why": describe(response.result)} if response.result else decode_map(response.body) or {}
    if "why" in answer:
        raise NotDone(f"{name}: {answer['why']}")
    return answer


def statuses(session: Session) -> dict[Node, dict[str, Any]]:  # Any: as above
    """The access status of every member. The command ends if one does not answer."""
    if not session.nodes:
        fail(f"{session.address} is not a cluster member at the moment; nothing was changed", EXIT_SYSTEM)
    with reporting(NotDone, "Nothing was changed", EXIT_SYSTEM):
        return {node: ask(session, "status", node) for node in session.nodes}
