"""The port that Prometheus scrapes. Each connection gets one answer."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

import anyio
from anyio.abc import TaskStatus
from prometheus_client import ProcessCollector

from sheepdog.api import FrontEnd, FrontEndContext, HttpLimits, HttpServer
from sheepdog_frontend_metrics.answer import CONTENT_TYPE, write
from sheepdog_frontend_metrics.health import HealthWatch

logger = logging.getLogger(__name__)

type Message = MutableMapping[str, Any]  # Any: as ASGI defines scopes and messages

LIMITS: Final = HttpLimits(connections_max=16, head_bytes_max=16 * 1024)
SPACE_WAIT_S: Final = 0.25  # the result of a longer measurement goes into the next scrape
PLAIN: Final = "text/plain; charset=utf-8"
FRONT_PAGE: Final = b"Metrics of a sheep, for Prometheus: /metrics\n"


class MetricsFrontEnd(FrontEnd):
    """Serves the metrics of the sheep to any client."""

    def __init__(self, address: str) -> None:
        self._address = address

    @property
    def permits(self) -> str:
        return "read the names of volumes and hosts, and how much they are used"

    async def serve(self, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]) -> None:
        page = _Page(context)
        server = HttpServer("metrics", page, context.services, LIMITS)
        addresses = await server.listen(self._address)
        logger.info("metrics are at %s", " and ".join(f"http://{at}/metrics" for at in addresses))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(page.run)
            task_status.started(addresses)
            await server.run()


class _Page:
    """The ASGI application."""

    def __init__(self, context: FrontEndContext) -> None:
        self._context = context
        self._health = HealthWatch(context.overview, context.services.clock.monotonic)
        self._process = ProcessCollector(registry=None)

    async def run(self) -> None:
        """Watches the health of the cluster until cancelled."""
        try:
            await self._context.measure()  # starts the measurements that only begin with the first call
            await self._health.run()
        except Exception:  # an uncaught error would end the sheep
            logger.exception("the metrics are incomplete")

    async def __call__(
        self, scope: Message, receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]
    ) -> None:
        """Handles one request."""
        status, content_type, body = await self._answer(scope["method"], scope["raw_path"])
        headers = {"content-type": content_type, "content-length": str(len(body)), "connection": "close"}
        encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
        await send({"type": "http.response.start", "status": status, "headers": encoded})
        await send({"type": "http.response.body", "body": body})

    async def _answer(self, method: str, path: bytes) -> tuple[int, str, bytes]:
        if method not in ("GET", "HEAD"):
            return 405, PLAIN, b"Write GET.\n"
        if path == b"/":
            return 200, PLAIN, FRONT_PAGE
        if path != b"/metrics":
            return 404, PLAIN, b"There is only /metrics.\n"
        try:
            space = await self._context.overview.space(wait_s=SPACE_WAIT_S)
            pieces = await write(await self._context.measure(), self._health.state(), self._process, space)
        except Exception:
            logger.exception("cannot collect the metrics")
            return 500, PLAIN, b"The metrics cannot be collected. See the log of the sheep for details.\n"
        return 200, CONTENT_TYPE, b"".join(pieces)
