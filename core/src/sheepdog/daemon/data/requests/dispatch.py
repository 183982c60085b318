"""Passes each request to its handler, after checking its version, its opcode and the cluster's status.

There are three kinds of handler. A *path* handler is the data path: it gets the connection and answers by callback,
making no task. A *fast* handler answers from memory at once. A *task* handler is ordinary async code of the control
plane and runs in its own task; at most ``TASKS_MAX`` of them are alive, more wait.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Protocol, TypeAlias

from sheepdog.daemon.data.requests import auditing
from sheepdog.daemon.data.requests.client import ASKED_FROM, ASKED_OVER
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.failures import FailureLog
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.unexpected import failure_result
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.toolkit import permits
from sheepdog.toolkit.net.tls import TlsChannel
from sheepdog.wire.bounded import BYTES_MAX
from sheepdog.wire.extensions import OWN_OPCODES, START_REFUSED, VOLUME_HEADERS_HERE, VOLUMES_AWAY
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import OP_TABLE, PROTO_VER, SHEEP_PROTO_VER, Op, op_name
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

TASKS_MAX = 256
OIDS_BYTES_MAX = 16 << 20
CLIENT_IO = (Op.READ_OBJ, Op.WRITE_OBJ, Op.CREATE_AND_WRITE_OBJ)
_OBJECT_IO = frozenset({Op.CREATE_AND_WRITE_OBJ, Op.READ_OBJ, Op.WRITE_OBJ, Op.DISCARD_OBJ})
OBJECT_OPERATIONS = frozenset({Op.CREATE_AND_WRITE_OBJ, Op.READ_OBJ, Op.WRITE_OBJ, Op.REMOVE_OBJ, Op.FLUSH_VDI})

PathHandler: TypeAlias = Callable[[ClientConnection, Request], None]
FastHandler: TypeAlias = Callable[[Request], Response]
TaskHandler: TypeAlias = Callable[[Request], Awaitable[Response]]
ShortCut: TypeAlias = Callable[[ClientConnection, memoryview, int, int], int]
Hold: TypeAlias = Callable[[Request, Callable[[], None]], None]


class Tracer(Protocol):
    """Watches requests, when it is switched on."""

    def run(self, handler: PathHandler, connection: ClientConnection, request: Request) -> None:
        """Calls ``handler(connection, request)``, and traces it."""

    def replied(self, request: Request, result: int) -> None:
        """Records that the request has been answered."""


class Dispatcher:
    """The opcode table of one sheep."""

    def __init__(self, state: SheepState, batcher: Batcher, spawn: Spawn, now: Callable[[], float]) -> None:
        """
        :param spawn: ``spawn(async_function, *args)`` starts a task in a group that outlives the connections.
        :param now: the monotonic clock.
        """
        self.now = now
        self.failures = FailureLog(now)
        self.state = state
        self._batcher = batcher
        self._spawn = spawn
        self._handlers: list[PathHandler | None] = [None] * 256
        self._held: dict[int, PathHandler] = {}  # behind a ``hold``
        self.may_hold: Callable[[int], bool] | None = None
        """Whether a request for that oid has to pass a ``hold``; ``None`` while none has to."""
        self._force = [False] * 256
        self._admin: dict[int, str] = {}
        self.tracer: Tracer | None = None  # while one is switched on
        self.short_cut: ShortCut | None = None
        self.tasks_active = 0  # control requests that are being carried out
        self._waiting: deque[tuple[ClientConnection, Request, TaskHandler]] = deque()
        for op, spec in OP_TABLE.items():
            self._force[op] = spec.force
            if spec.admin:
                self._admin[int(op)] = op_name(op)

    @property
    def tasks_waiting(self) -> int:
        """The number of control requests that wait for others to end."""
        return len(self._waiting)

    def path(self, opcode: int, handler: PathHandler, *, force: bool | None = None) -> None:
        """``handler(connection, request)`` answers ``opcode`` through ``connection.reply``."""
        assert self._handlers[opcode] is None, f"opcode 0x{opcode:02x} has two handlers"
        self._handlers[opcode] = handler
        if force is not None:
            self._force[opcode] = force

    def cut_short(self, short_cut: ShortCut) -> None:
        """Installs the fast path, which sees the bytes of each later connection before they become requests."""
        assert self.short_cut is None, "there is one short cut"
        self.short_cut = short_cut

    def hold(self, opcodes: Iterable[int], hold: Hold | None, concerns: Callable[[int], bool] = bool) -> None:
        """``hold(request, begin)`` calls ``begin()`` when such a request may begin. ``None``: at once.

        :param concerns: whether ``hold`` can delay requests for that oid.
        """
        self.may_hold = None if hold is None else concerns
        for opcode in opcodes:
            handler = self._held.pop(opcode, self._handlers[opcode])
            assert handler is not None, f"opcode 0x{opcode:02x} has no handler"
            if hold is not None:
                self._held[opcode] = handler
                handler = partial(self._hold, hold, handler)
            self._handlers[opcode] = handler

    def _hold(self, hold: Hold, handler: PathHandler, connection: ClientConnection, request: Request) -> None:
        def begin() -> None:
            try:
                handler(connection, request)
            except Exception as error:
                connection.reply(request, self.failed(request.opcode, error).result)

        hold(request, begin)

    def fast(self, opcode: int, handler: FastHandler, *, force: bool | None = None) -> None:
        """``handler(request)`` answers ``opcode`` at once; a SheepdogError it raises is answered with its result."""

        def run(connection: ClientConnection, request: Request) -> None:
            try:
                _check_length(request)
                response = handler(request)
            except Exception as error:
                response = self.failed(request.opcode, error)
            self._record(connection, request, response)
            connection.reply(request, response.result, response.variant, response.body)

        self.path(opcode, run, force=force)

    def task(self, opcode: int, handler: TaskHandler, *, force: bool | None = None, unlimited: bool = False) -> None:
        """``await handler(request)`` answers ``opcode`` from a task of its own.

        :param unlimited: exempt from ``TASKS_MAX``, for requests that other sheep send while our tasks wait for them.
        """

        def run(connection: ClientConnection, request: Request) -> None:
            _check_length(request)
            if unlimited or self.tasks_active < TASKS_MAX:
                self.tasks_active += 1
                self._spawn(self._run_task, connection, request, handler)
            else:
                self._waiting.append((connection, request, handler))

        self.path(opcode, run, force=force)

    async def _run_task(self, connection: ClientConnection, request: Request, handler: TaskHandler) -> None:
        response = Response(Result.SYSTEM_ERROR)
        ASKED_OVER.set(connection.number)
        ASKED_FROM.set(connection.host)
        try:
            with _permit(connection, request):
                response = await handler(request)
        except Exception as error:
            response = self.failed(request.opcode, error)
        finally:
            self.tasks_active -= 1
            if request.opcode in self._admin:
                self._log_admin(connection, request, response.result)
            self._record(connection, request, response)
            with self._batcher:
                connection.reply(request, response.result, response.variant, response.body)
            if self._waiting and self.tasks_active < TASKS_MAX:
                self.tasks_active += 1
                self._spawn(self._run_task, *self._waiting.popleft())

    def _record(self, connection: ClientConnection, request: Request, response: Response) -> None:
        """Writes the audit record. A failure here must cost neither the answer nor the node."""
        if request.opcode in auditing.AUDITED:
            try:
                auditing.record(connection.channel, request, response)
            except Exception:
                logger.exception("opcode=0x%02x is missing from the audit log", request.opcode)

    @staticmethod
    def failed(opcode: int, error: Exception) -> Response:
        """The response to a request whose handler raised ``error``."""
        return Response(failure_result(error, f"opcode=0x{opcode:02x}"))

    def handle(self, connection: ClientConnection, request: Request) -> None:
        """Answers the request, now or later. Never raises."""
        opcode = request.opcode
        if opcode >= 0x80:
            if request.proto != SHEEP_PROTO_VER:
                connection.reply(request, Result.VER_MISMATCH)
                return
        elif request.proto > PROTO_VER:
            connection.reply(request, Result.VER_MISMATCH)
            return
        handler = self._handlers[opcode]
        if handler is None:
            connection.reply(request, Result.INVALID_PARMS)
            return
        status = self.state.status
        if status is not ClusterStatus.OK:
            if status is ClusterStatus.KILLED and opcode in _OBJECT_IO:
                return  # this sheep is about to stop, and the client then resends the request elsewhere
            refused = self._gate(opcode, status)
            if refused:
                connection.reply(request, refused)
                return
        if opcode in self._admin:
            self._log_admin(connection, request, None)
        try:
            if self.tracer is None:
                handler(connection, request)
            else:
                self.tracer.run(handler, connection, request)
        except Exception as error:
            connection.reply(request, self.failed(request.opcode, error).result)

    def _gate(self, opcode: int, status: ClusterStatus) -> int:
        if status is ClusterStatus.SHUTDOWN:
            return Result.SHUTDOWN
        if status is ClusterStatus.KILLED:
            return Result.KILLED
        if self._force[opcode]:
            return 0
        if opcode in OBJECT_OPERATIONS and (self.state.has_served or self.state.joining):
            # This sheep has lost its session, or has just started and a client resends its earlier requests. The
            # gateway keeps the request until the sheep is a member.
            return 0
        return Result.WAIT_FOR_JOIN if self.state.formatted else Result.WAIT_FOR_FORMAT

    def _log_admin(self, connection: ClientConnection, request: Request, result: int | None) -> None:
        remote = connection.channel.remote
        data = "(null)"
        if len(request.body):
            head, nul, _ = bytes(request.body[:256]).partition(b"\0")
            data = head.decode("utf-8", "backslashreplace") if nul or len(request.body) < 256 else "(not string)"
        tail = "" if result is None else f", result={result:02X}"
        logger.info(
            "req=0x%x, fd=%d, client=%s, op=%s, data=%s%s",
            id(request), connection.number, remote, self._admin[request.opcode], data, tail,
        )  # fmt: skip


def _check_length(request: Request) -> None:
    """Refuses a control request whose body is longer than any that its handler is made for."""
    if request.opcode < OWN_OPCODES or request.opcode in (VOLUMES_AWAY, VOLUME_HEADERS_HERE, START_REFUSED):
        most = OIDS_BYTES_MAX if request.opcode == Op.OIDS_EXIST else BYTES_MAX
        if len(request.body) > most:
            raise InvalidParameters(f"the body of this request has at most {most} bytes")


def _permit(connection: ClientConnection, request: Request) -> AbstractContextManager[None]:
    """Makes an administrative request depend on its certificate until its change takes effect."""
    channel = connection.channel
    if request.opcode in auditing.AUDITED and isinstance(channel, TlsChannel):
        return permits.requiring(channel.check_certificate)
    return nullcontext()
