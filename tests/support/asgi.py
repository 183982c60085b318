"""Sends one request to an ASGI application without a server, so that it also works inside a simulation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from typing import Any
from urllib.parse import unquote_to_bytes


async def request(
    application: Callable[..., Awaitable[None]], method: str, target: bytes, headers: Mapping[str, str], body: bytes
) -> tuple[int, bytes]:
    """Returns the status and the body of the answer.

    :param target: the path and the query, as in the request line.
    """
    path, _, query = target.partition(b"?")
    scope = {
        "type": "http", "http_version": "1.1", "scheme": "http", "method": method, "root_path": "", "raw_path": path,
        "path": unquote_to_bytes(path).decode(errors="replace"), "query_string": query, "client": ("127.0.0.1", 1),
        "headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()], "state": {},
    }  # fmt: skip
    sent: list[MutableMapping[str, Any]] = []  # Any: as ASGI defines messages

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": body}

    async def send(message: MutableMapping[str, Any]) -> None:
        sent.append(message)

    await application(scope, receive, send)
    return sent[0]["status"], b"".join(message.get("body", b"") for message in sent[1:])
