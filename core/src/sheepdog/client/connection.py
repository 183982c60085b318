"""A plain blocking connection to a sheep: one request, one answer, no threads and no event loop.

The admin tool, tests and scripts use it, so importing it is cheap (``socket`` and ``struct``). Requests of one
connection never overlap; a caller that wants several in flight opens several connections. A peer that is alive but slow
is waited for without limit, as the original's tools do; a peer that died or became unreachable is noticed through the
end of the stream or TCP keep-alive, so a caller never hangs on a dead sheep.

The original's daemon may crash on an opcode above its table. Before the first such request, a connection therefore asks
which kind of daemon it has reached. For the original it sends nothing, and answers INVALID_PARMS itself.

Addresses are ``host:port``, ``[v6]:port`` or ``unix:/path/of/the/socket``.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Sequence
from struct import Struct
from typing import TypeAlias

from sheepdog.errors import ProtocolError, TransportError
from sheepdog.wire.header import FLAG_WRITE, HEADER_BYTES, REQUEST, RESPONSE
from sheepdog.wire.opcodes import INTERNAL_OPCODE_MIN, PROTO_VER, SHEEP_PROTO_VER, Op
from sheepdog.wire.results import Result

Buffer: TypeAlias = bytes | bytearray | memoryview

DEFAULT_HOST = "127.0.0.1"
DEFAULT_PORT = 7000


# Released names of what ``sheepdog.wire`` declares.
PROTO_CLIENT = PROTO_VER
PROTO_SHEEP = SHEEP_PROTO_VER
OP_READ_OBJ = Op.READ_OBJ

_COMMON = Struct("<BBHIII")
_ORIGINAL_OPCODE_MAX = Op.GET_VNODES
_TRACERS_BYTES_MAX = 4096
_UNDECIDED = (Result.VER_MISMATCH, Result.SHUTDOWN, Result.KILLED)  # both kinds of daemon send these

JOINED_BYTES_MAX = 128 * 1024  # a body up to this size is copied after its header, and sent with it
CONNECT_S = 3.0  # a host that does not answer by then has no network, or no power
# Keep-alive detects a dead host after about 5 + 3 * 5 seconds of silence. A live host has no time limit.
KEEPALIVE_IDLE_S = 5
KEEPALIVE_INTERVAL_S = 5
KEEPALIVE_COUNT = 3
UNACKNOWLEDGED_MS_MAX = 20_000


class ConnectError(TransportError):
    """Nothing answers at the address; the message is the one that the command line prints."""


class CertificateRefused(ConnectError):
    """The peer answers, but one side does not accept the other's certificate.

    ``ours`` is true if the cause is the client's own certificate, so that the error says nothing about the sheep.
    """

    def __init__(self, text: str, *, ours: bool = False) -> None:
        super().__init__(text)
        self.ours = ours


class ConnectionLost(TransportError):
    """The connection ended between request and answer. It is unknown whether the sheep executed the request."""


class Response:
    """What a sheep answered. ``body`` has exactly the bytes that followed the header, at most what was asked for."""

    __slots__ = ("body", "epoch", "header", "id", "result", "variant")

    epoch: int
    id: int
    result: int
    variant: bytes

    def __init__(self, header: bytes, body: bytearray) -> None:
        (_, _, _, self.epoch, self.id, _, self.result, self.variant) = RESPONSE.unpack(header)
        self.header = header
        self.body = body

    def u32(self, offset: int) -> int:
        """The little-endian number at ``offset`` of the header (offsets as the protocol's tables give them)."""
        return int.from_bytes(self.header[offset : offset + 4], "little")

    def u64(self, offset: int) -> int:
        return int.from_bytes(self.header[offset : offset + 8], "little")

    def __repr__(self) -> str:
        return f"Response(result=0x{self.result:02x}, epoch={self.epoch}, body={len(self.body)} bytes)"


def parse_address(address: str) -> tuple[str, int] | str:
    """``(host, port)``, or the path of a Unix socket.

    :raises ValueError: neither form.
    """
    if address.startswith("unix:"):
        return address[5:]
    host, colon, port = address.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit():
        raise ValueError(f"address {address!r} is not host:port, [v6]:port or unix:/path")
    return host.removeprefix("[").removesuffix("]"), int(port)


def format_address(host: str, port: int) -> str:
    """``host:port``; an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def open_socket(address: str) -> socket.socket:
    """A connected stream socket with keep-alive and without Nagle's delay.

    :raises ConnectError: with the text ``failed to connect to HOST:PORT: REASON``.
    """
    target = parse_address(address)
    shown = address.removeprefix("unix:")
    if isinstance(target, str):
        stream = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            stream.connect(target)
        except OSError as error:
            stream.close()
            raise ConnectError(f"failed to connect to {shown}: {_reason(error)}") from error
        return stream
    try:
        stream = socket.create_connection(target, CONNECT_S)
    except OSError as error:
        raise ConnectError(f"failed to connect to {shown}: {_reason(error)}") from error
    stream.settimeout(None)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", KEEPALIVE_IDLE_S),
        ("TCP_KEEPINTVL", KEEPALIVE_INTERVAL_S),
        ("TCP_KEEPCNT", KEEPALIVE_COUNT),
        ("TCP_USER_TIMEOUT", UNACKNOWLEDGED_MS_MAX),
    ):
        option = getattr(socket, name, None)
        if option is not None:
            stream.setsockopt(socket.IPPROTO_TCP, option, value)
    return stream


def _reason(error: OSError) -> str:
    if isinstance(error, socket.gaierror):
        return str(error.strerror)
    if isinstance(error, TimeoutError):
        return os.strerror(errno.ETIMEDOUT)
    return os.strerror(error.errno) if error.errno else str(error)


class Connection:
    """One open connection. Use it from one thread at a time, as a context manager or with ``close``."""

    __slots__ = ("_extended", "_stream", "address", "broken")

    def __init__(self, address: str, *, connect: Callable[[str], socket.socket] = open_socket) -> None:
        """Connects to the sheep.

        :param connect: makes the socket; tests pass a scripted one.
        :raises ConnectError: nothing listens there.
        """
        self.address = address
        self.broken = False
        self._stream = connect(address)
        self._extended: bool | None = True if hasattr(self._stream, "cipher") else None  # the original has no TLS

    @property
    def private(self) -> bool:
        """Whether the traffic stays on this host, or is encrypted."""
        stream = self._stream
        if stream.family == socket.AF_UNIX or hasattr(stream, "cipher"):  # a TLS socket
            return True
        return bool(stream.getpeername()[0] == stream.getsockname()[0])

    def request(
        self,
        opcode: int,
        *,
        flags: int = 0,
        epoch: int = 0,
        request_id: int = 0,
        data_length: int = 0,
        oid: int = 0,
        cow_oid: int = 0,
        copies: int = 0,
        copy_policy: int = 0,
        ec_index: int = 0,
        tgt_epoch: int = 0,
        offset: int = 0,
        variant: bytes | None = None,
        body: Buffer | None = None,
        into: memoryview | None = None,
    ) -> Response:
        """Sends one request, and returns the answer whatever its result code is.

        :param variant: the 32 bytes from offset 16 (shorter is padded); without it the object fields are sent.
        :param body: sets the WRITE flag and is sent after the header.
        :param data_length: the largest body of the answer, in bytes; ignored when there is a body.
        :param into: where the answer's body goes, so that large reads are not copied; at least ``data_length`` long.
        :raises ConnectionLost: the sheep closed or died; the connection is unusable.
        :raises ProtocolError: it answered with more than was asked for; the connection is unusable.
        """
        if opcode > _ORIGINAL_OPCODE_MAX and not self._extended and (refusal := self._refusal_of_extensions()):
            return Response(RESPONSE.pack(0, opcode, 0, 0, request_id, 0, refusal, b""), bytearray())
        if body is not None:
            flags |= FLAG_WRITE
            data_length = len(body)
        proto = SHEEP_PROTO_VER if opcode >= INTERNAL_OPCODE_MIN else PROTO_VER
        if variant is None:
            header = REQUEST.pack(
                proto, opcode, flags, epoch, request_id, data_length,
                oid, cow_oid, copies, copy_policy, ec_index, 0, tgt_epoch, offset, 0,
            )  # fmt: skip
        else:
            common = _COMMON.pack(proto, opcode, flags, epoch, request_id, data_length)
            header = common + variant.ljust(HEADER_BYTES - len(common), b"\0")
        try:
            self._send(header, body)
        except OSError as error:
            raise self._lost("failed to send a request", _reason(error)) from error
        try:
            return self._receive(data_length, into)
        except OSError as error:
            raise self._lost("failed to read a response", _reason(error)) from error

    def _lost(self, what: str, reason: str) -> ConnectionLost:
        self.broken = True
        return ConnectionLost(f"{what}; the connection to {self.address} has ended: {reason}")

    def knows_extensions(self) -> bool:
        """Whether the daemon is one of this project, and not the original.

        :raises ConnectionLost: as ``request``.
        """
        return not self._refusal_of_extensions()

    def _refusal_of_extensions(self) -> int:
        """The result for an extension that must not be sent; 0 if the daemon is one of this project.

        TRACE_STATUS changes nothing, and every daemon answers it in any status. All releases of this project list the
        same two tracers. The original refuses it, or lists a third one if it was built with tracing.
        """
        if self._extended is None:
            answer = self.request(Op.TRACE_STATUS, data_length=_TRACERS_BYTES_MAX)
            if answer.result in _UNDECIDED:
                return answer.result
            tracers = {line.partition(b"\t")[0] for line in bytes(answer.body).rstrip(b"\0").splitlines()}
            self._extended = answer.result == Result.NOT_PERMITTED or tracers == {b"graph", b"loop_checker"}
        return 0 if self._extended else Result.INVALID_PARMS

    def read_all(self, reads: Sequence[tuple[int, int, int]], *, flags: int = 0) -> list[Response]:
        """Sends reads of (oid, offset, length), and returns their answers in the same order.

        The reads are pipelined: all are sent before the first answer is received. Pass at most a few hundred, or both
        sides would block on full socket buffers.

        :raises ConnectionLost: as ``request``.
        :raises ProtocolError: as ``request``.
        """
        headers = b"".join(
            REQUEST.pack(PROTO_VER, Op.READ_OBJ, flags, 0, number, length, oid, 0, 0, 0, 0, 0, 0, offset, 0)
            for number, (oid, offset, length) in enumerate(reads)
        )
        room = max((length for _, _, length in reads), default=0)
        answers: dict[int, Response] = {}
        try:
            self._stream.sendall(headers)
            while len(answers) < len(reads):
                response = self._receive(room, None)
                answers[response.id] = response
        except OSError as error:
            raise self._lost("failed to read a response", _reason(error)) from error
        return [answers[number] for number in range(len(reads))]

    def _send(self, header: bytes, body: Buffer | None) -> None:
        # Not sendmsg: the sockets of eventlet, under which OpenStack runs, do not support it.
        if body is None or len(body) <= JOINED_BYTES_MAX:
            self._stream.sendall(header + (body or b""))
        else:
            self._stream.sendall(header)
            self._stream.sendall(body)

    def _receive(self, body_bytes_max: int, into: memoryview | None) -> Response:
        header = bytearray(HEADER_BYTES)
        self._fill(memoryview(header))
        length = int.from_bytes(header[12:16], "little")
        if length > body_bytes_max:
            self.broken = True
            raise ProtocolError(f"{self.address} answered with {length} bytes where {body_bytes_max} were asked for")
        if into is not None:
            self._fill(into[:length])
            return Response(bytes(header), bytearray())
        body = bytearray(length)
        if length:
            self._fill(memoryview(body))
        return Response(bytes(header), body)

    def _fill(self, view: memoryview) -> None:
        filled = 0
        while filled < len(view):
            count = self._stream.recv_into(view[filled:])
            if not count:
                raise self._lost("failed to read a response", "the sheep has closed it")
            filled += count

    def close(self) -> None:
        """Closes the socket. Repeating it is harmless."""
        self._stream.close()

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
