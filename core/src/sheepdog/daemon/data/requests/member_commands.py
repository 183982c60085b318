"""Sends management commands to other members."""

from __future__ import annotations

import cbor2

from sheepdog.contracts.command_fields import Answer, Command
from sheepdog.daemon.interfaces import PeerCaller
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import VOLUME_ORDER
from sheepdog.wire.header import Request
from sheepdog.wire.results import error_for


def request_of(command: Command, room: int = 0) -> Request:
    """An answer is no longer than its request, so the request has padding.

    :param room: for the answer, if not what the command declares.
    """
    fields = command.pack()
    body = cbor2.dumps({"do": command.do, **fields, "room": bytes(room or fields["room"])})
    return Request(VOLUME_ORDER, body=body)


async def ask_member(peers: PeerCaller, node: NodeId, command: Command) -> Answer:
    """:raises SheepdogError: it refuses, or does not answer."""
    response = await peers.call(node, request_of(command))
    if response.result:
        raise error_for(response.result)
    answer: Answer = cbor2.loads(response.body)
    if "result" in answer:
        raise error_for(answer["result"], answer["why"])
    return answer
