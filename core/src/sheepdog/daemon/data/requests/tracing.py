"""The tracers of ``dog trace``, which record requests and report those that block the event loop.

``graph`` records when each request arrived and when it was answered, in the format of the original's function tracer
(``dog trace graph cat`` draws it). The operation stands for the function, and the client for the thread. The depth is
the lowest number that no other request in flight has, so that overlapping requests are drawn side by side.
``loop_checker`` logs a warning for each request that blocked the event loop for more than a millisecond.

While both are off, a request costs two tests of an attribute for ``None``.
"""

from __future__ import annotations

import logging
from collections import deque
from heapq import heappop, heappush
from itertools import islice
from struct import Struct

from sheepdog.contracts.services import Clock
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.decoding import sized
from sheepdog.daemon.data.requests.dispatch import Dispatcher, PathHandler, Tracer
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import Op, op_name
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

GRAPH, LOOP_CHECKER = "graph", "loop_checker"  # clients tell us from the original by exactly these two
ITEMS_MAX = 1 << 17  # 10 MB; the oldest go first
LOOP_S_MAX = 0.001
ENTRY, RETURN = 0, 1
ITEM = Struct("<i20si36sQQ")  # kind, thread, depth, function, entered, returned (ns)
_OWN = frozenset({Op.TRACE_STATUS, Op.TRACE_READ_BUF, Op.TRACE_ENABLE, Op.TRACE_DISABLE})


class Tracers:
    """The tracers of one sheep."""

    def __init__(self, dispatcher: Dispatcher, clock: Clock) -> None:
        self._dispatcher = dispatcher
        self._now = clock.monotonic
        self._enabled = dict.fromkeys((GRAPH, LOOP_CHECKER), False)
        self._items: deque[bytes] = deque(maxlen=ITEMS_MAX)
        self._recorded = False  # there was a record, which dog fetches to its end
        self._begun: dict[int, tuple[Request, bytes, int, int]] = {}  # id(request) -> itself, thread, depth, entered
        self._depths: list[int] = []  # a heap of the depths that are free again
        self._beside: Tracer | None = None
        dispatcher.fast(Op.TRACE_STATUS, self.status)
        dispatcher.fast(Op.TRACE_ENABLE, self.enable)
        dispatcher.fast(Op.TRACE_DISABLE, self.disable)
        dispatcher.fast(Op.TRACE_READ_BUF, self.read)

    def beside(self, tracer: Tracer | None) -> None:
        """Sets another tracer, which runs whether or not these are enabled."""
        self._beside = tracer
        self._install()

    def _install(self) -> None:
        self._dispatcher.tracer = self if any(self._enabled.values()) else self._beside

    # ---- what dog asks

    def enable(self, request: Request) -> Response:
        """TRACE_ENABLE: NO_SUPPORT for an unknown tracer, INVALID_PARMS if it is enabled already."""
        return self._switch(request, True)

    def disable(self, request: Request) -> Response:
        """TRACE_DISABLE: as ``enable``; what was recorded can be read afterwards."""
        return self._switch(request, False)

    def _switch(self, request: Request, on: bool) -> Response:
        name = bytes(request.body).split(b"\0", 1)[0].decode("utf-8", "replace")
        if name not in self._enabled:
            return Response(Result.NO_SUPPORT)
        if self._enabled[name] is on:
            return Response(Result.INVALID_PARMS)
        self._enabled[name] = on
        if name == GRAPH:
            self._begun.clear()
            self._depths.clear()
            if on:
                self._items.clear()
                self._recorded = True
        self._install()
        logger.info("tracer %s is %s", name, "enabled" if on else "disabled")
        return Response()

    def status(self, request: Request) -> Response:
        """TRACE_STATUS: a line for each tracer."""
        lines = (f"{name}\t{'enabled' if on else 'disabled'}\n" for name, on in self._enabled.items())
        return sized(request, "".join(lines).encode() + b"\0")

    def read(self, request: Request) -> Response:
        """TRACE_READ_BUF: the next items, oldest first, with AGAIN while there are more, or if there never were any."""
        if not self._recorded:
            return Response(Result.AGAIN)
        count = min(request.data_length // ITEM.size, len(self._items))
        body = b"".join(islice(self._items, count))
        for _ in range(count):
            self._items.popleft()
        return Response(Result.AGAIN if self._items and count else Result.SUCCESS, body=body)

    # ---- requests

    def run(self, handler: PathHandler, connection: ClientConnection, request: Request) -> None:
        """Calls ``handler(connection, request)``, and traces it."""
        began = self._now()
        if self._enabled[GRAPH] and request.opcode not in _OWN:
            self._enter(connection.channel.remote, request, began)
        try:
            if self._beside is None:
                handler(connection, request)
            else:
                self._beside.run(handler, connection, request)
        finally:
            took = self._now() - began
            if took > LOOP_S_MAX and self._enabled[LOOP_CHECKER]:
                logger.warning("%s blocked the event loop for %.3f ms", op_name(request.opcode), took * 1000)

    def _enter(self, remote: str, request: Request, now: float) -> None:
        depth = heappop(self._depths) if self._depths else len(self._begun)
        thread, entered = remote.encode()[-19:], int(now * 1e9)
        self._begun[id(request)] = request, thread, depth, entered
        self._items.append(ITEM.pack(ENTRY, thread, depth, op_name(request.opcode).encode()[:35], entered, 0))

    def replied(self, request: Request, result: int = 0) -> None:
        """Records that the request has been answered."""
        if self._beside is not None:
            self._beside.replied(request, result)
        begun = self._begun.pop(id(request), None)
        if begun is None:
            return  # it came before the record began
        _, thread, depth, entered = begun
        heappush(self._depths, depth)
        if not self._begun:
            self._depths.clear()
        name = op_name(request.opcode).encode()[:35]
        self._items.append(ITEM.pack(RETURN, thread, depth, name, entered, int(self._now() * 1e9)))
