"""Authenticates each request and reads its body, before the framework sees it. Records changes in the audit log."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass, field
from typing import Literal

import anyio
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Send
from starlette.types import Scope as Connection

from sheepdog.api import CommandChannel, Identity, Role, SheepdogError, audit
from sheepdog.client.management import Management, Scope
from sheepdog_frontend_rest.replies import failure, refusal

logger = logging.getLogger(__name__)

DOCUMENT_PATH = "/v1/openapi.json"  # the only path that needs no credentials
BODY_BYTES_MAX = 256 * 1024
BODY_COMMAS_MAX = 4096
BODY_S = 30.0
AUDITED_CHARACTERS_MAX = 2000
_CHALLENGE = {"WWW-Authenticate": "Bearer"}


@dataclass(frozen=True, slots=True)
class Caller:
    """The authenticated sender of a request."""

    who: str
    role: Literal["administrator", "client"]
    scope: Scope
    expires: float | None = None
    secret: str = field(default="", repr=False)


class Guard:
    """Passes on only requests that their caller's role allows. The API enforces the scope."""

    def __init__(self, application: ASGIApp, commands: CommandChannel) -> None:
        self._application = application
        self._commands = commands

    async def __call__(self, connection: Connection, receive: Receive, send: Send) -> None:
        """Handles one request."""
        if connection["path"] == DOCUMENT_PATH:
            await self._application(connection, receive, send)
            return
        try:
            caller = await self._authenticate(connection)
        except SheepdogError as error:
            await refusal(error)(connection, receive, send)
            return
        if caller is None:
            text = "send a valid token as 'Authorization: Bearer TOKEN', or a certificate; see 'dog token --help'"
            await failure(401, "NotAuthenticated", text, _CHALLENGE)(connection, receive, send)
            return
        body = await self._admit(connection, receive, caller)
        if isinstance(body, Response):
            await body(connection, receive, send)
            return
        state = connection["state"]
        management = Management(self._commands, caller.scope, token=caller.secret)
        state.update(caller=caller, management=management, arguments="", result="ok")
        messages: list[Message] = [{"type": "http.request", "body": body}]

        async def replay() -> Message:
            return messages.pop() if messages else await receive()

        try:
            await self._application(connection, replay, send)
        except Exception:  # the framework has answered with 500
            logger.exception("REST request %r", connection["raw_path"])
            state["result"] = "internal error"
        _audit(connection, caller, state["arguments"], state["result"])

    async def _authenticate(self, connection: Connection) -> Caller | None:
        """A token decides if there is one, so that a proxy's own certificate does not widen the rights of its users."""
        header = Headers(scope=connection).get("authorization")
        if header is not None:
            scheme, _, secret = header.strip().partition(" ")
            token = await Management(self._commands).check_token(secret.strip()) if scheme.lower() == "bearer" else None
            if token is None:
                return None
            return Caller(f"token {token.name}", token.role, token.scope, token.expires, secret.strip())
        identity: Identity | None = connection["state"].get("identity")
        if identity is None:
            return None
        if identity.role is Role.CLIENT:
            names = frozenset(name.decode("utf-8", "surrogateescape") for name in identity.volumes)
            return Caller(str(identity), "client", Scope(names=names))
        trusted = identity.role in (Role.ADMINISTRATOR, Role.NODE)
        return Caller(str(identity), "administrator", Scope()) if trusted else None

    async def _admit(self, connection: Connection, receive: Receive, caller: Caller) -> bytes | Response:
        """Returns the body of a permitted request, or the error response."""
        headers = Headers(scope=connection)
        # A browser adds a client certificate by itself, also to the requests of a hostile page.
        foreign = "authorization" not in headers and "origin" in headers
        if foreign or (caller.role == "client" and not _only_reads(connection)):
            _audit(connection, caller, "", "not permitted")
            text = "a request from a web page needs a token" if foreign else "the role client may only read"
            return failure(403, "NotPermitted", text)
        body = bytearray()
        with anyio.move_on_after(BODY_S):
            while (message := await receive())["type"] == "http.request":
                body += message.get("body", b"")
                if len(body) > BODY_BYTES_MAX:
                    return failure(413, "InvalidParameters", f"a request body has at most {BODY_BYTES_MAX} bytes")
                if not message.get("more_body"):
                    if body.count(b",") > BODY_COMMAS_MAX:  # the framework reports each wrong item, which takes long
                        return failure(413, "InvalidParameters", f"a request body has at most {BODY_COMMAS_MAX} items")
                    if _has_half_a_character(body):
                        _audit(connection, caller, "", "invalid request")
                        return failure(422, "InvalidParameters", "a text is not valid Unicode; send it as UTF-8")
                    return bytes(body)
        return failure(408, "TransportError", f"the request body did not arrive within {BODY_S:.0f} s")


def _has_half_a_character(body: bytearray) -> bool:
    """Whether a string of the JSON has a lone surrogate, other than those for the bytes of a name that is not UTF-8."""
    try:
        json.dumps(json.loads(body), ensure_ascii=False).encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        return True
    except ValueError, RecursionError:
        pass  # the framework answers
    return False


def _only_reads(connection: Connection) -> bool:
    return connection["method"] in ("GET", "HEAD")


def _audit(connection: Connection, caller: Caller, arguments: str, result: str) -> None:
    if not _only_reads(connection):
        host, port = connection["client"] or ("", 0)
        what = f"REST {connection['method']} {connection['path']} {arguments}".rstrip()
        audit(caller.who, f"{host}:{port}", what[:AUDITED_CHARACTERS_MAX], result)
