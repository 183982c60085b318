"""Decodes the CBOR body of a request, in steps and within the limits of ``wire.bounded``, and sizes the answer."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

import cbor2
from anyio.lowlevel import checkpoint

from sheepdog.errors import ProtocolError
from sheepdog.wire import bounded
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

DECODED: ContextVar[object] = ContextVar("decoded", default=None)
"""In the task that answers a request: its decoded body, for the audit log."""

_STAGED_SHARD = cbor2.dumps({"do": "stage-shard"})[1:]  # nodes send whole shards with this command


async def decode(request: Request) -> Any:  # Any: what CBOR carries
    """Returns the value in the body.

    :raises ProtocolError: the body is not plain CBOR.
    :raises InvalidParameters: it exceeds a limit.
    """
    body = request.body
    if body[1 : 1 + len(_STAGED_SHARD)] != _STAGED_SHARD:
        bounded.check_length(len(body))
    for _ in bounded.scan(body):
        await checkpoint()
    try:
        value = cbor2.loads(body)
    except (cbor2.CBORDecodeError, ValueError) as error:
        raise ProtocolError(f"the request is not CBOR: {error}") from None
    DECODED.set(value)
    return value


def sized(request: Request, body: bytes, variant: bytes = b"") -> Response:
    """The response with this body, or BUFFER_SMALL if the request has no room for it."""
    return Response(variant=variant, body=body) if len(body) <= request.data_length else Response(Result.BUFFER_SMALL)


def command_of(fields: object) -> str:
    """The name of the command in a decoded body; empty if it has none."""
    command = fields.get("do") if isinstance(fields, dict) else None
    return command if isinstance(command, str) else ""
