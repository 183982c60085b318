"""TLS between a channel and its receiver, without I/O of its own.

``TlsChannel`` is the receiver of a plain channel and the channel of the receiver above it; records are made and read in
memory (``ssl.MemoryBIO``), so it works on every event loop and over every transport. It can start with the connection
(``TlsTransport`` wraps a whole transport) or in mid-stream, as NBD's STARTTLS does: put a ``Switch`` between the
channel and the receiver that negotiates, and point it at a ``TlsChannel`` when both sides have agreed.

Over TCP, another thread encrypts and sends large writes, up to ``TURN_BYTES`` in one *turn*. Two threads must not use a
TLS session at once, so during a turn the event loop keeps all writes and events for later.
The end of the connection is one of them: until then, the caller must not reuse a buffer that the thread may be reading.

Its memory is bounded. While reading is paused, at most a few receives of records wait undecoded. The channel is
congested if the plain one is, or if more than a turn's bytes wait for their turn.
"""

from __future__ import annotations

import logging
import os
import ssl
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

import anyio

from sheepdog.contracts.access import AccessPolicy
from sheepdog.contracts.transport import Accept, Address, Buffer, Channel, Listener, Receiver, Transport
from sheepdog.errors import NotTrusted, RequestError, TransportError
from sheepdog.model.identity import Identity, revocation_keys
from sheepdog.toolkit.net.streams import call_soon, split_address
from sheepdog.toolkit.net.tcp import TcpChannel
from sheepdog.toolkit.pki.credentials import reason

logger = logging.getLogger(__name__)

KiB = 1024
RECEIVE_BYTES = 128 * KiB
PIECE_BYTES = 64 * KiB  # this much is encrypted before it is passed on
RECORD_BYTES = 16 * KiB  # the most that TLS puts into one record
LEFTOVER_BYTES_MAX = 256 * KiB
THREAD_BYTES_MIN = 128 * KiB  # a smaller write costs the event loop less than handing it over
THREAD_PIECE_BYTES = 128 * KiB  # after each piece, the thread needs the interpreter
TURN_BYTES = 1088 * KiB  # 1 MiB with its headers; what is received meanwhile waits for about half a millisecond


class NoTls(TransportError):
    """The peer does not speak TLS, or closed the connection without sending anything."""


class Switch:
    """A receiver that passes everything on to another one, which may be exchanged between two calls."""

    __slots__ = ("receiver",)

    def __init__(self, receiver: Receiver) -> None:
        self.receiver = receiver

    def get_buffer(self, size_hint: int) -> memoryview:
        return self.receiver.get_buffer(size_hint)

    def buffer_updated(self, count: int) -> None:
        self.receiver.buffer_updated(count)

    def closed(self, error: Exception | None) -> None:
        self.receiver.closed(error)

    def writable(self) -> None:
        self.receiver.writable()


_NOT_PERMITTED = 0xD0  # the result code


