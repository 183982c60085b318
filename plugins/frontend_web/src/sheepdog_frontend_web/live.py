"""Live updates: the browser keeps a connection open, and receives each part of the page that has changed.

These are server-sent events. Without script there are none, and the page is as it was when it was loaded.
"""

from __future__ import annotations

import json
from typing import Final

import anyio

from sheepdog.api import Clock
from sheepdog_frontend_web.access import Access
from sheepdog_frontend_web.http import Refused, Request, Responder
from sheepdog_frontend_web.views import Views
from sheepdog_frontend_web.watch import STEP_S, Watch

PAGES_MAX: Final = 128  # open at once
PER_CLIENT_MAX: Final = 64
LIFE_S: Final = 3600.0  # then the browser connects again


class Live:
    """The pages that are open."""

    def __init__(self, views: Views, watch: Watch, access: Access, clock: Clock) -> None:
        self._views = views
        self._access = access
        self._clock = clock
        self._made: dict[object, tuple[float, dict[str, str]]] = {}
        self._watch = watch
        self._open: dict[str, int] = {}

    async def serve(self, request: Request, responder: Responder) -> None:
        """Streams the changes of one page, until it is closed."""
        mine = self._open.get(request.client, 0)
        if mine >= PER_CLIENT_MAX or sum(self._open.values()) >= PAGES_MAX:
            raise Refused(503, "Too many pages are open.")
        self._open[request.client] = mine + 1
        try:
            with self._watch.looking():
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(self._tell, request, responder)
                    with anyio.move_on_after(LIFE_S):
                        await request.gone()
                    tasks.cancel_scope.cancel()
        finally:
            self._open[request.client] -= 1
            if not self._open[request.client]:
                del self._open[request.client]

    async def _parts(self, request: Request) -> dict[str, str]:
        """The parts of the page, rendered once for all browsers that show the same one."""
        key = (tuple(sorted(request.query.items())), self._access.may_act(request))
        now = self._clock.monotonic()
        made, parts = self._made.get(key, (0.0, {}))
        if now - made >= STEP_S / 2:
            parts = await self._views.parts(request)
            if len(self._made) >= PAGES_MAX:
                self._made.clear()
            self._made[key] = now, parts
        return parts

    async def _tell(self, request: Request, responder: Responder) -> None:
        await responder.stream("text/event-stream; charset=utf-8")
        told: dict[str, str] = {}
        while True:
            parts = await self._parts(request)
            changed = {name: html for name, html in parts.items() if told.get(name) != html}
            told |= changed
            # Sent even without changes, as a heartbeat from which the browser detects a dead sheep.
            await responder.more(f"data: {json.dumps(changed)}\n\n".encode())
            await anyio.sleep(STEP_S)
