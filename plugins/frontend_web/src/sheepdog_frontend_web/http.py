"""Requests and replies: what the pages need of HTTP.

Volume names can be any bytes, so URLs and forms are decoded in a way that preserves invalid UTF-8.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote_to_bytes

type Scope = MutableMapping[str, Any]  # Any: as ASGI has it, also below
type Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
type Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]

FORM_BYTES_MAX: Final = 32 * 1024
FIELDS_MAX: Final = 64
HTML: Final = "text/html; charset=utf-8"

# Allows only this site's own resources and scripts, and forbids showing the page in a frame.
_POLICY: Final = (
    "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
)
_ALWAYS: Final = (
    ("content-security-policy", _POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
)


class Refused(Exception):
    """The request is answered with an error page.

    :param status: of HTTP.
    """

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclass(slots=True)
class Reply:
    """A complete response."""

    body: bytes = b""
    status: int = 200
    content_type: str = HTML
    headers: list[tuple[str, str]] = field(default_factory=list)


def redirect(where: str, headers: Sequence[tuple[str, str]] = ()) -> Reply:
    """Redirects the browser, so that a reload does not send the form again."""
    return Reply(status=303, headers=[("location", where), *headers])


def quoted(name: str) -> str:
    """Percent-encodes a volume name for a URL or a form."""
    return quote(name.encode("utf-8", "surrogateescape"), safe="")


def unquoted(text: str) -> str:
    """The inverse of ``quoted``."""
    return unquote_to_bytes(text).decode("utf-8", "surrogateescape")


def number(text: str) -> int:
    """Parses a number from a form or a URL. Returns 0 if it is invalid or too long."""
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 20 else 0


class Request:
    """One request, with the form that came with it."""

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self.method = str(scope["method"])
        self.path = bytes(scope["raw_path"]).decode("ascii", "replace")
        self.secure = scope["scheme"] == "https"
        client = scope.get("client")
        self.client = str(client[0]) if client else "unix"
        self.headers: dict[str, str] = {}
        for name, value in scope["headers"]:
            key = name.decode("latin-1").lower()
            text = value.decode("latin-1")
            self.headers[key] = f"{self.headers[key]}; {text}" if key in self.headers else text
        self.query = _fields(bytes(scope["query_string"]))
        self.form: Mapping[str, str] = {}
        self._receive = receive

    @property
    def host(self) -> str:
        """The Host header, with its port."""
        return self.headers.get("host", "").strip().lower()

    def cookie(self, name: str) -> str:
        """Empty if there is none. Other programs on the host set cookies too, in any syntax."""
        pairs = (part.strip().partition("=") for part in self.headers.get("cookie", "").split(";"))
        return next((value for key, _, value in pairs if key == name), "")

    async def read_form(self) -> None:
        """Reads the body into ``form``.

        :raises Refused: it is too long, or is not a form.
        """
        kind = self.headers.get("content-type", "").partition(";")[0].strip().lower()
        if kind != "application/x-www-form-urlencoded":
            raise Refused(415, "A form is expected here.")
        data = bytearray()
        while True:
            message = await self._receive()
            if message["type"] != "http.request":
                raise Refused(400, "The form is not complete.")
            data += message.get("body", b"")
            if len(data) > FORM_BYTES_MAX:
                raise Refused(413, "The form is too long.")
            if not message.get("more_body"):
                self.form = _fields(bytes(data))
                return

    async def gone(self) -> None:
        """Waits until the browser has closed the connection."""
        while (await self._receive())["type"] != "http.disconnect":
            pass


def _fields(data: bytes) -> dict[str, str]:
    try:
        return dict(
            parse_qsl(data.decode("ascii"), keep_blank_values=True, errors="surrogateescape", max_num_fields=FIELDS_MAX)
        )
    except ValueError:
        raise Refused(400, "The address or form cannot be read.") from None


class Responder:
    """Sends replies."""

    def __init__(self, send: Send, request_method: str) -> None:
        self._send = send
        self._head_only = request_method == "HEAD"
        self.started = False

    async def send(self, reply: Reply) -> None:
        """Sends the whole reply."""
        await self._start(reply.status, reply.content_type, [("content-length", str(len(reply.body))), *reply.headers])
        body = b"" if self._head_only else reply.body
        await self._send({"type": "http.response.body", "body": body, "more_body": False})

    async def stream(self, content_type: str) -> None:
        """Starts a streamed response, whose body ``more`` sends."""
        await self._start(200, content_type, [("cache-control", "no-store"), ("connection", "close")])

    async def more(self, data: bytes) -> None:
        """Sends a piece of the stream. Waits while the browser does not read."""
        await self._send({"type": "http.response.body", "body": data, "more_body": True})

    async def _start(self, status: int, content_type: str, headers: Sequence[tuple[str, str]]) -> None:
        self.started = True
        encoded = [(name.encode(), value.encode("ascii", "replace")) for name, value in (*_ALWAYS, *headers)]
        encoded.append((b"content-type", content_type.encode()))
        await self._send({"type": "http.response.start", "status": status, "headers": encoded})
