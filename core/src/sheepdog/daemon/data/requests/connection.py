"""One accepted connection, from a client, dog or another sheep.

All of them speak the same protocol on the same port. A connection keeps no state but its decoder and the requests in
flight, and a malformed stream closes it. If a client has too much in flight, or does not read its replies, the sheep
stops reading from it until that has drained. Other sheep may have any number of requests in flight. Their own clients'
limits bound that number, and two sheep that stopped reading until the other responded would deadlock.

A killed client's host sends the end of the connection behind all requests that it still has. So a connection that has
neither been read nor answered for ``LATE_S`` may be dead, and is ended before one of its changes is repeated.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from types import MethodType
from typing import Protocol, TypeAlias

from sheepdog.contracts.transport import Buffer, Channel
from sheepdog.daemon.data.requests.access import Gate
from sheepdog.daemon.data.requests.client import LATE_S, Client
from sheepdog.daemon.data.requests.client_access import Inodes
from sheepdog.daemon.data.requests.failures import FailureLog
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError
from sheepdog.model.attachments import client_host
from sheepdog.model.identity import Role
from sheepdog.model.ids import is_data
from sheepdog.toolkit import huge_pages
from sheepdog.toolkit.net.file_ranges import FileRange
from sheepdog.toolkit.net.tcp import TcpChannel
from sheepdog.wire.codec import First, request_decoder
from sheepdog.wire.extensions import FORWARD_CREATE, FORWARD_WRITE
from sheepdog.wire.header import RESPONSE, Request, pack_answer
from sheepdog.wire.opcodes import Op, op_name
from sheepdog.wire.results import Result, describe

logger = logging.getLogger(__name__)

MiB = 1024 * 1024
INFLIGHT_MAX = 4096
INFLIGHT_BYTES_MAX = 256 * MiB
_WRITES = frozenset(
    {Op.WRITE_OBJ, Op.CREATE_AND_WRITE_OBJ, Op.WRITE_PEER, Op.CREATE_AND_WRITE_PEER, FORWARD_WRITE, FORWARD_CREATE}
)
_CLIENT_IO = frozenset({Op.READ_OBJ, Op.WRITE_OBJ, Op.CREATE_AND_WRITE_OBJ})
# Classic clients expect these in normal operation: they look for objects, and reload the inode after a snapshot.
_EXPECTED = frozenset({Result.NO_OBJ, Result.READONLY, Result.INODE_INVALIDATED})

AppliedLog: TypeAlias = deque[tuple[int, int]]
"""The applied changes of another sheep that may not be complete: (sequence number, oid), oldest first."""


class Watching(Protocol):
    """A tracer, which is told of each response."""

    def replied(self, request: Request, result: int) -> None:
        """Records that the request has been answered."""


class Handling(Protocol):
    """What a connection needs of the dispatcher."""

    @property
    def tracer(self) -> Watching | None:
        """``None`` unless tracing is on."""

    @property
    def short_cut(self) -> Callable[[ClientConnection, memoryview, int, int], int] | None:
        """The fast path, which serves requests straight from the receive buffer (see ``wire.codec.First``)."""

    @property
    def failures(self) -> FailureLog: ...

    @property
    def now(self) -> Callable[[], float]:
        """The monotonic clock."""

    def handle(self, connection: ClientConnection, request: Request) -> None:
        """Answers the request, now or later. Never raises."""


class Accepting(Protocol):
    """What a connection needs of the server that accepted it."""

    @property
    def dispatcher(self) -> Handling: ...
    @property
    def batcher(self) -> Batcher: ...
    @property
    def state(self) -> SheepState: ...
    @property
    def inodes(self) -> Inodes: ...
    @property
    def accepted(self) -> int:
        """The number of connections so far, including this one."""

    def widen(self, connection: ClientConnection) -> None:
        """Gives a client's connection a larger receive buffer, unless too many have one."""

    def closed(self, connection: ClientConnection) -> None:
        """Called when the connection has closed."""


