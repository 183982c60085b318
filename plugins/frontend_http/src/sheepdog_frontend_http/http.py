"""HTTP requests and responses over ASGI, for both S3 and Swift."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, MutableMapping
from datetime import UTC, datetime
from email.utils import format_datetime, parsedate_to_datetime
from typing import Any
from urllib.parse import parse_qsl, unquote_to_bytes

import anyio

from sheepdog.api import Buffer

type Scope = MutableMapping[str, Any]  # Any: as ASGI has it, also below
type Message = MutableMapping[str, Any]
type Receive = Callable[[], Awaitable[Message]]
type Send = Callable[[Message], Awaitable[None]]

SILENCE_S = 60.0  # the timeout for a client that stalls in a request or a response
DRAIN_S = 2.0  # for what is left of a body when its answer is ready
DRAIN_BYTES_MAX = 8 * 1024 * 1024
DOCUMENT_BYTES_MAX = 4 * 1024 * 1024  # of bodies that are read as a whole


class ClientGone(Exception):
    """The connection is closed or the client has timed out, so no response can be sent."""


class Malformed(Exception):
    """The request is invalid; the message says why."""


class TooLarge(Exception):
    """A body that is read into memory exceeds its limit."""


class Request:
    """One request.

    :param path: as the client wrote it, still encoded.
    """

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self.method = str(scope["method"])
        self.path = bytes(scope["raw_path"])
        self.query_string = bytes(scope["query_string"])
        self.scheme = str(scope["scheme"])
        client = scope.get("client")
        self.client = f"{client[0]}:{client[1]}" if client else "somebody"
        self.headers: dict[str, str] = {}
        for name, value in scope["headers"]:
            key = name.decode("latin-1").lower()
            text = _text(value)
            self.headers[key] = f"{self.headers[key]},{text}" if key in self.headers else text
        try:
            pairs = parse_qsl(
                self.query_string.decode("ascii"), keep_blank_values=True, errors="strict", max_num_fields=1000
            )
        except ValueError as error:
            raise Malformed(f"the query: {error}") from None
        self.query = dict(pairs)
        self._receive = receive
        self._ended = False

    @property
    def length(self) -> int | None:
        """The announced length of the body.

        :raises Malformed: it is not a number.
        """
        text = self.headers.get("content-length")
        if text is None:
            return None
        if not (text.isascii() and text.isdigit()) or len(text) > 19:
            raise Malformed(f"Content-Length is not a number: {text}")
        return int(text)

    @property
    def has_body(self) -> bool:
        """Whether the request announces a body of any length."""
        return "content-length" in self.headers or "transfer-encoding" in self.headers

    async def body(self) -> AsyncIterator[bytes]:
        """The body, in pieces as they come.

        :raises ClientGone: the client disconnects or stalls before the end.
        """
        while not self._ended:
            try:
                with anyio.fail_after(SILENCE_S):
                    message = await self._receive()
            except TimeoutError:
                raise ClientGone("timed out waiting for the client to send") from None
            if message["type"] != "http.request":
                raise ClientGone("the connection was closed")
            self._ended = not message.get("more_body")
            if message.get("body"):
                yield message["body"]

    async def drain(self) -> bool:
        """Discards a short rest of the body. Returns whether the body has ended, so the connection can be reused."""
        if self._ended or not self.has_body:
            return True
        left = DRAIN_BYTES_MAX
        with anyio.move_on_after(DRAIN_S):
            try:
                async for piece in self.body():
                    left -= len(piece)
                    if left < 0:
                        break
            except ClientGone:
                return False
        return self._ended


def _text(value: bytes) -> str:
    """A header's value: UTF-8 as today's clients send it, else Latin-1 as the standard had it."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


class Answer:
    """Sends the answer to one request."""

    def __init__(self, send: Send, method: str, request_id: str) -> None:
        self.request_id = request_id
        self._send = send
        self._method = method
        self._common = [("X-Amz-Request-Id", request_id), ("X-Trans-Id", request_id)]
        self.started = False
        self.status = 0
        self.before_end: Callable[[], Awaitable[bool]] | None = None
        """Called before the response begins. Returns whether the connection can be reused."""

    def add(self, headers: Iterable[tuple[str, str]]) -> None:
        """Adds headers to the response, whatever its status will be."""
        self._common += headers

    async def start(self, status: int, headers: Iterable[tuple[str, str]] = (), *, length: int | None) -> None:
        """Sends the status and the headers. ``length`` is that of the body, or ``None`` if it is unknown."""
        encoded = [(name.lower().encode(), header_bytes(value)) for name, value in (*self._common, *headers)]
        if length is not None and status not in (204, 304):
            encoded.append((b"content-length", b"%d" % length))
        if self.before_end is not None and not await self.before_end():
            encoded.append((b"connection", b"close"))
        self.started = True
        self.status = status
        await self._send({"type": "http.response.start", "status": status, "headers": encoded})

    async def write(self, data: Buffer) -> None:
        """Sends more of the body. The caller may reuse the buffer after the call."""
        try:
            # The server disconnects a client that does not read. This also stops the reading of the object for it.
            with anyio.fail_after(SILENCE_S):
                await self._send({"type": "http.response.body", "body": bytes(data), "more_body": True})
        except TimeoutError:
            raise ClientGone("timed out waiting for the client to read") from None

    async def end(self) -> None:
        """Ends the response."""
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})

    async def whole(
        self, status: int, body: bytes = b"", headers: Iterable[tuple[str, str]] = (), content_type: str = "text/plain"
    ) -> None:
        """Sends a complete response. For HEAD it has the length of the body, but not the body."""
        more = [("Content-Type", content_type)] if body else []
        await self.start(status, [*more, *headers], length=len(body))
        sent = b"" if self._method == "HEAD" or status in (204, 304) else body
        await self._send({"type": "http.response.body", "body": sent, "more_body": False})


def header_bytes(value: str) -> bytes:
    """Encodes a header value, with spaces in place of line breaks and NULs."""
    return value.replace("\r", " ").replace("\n", " ").replace("\0", " ").encode("utf-8", "surrogateescape")


def segments(path: bytes, count: int) -> list[bytes]:
    """The first parts of a path, decoded; the last one is all that is left, slashes included."""
    return [unquote_to_bytes(part) for part in path.lstrip(b"/").split(b"/", count - 1)]


def http_date(seconds: float) -> str:
    """The time in the format of HTTP headers."""
    return format_datetime(datetime.fromtimestamp(int(seconds), UTC), usegmt=True)


def parse_http_date(text: str) -> int | None:
    """Seconds since 1970, or ``None`` if the text is not a date."""
    try:
        found = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return None
    if found.tzinfo is None:
        found = found.replace(tzinfo=UTC)
    return int(found.timestamp())


def unavailable_text(error: Exception) -> str:
    """The message for a request that the cluster cannot serve now."""
    absent = getattr(error, "absent", "")
    return f"The cluster is temporarily unavailable: {absent and f'{absent}; '}please try again"
