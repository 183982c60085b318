"""One TCP connection, which carries one pair of submission and completion queues.

A ``Queue`` collects the data of each command, passes the command to its handler, and sends the completions. Those that
are ready when a receive has been decoded leave in one write. The number of outstanding commands bounds its memory, and
it reads nothing while the host does not take its completions.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

from sheepdog.api import Buffer, Channel
from sheepdog_frontend_nvme.pdus import Decoder, Encoder, Fatal, Violation, termination
from sheepdog_frontend_nvme.protocol import (
    CAPSULE_DATA_BYTES_MAX,
    FABRICS,
    QUEUE_ENTRIES_MAX,
    SGL_IN_CAPSULE,
    SGL_TRANSPORT,
    TO_CONTROLLER,
    TRANSFER_BYTES_MAX,
    Command,
    Entry,
    Refusal,
    Status,
)

logger = logging.getLogger(__name__)

_FUSED = 0x03  # in the flags of a command

type Execute = Callable[[Queue, Entry, bytes | bytearray], None]
"""Executes a command with its data. It calls ``Queue.complete`` now or later, or raises ``Refusal``."""


@dataclass(slots=True)
class _Transfer:
    """A command whose data the host was asked for."""

    entry: Entry
    data: bytearray
    intact: bool = True


class Queue:
    """The receiver of one connection."""

    def __init__(
        self, channel: Channel, execute: Execute, ended: Callable[[], None], batch: AbstractContextManager[None]
    ) -> None:
        """:param ended: called once, when the connection carries no more commands."""
        self.channel = channel
        self._execute = execute
        self.id = 0
        self._entries = QUEUE_ENTRIES_MAX
        self._ended: Callable[[], None] | None = ended
        self._batch = batch
        self._decoder = Decoder(self)
        self._encoder = Encoder()
        self._transfers: dict[int, _Transfer] = {}  # by the command's id, which is also the tag
        self._out: list[Buffer] = []
        self._receiving = False
        self._received = 0  # commands
        self._completed = 0
        self._reported = 0  # completions that the host can have seen

    @property
    def is_open(self) -> bool:
        """Whether the connection still carries commands."""
        return self._ended is not None

    def connected(self, queue_id: int, entries: int) -> None:
        """The Connect command has given the queue its id and size."""
        self.id, self._entries = queue_id, entries

    def carry_io(self) -> None:
        """From now on the queue accepts large transfers."""
        self._decoder.capsule_data_max, self._decoder.transfer_max = CAPSULE_DATA_BYTES_MAX, TRANSFER_BYTES_MAX

    def complete(self, cid: int, status: int = 0, result: int = 0, data: Buffer | None = None) -> None:
        """Sends the completion of a command, after its data if it has any."""
        out = self._out
        if data:
            out += self._encoder.data(cid, data)
        out.append(self._encoder.response(cid, status, result, self._received % self._entries, self.id))
        self._completed += 1
        if not self._receiving:
            self._flush()

    def complete_with(self, command: Command, data: bytes) -> None:
        """Completes a command with ``data``, if the command has a buffer of that length."""
        if command.kind != SGL_TRANSPORT:
            raise Refusal(Status.SGL_TYPE_INVALID)
        if command.length != len(data):
            raise Refusal(Status.SGL_LENGTH_INVALID)
        self.complete(command.cid, data=data)

    def run(self, entry: Entry, data: bytes | bytearray) -> None:
        """Executes a command whose data is complete."""
        try:
            self._execute(self, entry, data)
        except Refusal as refusal:
            self.complete(entry[2], refusal.status, refusal.result)
            if refusal.status == Status.CONNECT_HOST:  # each guess costs a connection
                self.close()
        except Exception:
            logger.exception("a command of the nvme host %s failed unexpectedly", self.channel.remote)
            self.complete(entry[2], Status.INTERNAL_ERROR)

    def close(self) -> None:
        """Ends the connection after what is ready to be sent. Outstanding commands get no completion."""
        if self._ended is None:
            return
        self._flush()
        if self.channel.congested:
            self.channel.abort()
        else:
            self.channel.close()
        self._end()

    def _end(self) -> None:
        ended, self._ended = self._ended, None
        self._decoder.stop()
        self._transfers.clear()
        if ended is not None:
            ended()

    def _flush(self) -> None:
        out, self._out = self._out, []
        self._reported = self._completed
        if out and self._ended is not None:
            self.channel.write(out)
            if self.channel.congested:
                self.channel.pause_reading()

    # ---- the receiver

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._decoder.get_buffer()

    def buffer_updated(self, count: int) -> None:
        self._receiving = True
        try:
            with self._batch:
                self._decoder.received(count)
        except Violation as violation:
            logger.info("nvme host %s is disconnected: %s", self.channel.remote, violation)
            self._out.append(termination(violation, self._decoder.faulty_header()))
            self.close()
        finally:
            self._receiving = False
        if self._out:
            self._flush()

    def writable(self) -> None:
        self.channel.resume_reading()

    def closed(self, error: Exception | None) -> None:
        if error is not None:
            logger.debug("nvme host %s: %s", self.channel.remote, error)
        self._end()

    # ---- what the decoder hands on

    def initialize(self, alignment: int, digests: int) -> None:
        self._encoder = Encoder(alignment, digests)
        self._out.append(self._encoder.initialized())

    def terminated(self) -> None:
        logger.info("nvme host %s ends its connection because of a transport error", self.channel.remote)
        self.close()

    def capsule(self, entry: Entry, data: bytes | None, intact: bool) -> None:
        self._received += 1
        if self._received - self._reported > QUEUE_ENTRIES_MAX:
            raise Violation(Fatal.SEQUENCE_ERROR, f"more than {QUEUE_ENTRIES_MAX} commands are outstanding")
        opcode, flags, cid, nsid, address, length, kind, _, _, _ = entry
        if not intact:
            self.complete(cid, Status.TRANSIENT_TRANSPORT_ERROR)
        elif flags & _FUSED:
            self.complete(cid, Status.INVALID_FIELD)
        elif not length or (nsid if opcode == FABRICS else opcode) & 3 != TO_CONTROLLER:
            self.run(entry, b"")
        elif kind == SGL_TRANSPORT:
            self._request_data(entry, cid, length)
        elif kind != SGL_IN_CAPSULE:
            self.complete(cid, Status.SGL_TYPE_INVALID)
        elif data is not None and address + length <= len(data):
            self.run(entry, data[address : address + length])
        else:
            self.complete(cid, Status.SGL_OFFSET_INVALID if address else Status.SGL_LENGTH_INVALID)

    def _request_data(self, entry: Entry, cid: int, length: int) -> None:
        if cid in self._transfers:
            raise Violation(Fatal.SEQUENCE_ERROR, f"two outstanding commands have the id {cid}")
        if length > self._decoder.transfer_max:
            self.complete(cid, Status.INVALID_FIELD)
        else:
            self._transfers[cid] = _Transfer(entry, bytearray())
            self._out.append(self._encoder.ready_to_transfer(cid, cid, length))

    def host_data(self, cid: int, tag: int, offset: int, data: memoryview, intact: bool) -> None:
        transfer = self._transfers.get(cid)
        if transfer is None or tag != cid:
            raise Violation(Fatal.INVALID_HEADER_FIELD, "data arrives that was not requested", 10 if transfer else 8)
        length = transfer.entry[5]
        if offset != len(transfer.data) or offset + len(data) > length:
            raise Violation(Fatal.OUT_OF_RANGE, "data arrives out of order, or beyond the requested range")
        transfer.data += data
        transfer.intact &= intact
        if len(transfer.data) == length:
            del self._transfers[cid]
            if transfer.intact:
                self.run(transfer.entry, transfer.data)
            else:
                self.complete(cid, Status.TRANSIENT_TRANSPORT_ERROR)
