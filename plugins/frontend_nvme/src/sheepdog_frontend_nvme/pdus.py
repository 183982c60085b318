"""Decodes and encodes the protocol data units (PDUs) of the NVMe TCP Transport specification, without any I/O."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from struct import Struct
from typing import Protocol

import anycrc

from sheepdog.api import Buffer
from sheepdog_frontend_nvme.protocol import ADMIN_DATA_BYTES_MAX, ENTRY, TRANSFER_BYTES_MAX, Entry, KiB

IC_REQUEST, IC_RESPONSE, HOST_TERMINATION, TERMINATION, CAPSULE, RESPONSE, HOST_DATA, DATA = range(8)
READY_TO_TRANSFER = 9
HEADER_DIGEST, DATA_DIGEST, LAST_PDU = 1, 2, 4  # flags; the first two also choose the digests of a connection

_COMMON = Struct("<BBBBI")  # type, flags, header length, data offset, PDU length
_INITIALIZE = Struct("<BBBBIHBBI112x")  # then version, data alignment, digests, and a limit
_RESPONSE = Struct("<BBBBIQHHHH")  # then result, queue head, queue, command, status
_TRANSFER = Struct("<BBBBIHHII4x")  # then command, tag, offset, length
_TERMINATION = Struct("<BBBBIHI10x")  # then status, and the offset of the faulty field
_DIGEST = Struct("<I")
_HEADER_BYTES = {IC_REQUEST: 128, HOST_TERMINATION: 24, CAPSULE: 72, HOST_DATA: 24}
_QUOTED_BYTES_MAX = 128  # of the faulty header in a termination

_BUFFER_BYTES_FIRST = 16 * KiB
_BUFFER_BYTES_BUSY = 256 * KiB  # the buffer of an I/O queue grows to this size under load

crc32c: Callable[[Buffer], int] = anycrc.Model("CRC32-ISCSI").calc


class Fatal(IntEnum):
    """The reasons for which a connection is terminated."""

    INVALID_HEADER_FIELD = 1
    SEQUENCE_ERROR = 2
    HEADER_DIGEST_ERROR = 3
    OUT_OF_RANGE = 4
    LIMIT_EXCEEDED = 5
    UNSUPPORTED_PARAMETER = 6


class Violation(Exception):
    """The host has broken the transport protocol, so the connection must end."""

    def __init__(self, status: Fatal, message: str, information: int = 0) -> None:
        """:param information: usually the offset of the faulty field."""
        super().__init__(message)
        self.status = status
        self.information = information


class Handler(Protocol):
    """Acts on what the host sends. ``intact`` is False if the data does not match its digest."""

    def initialize(self, alignment: int, digests: int) -> None:
        """The first PDU. ``alignment`` is in bytes."""

    def capsule(self, entry: Entry, data: bytes | None, intact: bool) -> None:
        """A command, with its in-capsule data."""

    def host_data(self, cid: int, tag: int, offset: int, data: memoryview, intact: bool) -> None:
        """Data that the controller has asked for. It is valid only during the call."""

    def terminated(self) -> None:
        """The host ends the connection because of an error."""


class Decoder:
    """Owns the receive buffer of one connection, and hands on each PDU when it is complete."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler
        self._view = memoryview(bytearray(_BUFFER_BYTES_FIRST))
        self._start = self._end = 0
        self._initialized = False
        self._digests = 0
        self._stopped = False
        self.capsule_data_max = self.transfer_max = ADMIN_DATA_BYTES_MAX
        """The limits for the data of one PDU. They are raised when the connection has become an I/O queue."""

    def get_buffer(self) -> memoryview:
        """Where the next bytes belong."""
        return self._view[self._end :]

    def stop(self) -> None:
        """Hands on nothing more, and frees the buffer."""
        self._stopped = True
        self._view = memoryview(bytearray(KiB))
        self._start = self._end = 0

    def faulty_header(self) -> bytes:
        """The header that was being decoded when a ``Violation`` was raised."""
        there = self._view[self._start : self._end]
        return bytes(there[: min(max(there[2], _COMMON.size), _QUOTED_BYTES_MAX)])

    def received(self, count: int) -> None:
        """Decodes ``count`` more bytes of the buffer.

        :raises Violation: also from the handler.
        """
        if self._stopped:
            return
        view, start = self._view, self._start
        self._end = end = self._end + count
        needed = 0
        while end - start >= 8:
            kind, flags, header_bytes, offset, length = _COMMON.unpack_from(view, start)
            if kind == CAPSULE and header_bytes == 72 and not flags | self._digests and self._initialized:
                # The fast path: a command without digests and padding.
                if length == 72 and not offset and end - start >= 72:
                    self._handler.capsule(ENTRY.unpack_from(view, start + 8), None, True)
                elif offset == 72 and 72 < length <= 72 + self.capsule_data_max and end - start >= length:
                    data = bytes(view[start + 72 : start + length])
                    self._handler.capsule(ENTRY.unpack_from(view, start + 8), data, True)
                elif not self._decode(view[start:end], kind, flags, header_bytes, offset, length):
                    needed = length
                    break
            elif not self._decode(view[start:end], kind, flags, header_bytes, offset, length):
                needed = length
                break
            if self._stopped:
                return  # type: ignore[unreachable]  # the handler can stop the decoder
            self._start = start = start + length
        if start == end < len(view):
            self._start = self._end = 0
        else:
            self._make_room(needed)

    def _make_room(self, needed: int) -> None:
        """The buffer has free space, and enough for the rest of an incomplete PDU of ``needed`` bytes."""
        view, start, end = self._view, self._start, self._end
        size = len(view)
        if end < size and start + needed <= size:
            return
        if self.transfer_max > ADMIN_DATA_BYTES_MAX and (needed > size or size < _BUFFER_BYTES_BUSY):
            self._view = memoryview(bytearray(max(needed, _BUFFER_BYTES_BUSY)))
        self._view[: end - start] = view[start:end]
        self._start, self._end = 0, end - start

    def _decode(self, there: memoryview, kind: int, flags: int, header_bytes: int, offset: int, length: int) -> bool:
        """Checks a PDU as far as it has arrived, and hands it on if it is complete. Returns whether it was."""
        if kind not in _HEADER_BYTES:
            raise Violation(Fatal.INVALID_HEADER_FIELD, f"a PDU has the unknown type {kind}")
        if header_bytes != _HEADER_BYTES[kind]:
            raise Violation(Fatal.INVALID_HEADER_FIELD, f"a header of type {kind} has {header_bytes} bytes", 2)
        if kind == HOST_TERMINATION:
            self._handler.terminated()
            self.stop()
            return True
        if (kind == IC_REQUEST) == self._initialized:
            raise Violation(Fatal.SEQUENCE_ERROR, "a connection must start with exactly one ICReq")
        if kind == IC_REQUEST:
            return self._initialize(there, length)
        data_end = self._data_end(kind, flags, header_bytes, offset, length)
        if flags & HEADER_DIGEST:  # as soon as possible, because a damaged length would make us wait for nothing
            if len(there) < header_bytes + 4:
                return False
            (digest,) = _DIGEST.unpack_from(there, header_bytes)
            if digest != crc32c(there[:header_bytes]):
                raise Violation(Fatal.HEADER_DIGEST_ERROR, "a header does not match its digest", digest)
        if len(there) < length:
            return False
        data = there[offset:data_end]
        intact = not flags & DATA_DIGEST or _DIGEST.unpack_from(there, data_end)[0] == crc32c(data)
        if kind == CAPSULE:
            self._handler.capsule(ENTRY.unpack_from(there, 8), bytes(data) if data_end else None, intact)
            return True
        cid, tag, data_offset, data_bytes = _TRANSFER.unpack_from(there)[5:]
        if data_bytes != len(data) or not data_bytes:
            raise Violation(Fatal.INVALID_HEADER_FIELD, "the two lengths of a data PDU disagree", 16)
        self._handler.host_data(cid, tag, data_offset, data, intact)
        return True

    def _data_end(self, kind: int, flags: int, header_bytes: int, offset: int, length: int) -> int:
        """Checks the layout of a PDU, and returns where its data ends; 0 if it has none."""
        header_end = header_bytes + 4 * (self._digests & HEADER_DIGEST)
        has_data = length != header_end
        if flags & (HEADER_DIGEST | DATA_DIGEST) != (self._digests if has_data else self._digests & HEADER_DIGEST):
            raise Violation(Fatal.INVALID_HEADER_FIELD, "a PDU has other digests than the connection", 1)
        if not has_data:
            return 0
        data_end = length - (4 if flags & DATA_DIGEST else 0)
        if not header_end <= offset < data_end:
            raise Violation(Fatal.INVALID_HEADER_FIELD, "the data of a PDU is outside of it", 3)
        if data_end - offset > (self.capsule_data_max if kind == CAPSULE else self.transfer_max):
            raise Violation(Fatal.LIMIT_EXCEEDED, f"a PDU has {data_end - offset} bytes of data")
        return data_end

    def _initialize(self, there: memoryview, length: int) -> bool:
        if length != _INITIALIZE.size:
            raise Violation(Fatal.INVALID_HEADER_FIELD, f"an ICReq has {length} bytes", 4)
        if len(there) < length:
            return False
        version, alignment, digests, _ = _INITIALIZE.unpack_from(there)[5:]
        if version:
            raise Violation(Fatal.UNSUPPORTED_PARAMETER, f"the PDU format {version} is unknown", 8)
        if alignment > 31:
            raise Violation(Fatal.INVALID_HEADER_FIELD, f"the data alignment {alignment} is invalid", 10)
        self._initialized = True
        self._digests = digests & (HEADER_DIGEST | DATA_DIGEST)
        self._handler.initialize(4 * (alignment + 1), self._digests)
        return True