def _place(request: Request) -> memoryview | None:
    """A huge-page buffer for the body of a guest's write, which is only passed on to other sheep and the disk."""
    return huge_pages.take(request.data_length) if request.opcode in _WRITES and is_data(request.oid) else None


class ClientConnection(Client):
    """Receiver of one accepted connection."""

    __slots__ = (
        "_batcher",
        "_dispatch",
        "_first",
        "_full_since_s",
        "_inflight",
        "_inflight_bytes",
        "_limited",
        "_output",
        "_paused",
        "_server",
        "_write_now",
        "applied",
        "channel",
        "decoder",
        "get_buffer",
        "heard",
        "number",
        "restricted",
    )  # fmt: skip

    def __init__(self, server: Accepting, channel: Channel) -> None:
        super().__init__()
        self.channel = channel
        self.host = client_host(channel.remote, channel.local)
        self.number = server.accepted  # tells connections apart in the log
        self._dispatch = server.dispatcher.handle
        identity, wanted = channel.identity, None
        self.restricted = identity is not None and identity.role is Role.CLIENT
        if identity is not None:
            gate = Gate(identity, server.state, server.inodes, self._dispatch)
            self._dispatch, wanted = gate.handle, gate.wants
        self.decoder = request_decoder(larger=server.state.object_bytes_max, place=_place, wanted=wanted)
        self.get_buffer = self.decoder.get_buffer
        self._write_now = channel.write_now if type(channel) is TcpChannel else None
        self._limited = True  # its requests in flight are limited; false for other sheep
        self.applied: AppliedLog = deque()
        self.heard = False  # whether bytes have arrived since ``Fences`` last looked
        self._server = server
        self._batcher = server.batcher
        self._first: First | None = None
        if server.dispatcher.short_cut is not None and (identity is None or identity.role is Role.NODE):
            self._first = MethodType(server.dispatcher.short_cut, self)  # half the cost of a partial
        self._output: list[Buffer] = []
        self._inflight = 0
        self._inflight_bytes = 0
        self._paused = False
        self._full_since_s: float | None = None  # since when it is at its limits, without a reply

    def buffer_updated(self, count: int) -> None:
        if not self.open:
            return
        self.heard = True
        self._batcher.begin()
        try:
            try:
                requests = self.decoder.received(count, self._first)
            except ProtocolError as error:
                logger.warning("closing connection of %s: %s", self.channel.remote, error)
                self.channel.abort()
                return
            for request in requests:
                self._inflight += 1
                self._inflight_bytes += request.data_length
                self._dispatch(self, request)
        finally:
            self._batcher.end()
        self._throttle()

    def reply(self, request: Request, result: int, variant: bytes = b"", body: Buffer | FileRange = b"") -> None:
        """Sends the response to ``request`` at the end of this pass. It is called exactly once for each request.

        :param body: a ``FileRange`` only if the connection ``sends_files``.
        """
        self._inflight -= 1
        self._inflight_bytes -= request.data_length
        tracer = self._server.dispatcher.tracer
        if tracer is not None:
            tracer.replied(request, result)
        if not self.open:
            return
        if result and request.opcode in _CLIENT_IO:
            self.log_failure(request.opcode, request.oid, result)
        output = self._output
        first = not output
        length = len(body)
        output.append(
            RESPONSE.pack(0, request.opcode, 0, self._server.state.epoch, request.id, length, result, variant)
        )
        if isinstance(body, FileRange):
            self._send_file(body)
            return
        if length >= huge_pages.PAGE_BYTES and self._splice(body):
            return
        if length:
            output.append(body)
        if first:
            self._batcher.defer(self.flush)

    def log_failure(self, opcode: int, oid: int, result: int) -> None:
        """Logs why a read or write of this client has failed."""
        level = logging.INFO if result in _EXPECTED else logging.WARNING
        request = f"op={op_name(opcode)} oid={oid:016x}"
        self._server.dispatcher.failures.log(f"client={self.channel.remote}", request, result, describe(result), level)

    def _splice(self, body: Buffer) -> bool:
        """Sends the queued responses, and then the body without copying it. Returns False if that is not possible."""
        channel = self.channel
        if type(channel) is not TcpChannel or type(memoryview(body).obj) not in huge_pages.KINDS:
            return False
        output, self._output = self._output, []
        spliced = channel.splice(output, body)
        if spliced is not None:
            spliced.spend()
        if self._paused:
            self._throttle()
        return True

    @property
    def sends_files(self) -> bool:
        """Whether the channel is a plain socket, without TLS for example."""
        return type(self.channel) is TcpChannel

    def _send_file(self, body: FileRange) -> None:
        assert isinstance(self.channel, TcpChannel), "a connection that sends files"
        output, self._output = self._output, []
        self.channel.send_file(output, body)
        if self._paused:
            self._throttle()

    def is_there(self) -> bool:
        if self._full_since_s is None or self._server.dispatcher.now() - self._full_since_s <= LATE_S:
            return self.channel.is_there()
        if self.open:
            logger.warning("closing connection of %s: too many of its requests wait", self.channel.remote)
            self.end()
        return False

    def serve_sheep(self) -> None:
        """Treats the peer as a sheep, which gets a large receive buffer and no limit on requests in flight."""
        if self._limited:
            self._limited = False
            self.decoder.widen()

    def widen(self) -> None:
        """Asks for a larger receive buffer, because the client's requests do not fit into the usual one."""
        self._server.widen(self)

    def answer(self, opcode: int, ids: Iterable[int], result: int, last: bool = False) -> None:
        """As ``reply``, for requests on the fast path, which do not count as in flight.

        :param last: no other answer is expected in this pass.
        """
        epoch = self._server.state.epoch
        answers: list[Buffer] = []
        for id_ in ids:
            answers.append(pack_answer(opcode, epoch, id_, 0, result))
        if last:
            self.send_now(b"".join(answers))
        else:
            self.send(answers)

    def began(self, length: int) -> None:
        """Counts a request of that length on the fast path as in flight, until ``ended``."""
        self._inflight += 1
        self._inflight_bytes += length

    def ended(self, opcode: int, id_: int, length: int, result: int, body: Buffer | None) -> None:
        """As ``reply``; see ``began``."""
        self._inflight -= 1
        self._inflight_bytes -= length
        if body is not None:
            self.send([pack_answer(opcode, self._server.state.epoch, id_, len(body), result), body])
        elif self._output:  # it is open, and will be flushed
            self._output.append(pack_answer(opcode, self._server.state.epoch, id_, 0, result))
        elif self._inflight:
            self.send([pack_answer(opcode, self._server.state.epoch, id_, 0, result)])
        else:
            self.send_now(pack_answer(opcode, self._server.state.epoch, id_, 0, result))

    def send(self, answers: list[Buffer]) -> None:
        """As ``answer``, for whole answers with their headers."""
        if self.open:
            output = self._output
            first = not output
            output += answers
            if first:
                self._batcher.defer(self.flush)

    def send_now(self, answers: Buffer) -> None:
        """As ``send``, without waiting for the end of the pass."""
        if self._write_now is None or self._output or self._paused:
            self.send([answers])
        else:
            self._write_now(answers)

    def flush(self) -> None:
        """Writes the queued responses to the channel."""
        output = self._output
        if output and self.open:
            self._output = []
            self.channel.write(output)
            if self._paused:
                self._throttle()

    def _throttle(self) -> None:
        is_full = self._limited and (self._inflight > INFLIGHT_MAX or self._inflight_bytes > INFLIGHT_BYTES_MAX)
        self._full_since_s = self._server.dispatcher.now() if is_full else None
        crowded = is_full or self.channel.congested
        if crowded != self._paused and self.open:
            self._paused = crowded
            if crowded:
                self.channel.pause_reading()
            else:
                self.channel.resume_reading()

    def writable(self) -> None:
        self._throttle()

    def end(self) -> None:
        """Aborts the connection. No request from it is served any more, even if it has arrived and is waiting."""
        self.open = False
        self.channel.abort()

    def closed(self, error: Exception | None) -> None:
        self.open = False
        self._output = []
        self._server.closed(self)
