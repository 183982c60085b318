"""Decodes a client's bytes without I/O or knowledge of volumes. Invalid bytes raise only ``ProtocolViolation``.

The decoder owns the receive buffer. Small messages (options, requests, payloads up to ``COPY_BYTES_MAX``) collect in
that buffer, and go to the handler when they are complete. Payloads are copied out, because they outlive the buffer's
content. A larger payload is received directly into a buffer of its own. The decoder skips data that exceeds the limits,
and passes the message without it, so that the handler can refuse it in the usual way.

Setting ``blocked`` stops the decoder between two messages, and ``pump`` resumes it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

from sheepdog_frontend_nbd.protocol import (
    CLIENT_FLAGS,
    CMD_WRITE,
    OPTION_BYTES_MAX,
    OPTION_HEAD,
    OPTION_MAGIC,
    REQUEST,
    REQUEST_BYTES_MAX,
    REQUEST_MAGIC,
    HandshakeFlag,
    KiB,
    ProtocolViolation,
)

RECEIVE_BYTES = 256 * KiB
COPY_BYTES_MAX = 64 * KiB
_ROOM_BYTES = 32 * KiB  # with less free space at the end, the unread bytes move to the front
_REQUEST_BYTES = REQUEST.size


class Handler(Protocol):
    """Receives the decoded messages of a client."""

    def client_flags(self, flags: int) -> None:
        """The first thing a client sends."""

    def option(self, code: int, data: bytes | None) -> None:
        """One option; without data if there was more than ``OPTION_BYTES_MAX`` of it."""

    def request(
        self, flags: int, command: int, cookie: int, offset: int, length: int, payload: bytes | bytearray | None
    ) -> None:
        """One request; a payload only with a write, and then of ``length`` bytes, at most ``REQUEST_BYTES_MAX``."""


class Decoder:
    """One direction of one connection."""

    __slots__ = (
        "_body",
        "_body_end",
        "_body_view",
        "_buffer",
        "_end",
        "_greeted",
        "_handler",
        "_head",
        "_skip_bytes",
        "_skipped",
        "_start",
        "_view",
        "blocked",
        "transmission",
    )

    def __init__(self, handler: Handler, *, greeted: bool = False, receive_bytes: int = RECEIVE_BYTES) -> None:
        """
        :param greeted: the client's flags came already (after STARTTLS).
        """
        assert receive_bytes >= COPY_BYTES_MAX + OPTION_HEAD.size + _ROOM_BYTES, receive_bytes
        self._handler = handler
        self._buffer = bytearray(receive_bytes)
        self._view = memoryview(self._buffer)
        self._start = self._end = 0
        self._greeted = greeted
        self.blocked = False
        self.transmission = False  # set by the handler of the option that ends the negotiation
        self._body: bytearray | None = None
        self._body_view = self._view
        self._body_end = 0  # bytes of the body that are there
        self._head: tuple[int, int, int, int, int, int] = (0, 0, 0, 0, 0, 0)
        self._skip_bytes = 0  # incoming bytes that are still to be skipped
        self._skipped: Callable[[], None] = self.pump  # then this is called

    def get_buffer(self, size_hint: int = 0) -> memoryview:
        """The buffer for the next received bytes."""
        if self._body is not None:
            return self._body_view[self._body_end :]
        return self._view[self._end :]

    def received(self, count: int) -> None:
        """``count`` bytes are in the buffer.

        :raises ProtocolViolation: the connection must be closed.
        """
        body = self._body
        if body is None:
            self._end += count
        else:
            self._body_end += count
            if self._body_end < len(body):
                return
            self._body = None
            self._body_view = self._view
            _, flags, command, cookie, offset, length = self._head
            self._handler.request(flags, command, cookie, offset, length, body)
        self.pump()

    def pump(self) -> None:
        """Passes every complete message to the handler, unless ``blocked`` is set.

        :raises ProtocolViolation: as ``received``.
        """
        if self._body is not None:
            return
        while not self.blocked:
            if self._skip_bytes:
                count = min(self._skip_bytes, self._end - self._start)
                self._start += count
                self._skip_bytes -= count
                if self._skip_bytes:
                    break
                self._skipped()
            elif self.transmission:
                self._requests()
                if not self._skip_bytes:
                    break
            elif not self._negotiation():
                break
        start, end = self._start, self._end
        if start == end:
            self._start = self._end = 0
        elif len(self._buffer) - end < _ROOM_BYTES or self.blocked:
            self._buffer[: end - start] = self._buffer[start:end]
            self._start, self._end = 0, end - start

    @property
    def waiting(self) -> int:
        """Bytes received and not yet handed on."""
        return self._end - self._start

    def drop(self) -> None:
        """Discards the received bytes, and passes no more messages to the handler."""
        self.blocked = True
        self._start = self._end = self._skip_bytes = 0
        self._body = None
        self._body_view = self._view

    def close(self) -> None:
        """Stops decoding, and frees the buffers.

        The connection and its parts form reference cycles, which only the garbage collector frees. It runs seldom in a
        process as large as a sheep, and the buffers would stay allocated until then.
        """
        self.drop()
        self._buffer = bytearray()
        self._view = self._body_view = memoryview(self._buffer)

    def _negotiation(self) -> bool:
        """Passes one negotiation message to the handler. Returns False if the message is incomplete."""
        start, there = self._start, self._end - self._start
        if not self._greeted:
            if there < CLIENT_FLAGS.size:
                return False
            (flags,) = CLIENT_FLAGS.unpack_from(self._buffer, start)
            if flags > HandshakeFlag.FIXED_NEWSTYLE | HandshakeFlag.NO_ZEROES:  # ~ of an IntFlag omits unknown bits
                raise ProtocolViolation(f"client flags 0x{flags:x}")
            self._start += CLIENT_FLAGS.size
            self._greeted = True
            self._handler.client_flags(flags)
            return True
        if there < OPTION_HEAD.size:
            return False
        magic, code, length = OPTION_HEAD.unpack_from(self._buffer, start)
        if magic != OPTION_MAGIC:
            raise ProtocolViolation("an option without its magic")
        if length > OPTION_BYTES_MAX:
            self._start += OPTION_HEAD.size
            self._skip_bytes, self._skipped = length, partial(self._handler.option, code, None)
            return True
        end = start + OPTION_HEAD.size + length
        if end > self._end:
            return False
        data = bytes(self._view[start + OPTION_HEAD.size : end])
        self._start = end
        self._handler.option(code, data)
        return True

    def _requests(self) -> None:
        buffer, view, handle = self._buffer, self._view, self._handler.request
        unpack = REQUEST.unpack_from
        start, end = self._start, self._end
        while end - start >= _REQUEST_BYTES and not self.blocked:
            head = unpack(buffer, start)
            magic, flags, command, cookie, offset, length = head
            if magic != REQUEST_MAGIC:
                raise ProtocolViolation("a request without its magic")
            body_start = start + _REQUEST_BYTES
            if command != CMD_WRITE:
                self._start = start = body_start
                handle(flags, command, cookie, offset, length, None)
                continue
            body_end = body_start + length
            if length <= COPY_BYTES_MAX:
                if body_end > end:
                    return
                self._start = start = body_end
                handle(flags, command, cookie, offset, length, bytes(view[body_start:body_end]))
                continue
            if length > REQUEST_BYTES_MAX:
                self._start = body_start
                self._skip_bytes, self._skipped = length, partial(handle, flags, command, cookie, offset, length, None)
                return
            body = bytearray(length)
            have = min(end, body_end) - body_start
            body[:have] = view[body_start : body_start + have]
            self._start = start = body_start + have
            if have == length:
                handle(flags, command, cookie, offset, length, body)
                continue
            self._head = head
            self._body = body
            self._body_view = memoryview(body)
            self._body_end = have
            return
