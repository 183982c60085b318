"""The front end: listens, and hands each request to Swift or S3."""

from __future__ import annotations

import logging
from typing import Final

import anyio
from anyio.abc import TaskStatus

from sheepdog.api import ConfigError, FrontEnd, FrontEndContext, HttpLimits, HttpServer, Services, TransportError
from sheepdog_frontend_http.accounts import Accounts
from sheepdog_frontend_http.collector import Collector
from sheepdog_frontend_http.expiry import Expiry
from sheepdog_frontend_http.http import SILENCE_S, Answer, ClientGone, Malformed, Receive, Request, Scope, Send
from sheepdog_frontend_http.options import Options, load_certificate
from sheepdog_frontend_http.s3 import S3
from sheepdog_frontend_http.swift import AUTH, VERSION, Swift
from sheepdog_frontend_http.users import Users

logger = logging.getLogger(__name__)

LIMITS: Final = HttpLimits(
    connections_max=1000, head_bytes_max=64 * 1024, idle_s=75, stalled_s=SILENCE_S, stop_s=3, fastcgi=True
)


class HttpFrontEnd(FrontEnd):
    """Serves objects by HTTP."""

    def __init__(self, options: Options) -> None:
        self._options = options

    @property
    def permits(self) -> str:
        return {"read": "read every object", "write": "read and change every object"}.get(self._options.anonymous, "")

    async def serve(self, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]) -> None:
        if context.hypervolumes is None:
            raise ConfigError("http: this version of sheepdog-core offers no hypervolumes to front ends")
        options = self._options
        certificate = load_certificate(options.certificate) if options.certificate else None
        accounts = Accounts(context.hypervolumes, context.services)
        users = Users(context.volumes, context.services.clock)
        application = Application(options, accounts, users, context.services)
        server = HttpServer("http", application, context.services, LIMITS, certificate)
        collector = Collector(accounts, context.services.clock)
        try:
            addresses = await _listen(server, options)
            logger.info("http service listen at %s (%s)", ", ".join(addresses), ", ".join(options.drivers))
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(collector.run)
                if "s3" in options.drivers:
                    tasks.start_soon(application.expiry.run)
                task_status.started(addresses)
                await server.run()
        finally:
            with anyio.move_on_after(LIMITS.stop_s, shield=True):
                await accounts.aclose()


async def _listen(server: HttpServer, options: Options) -> tuple[str, ...]:
    """:raises TransportError: the address cannot be bound."""
    host = f"[{options.host}]" if ":" in options.host else options.host
    try:
        return await server.listen(f"{host}:{options.port}")
    except TransportError as error:
        cause = getattr(error.__cause__, "strerror", None) or error
        raise TransportError(f"http cannot listen at {options.host}:{options.port}: {cause}") from error


class Application:
    """Decides which protocol a request is for."""

    def __init__(self, options: Options, accounts: Accounts, users: Users, services: Services) -> None:
        self._swift = Swift(accounts, users, options) if "swift" in options.drivers else None
        self.expiry = Expiry(accounts, users, services)
        self._s3 = S3(accounts, users, options, services.clock, self.expiry.soon) if "s3" in options.drivers else None
        self._random = services.random
        self._clock = services.clock

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handles one request."""
        request_id = f"{self._random.getrandbits(64):016X}"
        answer = Answer(send, str(scope["method"]), request_id)
        began = self._clock.monotonic()
        try:
            try:
                request = Request(scope, receive)
            except Malformed as error:
                await answer.whole(400, f"{error}\n".encode())
                return
            answer.before_end = request.drain
            await self._side(request).serve(request, answer)
        except ClientGone as gone:
            logger.debug("%s: %s", request_id, gone)
            raise  # and uvicorn closes the connection
        except Exception:
            if answer.started:
                raise
            logger.exception("request %s: %s %r", request_id, scope["method"], scope["raw_path"])
            await answer.whole(500, b"Internal error\n")
        finally:
            logger.debug(
                "%s %s %r: %d after %.1f ms", request_id, scope["method"], scope["raw_path"], answer.status,
                1000 * (self._clock.monotonic() - began),
            )  # fmt: skip

    def _side(self, request: Request) -> Swift | S3:
        """A path that begins with a version, as in /v1/, is Swift's: no bucket has so short a name."""
        if self._swift is None or self._s3 is None:
            only = self._swift or self._s3
            assert only is not None, "the options name at least one"
            return only
        presigned = "X-Amz-Signature" in request.query or "AWSAccessKeyId" in request.query
        signed = presigned or request.headers.get("authorization", "").startswith("AWS")
        if not signed and (VERSION.match(request.path) or AUTH.fullmatch(request.path) or request.path == b"/info"):
            return self._swift
        return self._s3