class TlsChannel(Channel, Receiver):
    """TLS over the channel ``plain``, for which this object is the receiver.

    After the handshake, ``accept(self)`` returns the receiver of the decrypted bytes, or refuses the peer with a
    ``TransportError``. The channel is not used before that. An end without TLS's close_notify reaches that receiver's
    ``closed`` as a ``TransportError``.

    :param server_hostname: the name that the certificate must carry; clients only.
    :param failed: called once, instead of ``accept``, when the handshake fails or the connection ends before that.
    :param policy: refuses a revoked certificate, and ends the connection when it is revoked later.
    """

    def __init__(
        self,
        plain: Channel,
        context: ssl.SSLContext,
        accept: Accept,
        *,
        server_side: bool,
        server_hostname: str | None = None,
        failed: Callable[[Exception], None] | None = None,
        policy: AccessPolicy | None = None,
    ) -> None:
        self._policy = policy
        self._keys: frozenset[str] = frozenset()  # the revocation keys of the peer's certificate
        self._plain = plain
        self._accept = accept
        self._failed = failed
        if context.protocol is ssl.PROTOCOL_TLS_SERVER:
            # Sessions are never resumed here. A ticket that arrives after the client has closed makes its host reset
            # the connection, which loses the last data that the client sent.
            context.num_tickets = 0
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=server_hostname
        )
        self._view = memoryview(bytearray(RECORD_BYTES))  # grows after the handshake, if it is filled
        self._receiver: Receiver | None = None
        self._established = False  # separate, because a receiver may write before ``accept`` returns it
        self._paused = False
        self._stepping = False
        self._closing = False  # nothing more is written or received
        self._farewell = False  # the peer has sent close_notify, or this side has closed
        self._finished = False  # the receiver knows that nothing more comes, and may still answer
        self._ended = False
        self._drained = False  # the other side has closed, and all its bytes are decrypted
        self._heard = False  # the peer has sent at least one byte
        self._error: Exception | None = None
        self._unsent: deque[Buffer] = deque()  # waits for a turn
        self._unsent_bytes = 0
        self._was_congested = False  # by these, and the receiver awaits ``writable``
        self._in_turn = False  # a turn is running
        self._dropped = False  # nothing more is to be sent
        self._close_due = False  # when all is encrypted
        self._later: list[Callable[[], None]] = []  # the events during this turn
        self._later_bytes = 0
        self._step()  # a client speaks first

    # what the receiver above uses

    def write(self, buffers: Sequence[Buffer]) -> None:
        if self._closing or not self._established:
            return
        size_bytes = sum(map(len, buffers))
        if self._in_turn or self._unsent or (size_bytes >= THREAD_BYTES_MIN and type(self._plain) is TcpChannel):
            self._unsent += buffers
            self._unsent_bytes += size_bytes
            self._next_turn()
            self._was_congested |= self._unsent_bytes > TURN_BYTES
        else:
            self._encrypt_here(buffers, size_bytes)

    @property
    def congested(self) -> bool:
        return self._was_congested or self._plain.congested

    def is_there(self) -> bool:
        return self._plain.is_there()

    def pause_reading(self) -> None:
        if not self._closing:
            self._paused = True
            self._plain.pause_reading()

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            # What was received before the pause is handed over later: calls to a receiver never overlap.
            call_soon(self._resume)

    def close(self) -> None:
        if not self._closing:
            self._closing = self._farewell = self._close_due = True
            self._close_if_due()

    def abort(self) -> None:
        self._closing = self._farewell = True
        self._drop()
        self._plain.abort()

    @property
    def remote(self) -> Address:
        return self._plain.remote

    @property
    def local(self) -> Address:
        return self._plain.local

    def peer_certificate(self) -> dict[str, object] | None:
        """The other side's verified certificate as ``ssl`` shows it; ``None`` if it sent none."""
        return dict(self._tls.getpeercert() or {}) or None

    @property
    def identity(self) -> Identity | None:
        """The identity in a certificate of the cluster's authority; ``None`` for a certificate without a role."""
        return Identity.of(self.peer_certificate())

    def check_certificate(self) -> None:
        """Refuses if the other side's certificate is revoked by now, even if it has disconnected.

        :raises RequestError: it is revoked.
        """
        if self._policy is not None and not self._keys.isdisjoint(self._policy.revoked):
            raise RequestError("the caller's certificate is revoked", result=_NOT_PERMITTED)

    # what the channel below calls

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._view

    def buffer_updated(self, count: int) -> None:
        self.feed(self._view[:count])
        if count == RECORD_BYTES == len(self._view) and self._receiver is not None:
            self._view = memoryview(bytearray(RECEIVE_BYTES))

    def feed(self, data: Buffer) -> None:
        """Processes bytes from the peer. Call it for bytes that arrived together with the upgrade to TLS."""
        self._heard = True
        if self._in_turn:
            self._later.append(partial(self.feed, bytes(data)))
            self._later_bytes += len(data)
            if self._later_bytes > RECORD_BYTES:
                self._plain.pause_reading()
        else:
            self._incoming.write(data)
            self._step()
        if not self._in_turn and self._incoming.pending > LEFTOVER_BYTES_MAX:
            self._fail(TransportError(f"{self.remote} kept sending while reading was paused"))

    def finished(self) -> None:
        """See ``Receiver``. A peer that has closed its side of TLS cleanly can still receive responses."""
        if self._in_turn:
            self._later.append(self.finished)
        elif not self._finished and not self._close_due:  # else the receiver closes
            self._encrypt_unsent()
            self._plain.close()

    def writable(self) -> None:
        if self._receiver is not None and not self._was_congested:
            self._receiver.writable()

    def closed(self, error: Exception | None) -> None:
        if self._ended:
            return
        self._drop()
        if self._in_turn:
            self._later.append(partial(self.closed, error))
            return
        self._ended = self._closing = True
        if self._policy is not None:
            self._policy.release(self)
        broken = error is not None and not isinstance(error.__cause__, ConnectionResetError)
        if self._receiver is None and self._error is None and not self._heard and not broken:
            error = NoTls(f"{self.remote} closed the connection before the TLS handshake")
        if error is None and not self._farewell:
            error = TransportError(f"{self.remote} closed the connection without a TLS shutdown")
        error = self._error or error
        if self._receiver is not None:
            self._receiver.closed(error)
        elif self._failed is not None:
            self._failed(error or TransportError(f"the TLS handshake with {self.remote} was aborted"))

    # the engine

    def _step(self) -> None:
        """Advances the handshake and the decryption as far as the received bytes allow."""
        if self._stepping or self._closing:
            return
        assert not self._in_turn, "another thread uses the TLS session"
        self._stepping = True
        try:
            if self._receiver is None:
                self._tls.do_handshake()
                self._established = True
                self._send_records()
                if self._policy is not None and (certificate := self.peer_certificate()):
                    self._keys = revocation_keys(certificate)
                    self._policy.admit(self, self._keys)
                self._receiver = self._accept(self)
            self._decrypt(self._receiver)
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLError, TransportError) as error:
            self._fail(error)
        finally:
            self._stepping = False
        self._send_records()
        if self._unsent:
            self._next_turn()

    def _decrypt(self, receiver: Receiver) -> None:
        while not (self._paused or self._closing or self._finished):
            if not self._drained:
                if not (self._incoming.pending or self._tls.pending()):
                    return
                self._deliver(receiver)
            elif (finished := getattr(receiver, "finished", None)) is None:
                self.close()  # the peer has closed, so close this side too
            else:
                self._finished = self._farewell = True
                finished()

    def _deliver(self, receiver: Receiver) -> None:
        """Fills the receiver's buffer with all records at hand, so that their requests share a batch and a flush."""
        target, filled = receiver.get_buffer(RECORD_BYTES), 0
        try:
            while count := int(self._tls.read(len(target) - filled, target[filled:])):  # with a buffer, a count
                filled += count
                if filled == len(target) or not self._incoming.pending:
                    return
            self._drained = True
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
            self._drained = True
        finally:
            if filled:
                receiver.buffer_updated(filled)

    def _resume(self) -> None:
        if self._in_turn:
            self._later.append(self._resume)
        elif not self._paused and not self._closing:
            self._plain.resume_reading()
            self._step()

    def _encrypt_here(self, buffers: Sequence[Buffer], size_bytes: int) -> None:
        try:
            if size_bytes > RECORD_BYTES:
                for records in self._records(buffers, PIECE_BYTES):
                    self._plain.write([records])
                return
            data = b"".join(buffers)
            while data:
                data = data[self._tls.write(data) :]
            self._send_records()
        except ssl.SSLError as error:
            self._fail(error)

    def _records(self, buffers: Sequence[Buffer], piece_bytes: int) -> Iterator[bytes]:
        """Encrypts the buffers piece by piece, because a growing memory buffer would be copied again and again."""
        tls, outgoing = self._tls, self._outgoing
        for buffer in _joined(buffers):
            rest = memoryview(buffer)
            while rest:
                rest = rest[tls.write(rest[:piece_bytes]) :]
                if outgoing.pending >= piece_bytes:
                    yield outgoing.read()
        if outgoing.pending:
            yield outgoing.read()

    # turns of another thread

    def _next_turn(self) -> None:
        """Encrypts the next of the waiting bytes, unless the session is in use."""
        plain, unsent = self._plain, self._unsent
        if self._in_turn or self._stepping or self._dropped:
            return
        assert type(plain) is TcpChannel, "only writes to TCP wait"
        if self._unsent_bytes < THREAD_BYTES_MIN:
            self._encrypt_unsent()
            return
        buffers, room = list[Buffer](), TURN_BYTES
        while unsent and room:
            buffer = unsent.popleft()
            if len(buffer) > room:
                unsent.appendleft((view := memoryview(buffer))[room:])
                buffer = view[:room]
            buffers.append(buffer)
            room -= len(buffer)
        self._unsent_bytes -= TURN_BYTES - room
        self._in_turn = True
        plain.senders.submit(partial(self._turn, buffers, plain.lend_socket()), self._turn_ended)

    def _turn(self, buffers: list[Buffer], socket_fd: int | None) -> list[Buffer]:
        """Runs on the other thread. Returns the records that the socket has not taken."""
        left: list[Buffer] = []
        try:
            for records in self._records(buffers, THREAD_PIECE_BYTES):
                if self._dropped:
                    break
                sent = 0
                if socket_fd is not None and not left:
                    with suppress(OSError):
                        sent = os.write(socket_fd, records)
                if sent < len(records):
                    left.append(memoryview(records)[sent:])
        finally:
            if socket_fd is not None:
                os.close(socket_fd)
        return left

    def _turn_ended(self, error: Exception | None, left: list[Buffer]) -> None:
        self._in_turn = False
        if error is not None:
            self._error, self._closing = TransportError(f"TLS connection with {self.remote} failed: {error}"), True
            self.abort()
        elif left:
            self._plain.write(left)
        events, self._later = self._later, []
        paused, self._later_bytes = self._later_bytes > RECORD_BYTES, 0
        if paused:
            events.append(self._resume)
        for event in (*events, self._after_turn):
            try:
                event()  # it waits again if an earlier one has begun the next turn
            except Exception:
                logger.exception("the receiver of %s failed", self.remote)
                self._plain.abort()

    def _after_turn(self) -> None:
        self._next_turn()
        self._close_if_due()
        if self._was_congested and self._unsent_bytes <= TURN_BYTES:
            self._was_congested = False
            if not (self._closing or self._dropped or self._plain.congested):
                self.writable()

    def _encrypt_unsent(self) -> None:
        if self._unsent:
            buffers, size_bytes = list(self._unsent), self._unsent_bytes
            self._unsent.clear()
            self._unsent_bytes = 0
            self._encrypt_here(buffers, size_bytes)

    def _close_if_due(self) -> None:
        if self._close_due and not self._in_turn:
            self._close_due = False
            self._encrypt_unsent()
            with suppress(ssl.SSLError, ValueError):  # the peer's close_notify or the handshake is outstanding
                self._tls.unwrap()
            self._send_records()
            self._plain.close()

    def _drop(self) -> None:
        self._dropped, self._close_due, self._was_congested = True, False, False
        self._unsent.clear()
        self._unsent_bytes = 0

    def _send_records(self) -> None:
        if self._outgoing.pending:
            self._plain.write([self._outgoing.read()])

    def _fail(self, error: Exception) -> None:
        if self._error is None and not self._closing:
            if not isinstance(error, TransportError):
                what = "handshake" if self._receiver is None else "connection"
                kind = TransportError
                if isinstance(error, ssl.SSLCertVerificationError):
                    kind = NotTrusted
                elif isinstance(error, ssl.SSLError) and error.reason == "WRONG_VERSION_NUMBER":
                    kind = NoTls
                failure = kind(f"TLS {what} with {self.remote} failed: {reason(error)}")
                failure.__cause__ = error
                error = failure
            self._error = error
            self._closing = True
            self._drop()
            self._send_records()  # the alert tells the other side why
            self._plain.close()


