"""The HTTP server of all front ends: uvicorn's protocol over the sheep's transport, with limits on every connection.

uvicorn's own server binds its sockets and takes over the signals of the process, so only its protocol class is used. A
``_Connection`` is the receiver of a channel and the asyncio transport of that protocol.

The limits apply before the application has seen a request, and so before any authentication:

* Bytes: the head of a request, the trailers of its body, and the number of pipelined requests.
* Time: the TLS handshake and the head must arrive within ``head_s``, and a client must keep reading its answer.
* Connections: when the server is full, the oldest connection that has no request in progress makes room.

The application limits the size of a body and the time for it. A plugin that uses this module depends on ``uvicorn`` and
``httptools``, and runs on asyncio.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from dataclasses import dataclass
from email.utils import formatdate
from functools import partial
from typing import Any, Final, TypeAlias

import anyio
import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from uvicorn.server import ServerState

from sheepdog.contracts.services import Services
from sheepdog.contracts.transport import Address, Channel, Listener, Receiver
from sheepdog.errors import ProtocolError
from sheepdog.toolkit import permits
from sheepdog.toolkit.net import fastcgi
from sheepdog.toolkit.net.tls import TlsChannel
from sheepdog.toolkit.pki.server_certificate import ServerCertificate

logger = logging.getLogger(__name__)

_Message: TypeAlias = MutableMapping[str, Any]  # Any: as ASGI defines scopes and messages
_Application: TypeAlias = Callable[
    [_Message, Callable[[], Awaitable[_Message]], Callable[[_Message], Awaitable[None]]], Awaitable[None]
]

KiB: Final = 1024
SWEEP_S: Final = 1.0
PIPELINE_MAX: Final = 32
LINGER_S: Final = 1.0
LINGER_BYTES: Final = 256 * KiB
HEADERS_MAX: Final = 1024  # an empty header takes four bytes on the wire and a hundred in memory
RECEIVE_BYTES_MIN: Final = 8 * KiB
RECEIVE_BYTES_MAX: Final = 256 * KiB  # while the application reads a large body
_CHECK: Final = "check_certificate"

_silent = logging.getLogger(f"{__name__}.uvicorn")  # it would log every malformed request
_silent.setLevel(logging.CRITICAL)


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """What one HTTP listener allows its clients.

    :param head_bytes_max: request line and headers together.
    :param head_s: for the TLS handshake and the head of a request, and for the rest of a body that is not needed.
    :param idle_s: between two requests.
    :param stalled_s: for a client that does not read its answer.
    :param stop_s: for requests in progress when the server stops.
    :param fastcgi: a web server may speak FastCGI on the same port. The application must state the length of each
        answer. A request has the header ``x-fastcgi-no-query`` if the web server does not pass queries on.
    """

    connections_max: int = 256
    head_bytes_max: int = 32 * KiB
    head_s: float = 30.0
    idle_s: int = 60
    stalled_s: float = 30.0
    stop_s: float = 0.0
    fastcgi: bool = False


class HttpServer:
    """Serves an ASGI application. Call ``listen``, then ``run``.

    ``scope["state"]["identity"]`` is the ``Identity`` in the client's certificate, or ``None``.
    """

    def __init__(
        self,
        name: str,
        application: _Application,
        services: Services,
        limits: HttpLimits,
        certificate: ServerCertificate | None = None,
    ) -> None:
        """
        :param name: of the front end, for the log.
        :param certificate: ``None`` for plain HTTP.
        """
        self._config = uvicorn.Config(
            partial(_permitted, application), interface="asgi3", http=HttpToolsProtocol, ws="none", lifespan="off",
            log_config=None, access_log=False, server_header=False, date_header=False, proxy_headers=False,
            timeout_keep_alive=limits.idle_s,
        )  # fmt: skip
        self._config.load()
        self._state = ServerState()
        self._name = name
        self._services = services
        self._limits = limits
        self._certificate = certificate
        self._listener: Listener | None = None
        self._open: dict[_Connection, None] = {}

    async def listen(self, address: Address) -> tuple[Address, ...]:
        """Accepts connections, and returns the addresses that were bound.

        :raises TransportError: the address cannot be bound.
        """
        if self._certificate is not None:
            self._services.access.certificate_files[self._certificate.files] = None
        self._set_date()
        self._listener = await self._services.transport.listen(address, self._accept)
        return self._listener.addresses

    async def run(self) -> None:
        """Ends overdue connections until it is cancelled. Then it closes the listener and every connection."""
        try:
            while True:
                await anyio.sleep(SWEEP_S)
                self._set_date()
                now = self._services.clock.monotonic()
                for connection in tuple(self._open):
                    if connection.overdue(now):
                        logger.info("%s client %s is disconnected: it is too slow", self._name, connection.remote)
                        connection.abort()
        finally:
            with anyio.CancelScope(shield=True):
                await self._stop()

    def _set_date(self) -> None:
        self._state.default_headers = [(b"date", formatdate(self._services.clock.time(), usegmt=True).encode())]

    def _accept(self, channel: Channel) -> Receiver:
        connection = _Connection(channel, self._limits, self._services.clock.monotonic, self._forget)
        if len(self._open) >= self._limits.connections_max:
            waiting = next((other for other in self._open if not other.busy), None)
            if waiting is None:
                logger.warning("%s client %s is refused: %d are connected", self._name, channel.remote, len(self._open))
                connection.abort()
                return connection
            waiting.abort()
            self._forget(waiting)
        self._open[connection] = None

        def begin(channel: Channel) -> Receiver:
            identity = None if self._certificate is None else channel.identity
            known = {
                "identity": identity,
                _CHECK: channel.check_certificate if isinstance(channel, TlsChannel) else None,
            }
            connection.begin(channel, _Protocol(self._config, self._state, connection, known))
            return connection

        if self._certificate is None:
            return begin(channel)
        context = self._certificate.context()
        return TlsChannel(
            channel, context, begin, server_side=True, failed=connection.closed, policy=self._services.access
        )

    def _forget(self, connection: _Connection) -> None:
        self._open.pop(connection, None)

    async def _stop(self) -> None:
        if self._listener is not None:
            await self._listener.aclose()
        for protocol in tuple(self._state.connections):
            protocol.shutdown()
        with anyio.move_on_after(self._limits.stop_s):
            while self._state.tasks:
                await anyio.sleep(0.005)
        for connection in tuple(self._open):
            connection.abort()
        for task in tuple(self._state.tasks):
            task.cancel()
        while self._state.tasks or self._open:
            await anyio.sleep(0.005)


async def _permitted(
    application: _Application,
    scope: _Message,
    receive: Callable[[], Awaitable[_Message]],
    send: Callable[[_Message], Awaitable[None]],
) -> None:
    """Runs one request, which changes nothing in the cluster once its certificate is revoked."""
    with permits.requiring(scope["state"].pop(_CHECK) or (lambda: None)):
        await application(scope, receive, send)


class _Protocol(HttpToolsProtocol):
    """Counts the bytes of a request that are not its body, and tells the connection what it waits for."""

    def __init__(
        self, config: uvicorn.Config, state: ServerState, connection: _Connection, known: dict[str, Any]
    ) -> None:
        """:param known: the ``state`` of each request."""
        super().__init__(config, state, known)
        self.logger = _silent
        self.receiving = False  # from the first to the last byte of a request
        self._connection = connection
        self._bytes_max = connection.limits.head_bytes_max
        self._head_bytes = 0
        self._unreported_bytes = 0

    @property
    def busy(self) -> bool:
        """Whether the application is working on a request."""
        cycle: Any = self.cycle  # Any: it is None before the first request, which its type denies
        return cycle is not None and not cycle.response_complete

    @property
    def idle(self) -> bool:
        """Whether a request has been answered, and the next one has not begun."""
        cycle: Any = self.cycle  # Any: as in ``busy``
        return cycle is not None and cycle.response_complete and not self.receiving

    def data_received(self, data: Any) -> None:  # Any: the kinds of buffers differ between releases of uvicorn
        # The parser collects a header until it ends, so the callbacks alone would never see an endless one.
        self._unreported_bytes += len(data)
        super().data_received(data)
        if self._unreported_bytes > self._bytes_max and not self.transport.is_closing():
            self.send_400_response("The request headers are too long.")

    def send_400_response(self, msg: str) -> None:
        self._connection.linger()
        super().send_400_response(msg)

    def on_message_begin(self) -> None:
        if len(self.pipeline) >= PIPELINE_MAX:
            raise ValueError("too many pipelined requests")  # the parser turns it into a 400
        self._head_bytes = 0
        self.receiving = True
        self._connection.progress()
        super().on_message_begin()

    def on_url(self, url: bytes) -> None:
        self._count(len(url))
        super().on_url(url)

    def on_header(self, name: bytes, value: bytes) -> None:
        self._count(len(name) + len(value))
        super().on_header(name, value)

    def on_headers_complete(self) -> None:
        self._unreported_bytes = 0
        if any(name == b"host" for name, _ in self.headers):
            super().on_headers_complete()
            return
        # uvicorn refuses HTTP/1.1 without a host, which simple clients and FastCGI send. The application starts later,
        # and sees only the headers of the client.
        self.headers.append((b"host", b""))
        super().on_headers_complete()
        self.headers.pop()

    def on_body(self, body: bytes) -> None:
        self._unreported_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._unreported_bytes = 0
        self.receiving = False
        super().on_message_complete()

    def on_response_complete(self) -> None:
        self._connection.progress()
        super().on_response_complete()  # type: ignore[no-untyped-call, unused-ignore]  # untyped in old releases

    def _count(self, size: int) -> None:
        self._head_bytes += size
        if self._head_bytes > self._bytes_max or len(self.headers) >= HEADERS_MAX:
            raise ValueError("the headers are too long")  # the parser turns it into a 400


class _Connection(asyncio.Transport):
    """A channel in the form that uvicorn's protocol expects."""

    def __init__(
        self, channel: Channel, limits: HttpLimits, now: Callable[[], float], gone: Callable[[_Connection], None]
    ) -> None:
        super().__init__()
        self.remote = channel.remote
        self.limits = limits
        self._channel = channel
        self._now = now
        self._gone = gone
        self._secure = False
        self._buffer = memoryview(bytearray(RECEIVE_BYTES_MIN))
        self._protocol: _Protocol | None = None
        self._closing = False
        self._congested = False
        self._linger_bytes = 0
        self._undecided = limits.fastcgi  # the first byte distinguishes FastCGI from HTTP
        self._fastcgi: fastcgi.FastCgi | None = None
        self._since = now()

    def begin(self, channel: Channel, protocol: _Protocol) -> None:
        """Starts HTTP, on the encrypted channel if there is one."""
        self._secure = channel is not self._channel
        self._channel = channel
        self._protocol = protocol
        protocol.connection_made(self)

    @property
    def busy(self) -> bool:
        """Whether the application is working on a request of this connection."""
        return self._protocol is not None and self._protocol.busy

    def overdue(self, now: float) -> bool:
        """Whether the client has used up its time for what the connection is waiting for."""
        waited_s = now - self._since
        if self._congested or self._closing:
            return waited_s > self.limits.stalled_s
        if self.busy:
            return False
        idle = self._protocol is not None and self._protocol.idle
        return waited_s > (self.limits.idle_s if idle else self.limits.head_s)

    def progress(self) -> None:
        """Restarts the time limit for the next step."""
        self._since = self._now()

    def linger(self) -> None:
        """Makes ``close`` discard input briefly first, because closing a socket with unread input loses the answer."""
        self._linger_bytes = LINGER_BYTES

    # ---- the receiver

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        if self._protocol is None or self._closing:
            self._linger_bytes -= count
            if self._linger_bytes < 0:
                self._channel.close()
            return
        data = bytes(self._buffer[:count])
        if self._undecided and data:
            self._undecided = False
            self._fastcgi = fastcgi.FastCgi(self.limits.head_bytes_max) if data[0] == fastcgi.VERSION else None
        try:
            self._protocol.data_received(self._fastcgi.received(data) if self._fastcgi else data)
        except ProtocolError as error:
            logger.info("FastCGI client %s is disconnected: %s", self.remote, error)
            if self.busy:
                self.abort()
            else:
                self._protocol.send_400_response(str(error))
        except Exception:  # a receiver never raises
            logger.exception("http client %s is disconnected", self.remote)
            self.abort()
        if count == len(self._buffer) < RECEIVE_BYTES_MAX and self.busy:
            self._buffer = memoryview(bytearray(2 * count))

    def closed(self, error: Exception | None) -> None:
        self._closing = True
        self._gone(self)
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            protocol.connection_lost(error)

    def writable(self) -> None:
        self._congested = False
        self.progress()
        if self._protocol is not None:
            self._protocol.resume_writing()

    # ---- the transport

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if data and not self._closing:
            self._channel.write([self._fastcgi.answer(bytes(data)) if self._fastcgi else bytes(data)])
            if self._channel.congested and not self._congested and self._protocol is not None:
                self._congested = True
                self.progress()
                self._protocol.pause_writing()

    def close(self) -> None:
        if not self._closing:
            if self._fastcgi:
                self._channel.write([self._fastcgi.end()])
                # The web server waits for the close, and loses the answer if that leaves its records unread.
                self._linger_bytes = 0 if self._fastcgi.complete else sys.maxsize
                self._channel.resume_reading()
            self._closing = True
            self.progress()
            if self._linger_bytes:
                asyncio.get_running_loop().call_later(LINGER_S, self._channel.close)
            else:
                self._channel.close()

    def abort(self) -> None:
        self._closing = True
        self._channel.abort()

    def is_closing(self) -> bool:
        return self._closing

    def pause_reading(self) -> None:
        self._channel.pause_reading()

    def resume_reading(self) -> None:
        self._channel.resume_reading()

    def get_extra_info(self, name: str, default: Any = None) -> Any:  # Any: as asyncio defines it
        if name == "sslcontext":
            return self._secure
        addresses = {"peername": self.remote, "sockname": self._channel.local}
        return _pair(addresses[name]) if name in addresses else default


def _pair(address: Address) -> Sequence[str | int] | None:
    host, _, port = address.rpartition(":")
    return (host.strip("[]"), int(port)) if port.isdecimal() else None
