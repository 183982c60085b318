"""The front end: listens, and answers each request with a page."""

from __future__ import annotations

import logging
from typing import Final

import anyio
from anyio.abc import TaskStatus

from sheepdog.api import FrontEnd, FrontEndContext, HttpLimits, HttpServer, InvalidParameters, SheepdogError
from sheepdog_frontend_web.access import Access
from sheepdog_frontend_web.http import HTML, Receive, Refused, Reply, Request, Responder, Scope, Send, redirect
from sheepdog_frontend_web.live import Live
from sheepdog_frontend_web.options import Options
from sheepdog_frontend_web.render import ASSETS, Renderer
from sheepdog_frontend_web.views import Views
from sheepdog_frontend_web.watch import Watch
from sheepdog_frontend_web.works import Works

logger = logging.getLogger(__name__)

LIMITS: Final = HttpLimits()
FORM_S: Final = 30.0
PAGE_S: Final = 20.0  # the limit for everything that a page waits for


class WebFrontEnd(FrontEnd):
    """A web page of the cluster."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._renderer = Renderer()

    @property
    def permits(self) -> str:
        return "see the cluster and the names of its volumes"

    async def serve(self, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]) -> None:
        refused: SheepdogError | None = None  # raised outside of the group, which would wrap it
        options = self._options
        async with anyio.create_task_group() as tasks:
            watch, works = Watch(context, tasks), Works(context.services.clock, tasks)
            access = Access(options, context.services)
            views = Views(context, self._renderer, access, watch, works)
            site = Site(self._renderer, access, views, Live(views, watch, access, context.services.clock))
            server = HttpServer("web", site, context.services, LIMITS, options.tls)
            try:
                addresses = await server.listen(options.address)
            except SheepdogError as error:
                refused = error
            else:
                scheme = "http" if options.tls is None else "https"
                logger.info("the web page is at %s", " and ".join(f"{scheme}://{at}/" for at in addresses))
                if not options.token:
                    logger.info("the web page is read-only; to allow changes, give it a token: --web …,token-file=FILE")
                task_status.started(addresses)
                tasks.start_soon(watch.run)
                await server.run()
        if refused is not None:
            raise refused


class Site:
    """All pages, as an ASGI application."""

    def __init__(self, renderer: Renderer, access: Access, views: Views, live: Live) -> None:
        self._renderer = renderer
        self._access = access
        self._views = views
        self._live = live

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handles one request."""
        responder = Responder(send, str(scope["method"]))
        try:
            try:
                request = Request(scope, receive)
                self._access.check_host(request)
                if request.path == "/live" and request.method == "GET":
                    await self._live.serve(request, responder)
                    return
                reply = await self._reply(request)
            except Refused as refused:
                reply = self._error(refused.status, str(refused))
            except SheepdogError as error:
                reply = self._error(400 if isinstance(error, InvalidParameters) else 503, f"{error}.")
            except TimeoutError:
                reply = self._error(503, "The cluster does not answer at the moment.")
            await responder.send(reply)
        except Exception:  # an error in a page must not affect the sheep
            logger.exception("web page %r", scope.get("raw_path"))
            if responder.started:
                raise
            await responder.send(self._error(500, "This page cannot be shown. See the log of the sheep for details."))

    async def _reply(self, request: Request) -> Reply:
        name = request.path.removeprefix("/")
        if request.method in ("GET", "HEAD"):
            if name in ASSETS:
                forever = [("cache-control", "public, max-age=31536000, immutable")]
                return Reply(self._renderer.assets[name], content_type=ASSETS[name], headers=forever)
            with anyio.fail_after(PAGE_S):
                reply = await self._views.show(request)
        elif request.method == "POST":
            with anyio.fail_after(FORM_S):
                await request.read_form()
            if name == "login":
                reply = await self._log_in(request)
            elif name == "logout":
                self._access.check_form(request)
                reply = redirect("/", [("set-cookie", self._access.log_out(request))])
            else:
                self._access.check_form(request)
                reply = await self._views.act(request)
        else:
            raise Refused(405, "Pages are read with GET, and forms sent with POST.")
        reply.headers.append(("cache-control", "no-store"))
        return reply

    async def _log_in(self, request: Request) -> Reply:
        self._access.check_origin(request)
        cookie = await self._access.log_in(request)
        if cookie is None:
            return self._views.log_in(request, "Wrong token.", status=403)
        return redirect(_local(request.form.get("next", "")), [("set-cookie", cookie)])

    def _error(self, status: int, message: str) -> Reply:
        return Reply(self._renderer.page("error.html", message=message), status, HTML, [("cache-control", "no-store")])


def _local(address: str) -> str:
    """The address, if it is on this site."""
    local = address.startswith("/") and not address.startswith(("//", "/\\"))
    return address if local and address.isascii() and address.isprintable() else "/"