def _joined(buffers: Sequence[Buffer]) -> Iterator[Buffer]:
    """The same bytes. Small buffers share a record, because each one costs 22 bytes and a pass of the cipher."""
    small: list[Buffer] = []
    small_bytes = 0
    for buffer in buffers:
        length = len(buffer)
        if small and small_bytes + length > RECORD_BYTES:
            yield b"".join(small)
            small, small_bytes = [], 0
        if length > RECORD_BYTES:
            yield buffer
        else:
            small.append(buffer)
            small_bytes += length
    if small:
        yield b"".join(small)


async def connect_tls(
    inner: Transport,
    address: Address,
    make_receiver: Accept,
    context: ssl.SSLContext,
    server_hostname: str | None = None,
    *,
    policy: AccessPolicy | None = None,
) -> Channel:
    """Opens a connection of ``inner`` that uses TLS from its first byte. Otherwise as ``Transport.connect``.

    ``make_receiver`` is called after the handshake, and may refuse the server with a ``TransportError``.

    :param server_hostname: the name that the server's certificate must carry, if the context checks names.
    :param policy: as for ``TlsChannel``.
    :raises TransportError: the connection or handshake failed; ``NoTls`` if the server does not speak TLS.
    """
    decided = anyio.Event()
    errors: list[Exception] = []
    channels: list[Channel] = []

    def established(channel: Channel) -> Receiver:
        receiver = make_receiver(channel)
        channels.append(channel)
        decided.set()
        return receiver

    def failed(error: Exception) -> None:
        errors.append(error)
        decided.set()

    def wrap(plain: Channel) -> Receiver:
        return TlsChannel(
            plain, context, established, server_side=False, server_hostname=server_hostname, failed=failed,
            policy=policy,
        )  # fmt: skip

    plain = await inner.connect(address, wrap)
    try:
        await decided.wait()
    except BaseException:
        plain.abort()
        raise
    if errors:
        raise errors[0]
    return channels[0]


class TlsTransport(Transport):
    """Every connection of ``inner`` is TLS from its first byte; receivers are made when the handshake is done.

    :param client: for connections that we make; ``None`` if we make none.
    :param server: for connections that we accept; ``None`` if we accept none.
    """

    def __init__(self, inner: Transport, client: ssl.SSLContext | None, server: ssl.SSLContext | None) -> None:
        self._inner = inner
        self._client = client
        self._server = server

    async def connect(self, address: Address, make_receiver: Accept) -> Channel:
        context = self._client
        if context is None:
            raise TransportError("no TLS settings for outgoing connections")
        host = split_address(address)[0] or "localhost"
        return await connect_tls(self._inner, address, make_receiver, context, host)

    async def listen(self, address: Address, accept: Accept) -> Listener:
        context = self._server
        if context is None:
            raise TransportError("no TLS settings for incoming connections")

        def failed(error: Exception) -> None:
            logger.info("connection refused: %s", error)

        def wrap(plain: Channel) -> Receiver:
            return TlsChannel(plain, context, accept, server_side=True, failed=failed)

        return await self._inner.listen(address, wrap)

    async def aclose(self) -> None:
        await self._inner.aclose()