class Encoder:
    """Makes the PDUs that a controller sends on one connection."""

    def __init__(self, alignment: int = 4, digests: int = 0) -> None:
        self._digests = digests
        self._signed = digests & HEADER_DIGEST  # as the flags of a PDU without data
        self._header_end = 28 if self._signed else 24
        self._padding = bytes(-self._header_end % alignment)
        self._data_offset = self._header_end + len(self._padding)
        self._overhead = self._data_offset + (4 if digests & DATA_DIGEST else 0)

    def initialized(self) -> bytes:
        """The answer to an ICReq."""
        return _INITIALIZE.pack(IC_RESPONSE, 0, 128, 0, 128, 0, 0, self._digests, TRANSFER_BYTES_MAX)

    def response(self, cid: int, status: int, result: int, head: int, queue: int) -> bytes:
        """The completion of a command."""
        header = _RESPONSE.pack(RESPONSE, self._signed, 24, 0, self._header_end, result, head, queue, cid, status << 1)
        return _with_digest(header) if self._signed else header

    def data(self, cid: int, data: Buffer) -> tuple[Buffer, ...]:
        """All data of a command, in one PDU."""
        digests, length = self._digests, len(data)
        header = _TRANSFER.pack(
            DATA, digests | LAST_PDU, 24, self._data_offset, self._overhead + length, cid, 0, 0, length
        )
        if self._data_offset != 24:
            header = (_with_digest(header) if self._signed else header) + self._padding
        return (header, data, _DIGEST.pack(crc32c(data))) if digests & DATA_DIGEST else (header, data)

    def ready_to_transfer(self, cid: int, tag: int, length: int) -> bytes:
        """Asks the host for all data of a command."""
        header = _TRANSFER.pack(READY_TO_TRANSFER, self._signed, 24, 0, self._header_end, cid, tag, 0, length)
        return _with_digest(header) if self._signed else header


def termination(violation: Violation, header: bytes) -> bytes:
    """Tells the host why its connection ends, and quotes the faulty header."""
    return _TERMINATION.pack(TERMINATION, 0, 24, 0, 24 + len(header), violation.status, violation.information) + header


def _with_digest(header: bytes) -> bytes:
    return header + _DIGEST.pack(crc32c(header))
