"""One client: a receiver on a channel that answers requests to completion.

An option that must wait, such as one that opens a volume or lists the exports, runs as a task, and the connection reads
nothing meanwhile. After the negotiation, the connection checks each request and passes it to the volume with a
callback, which queues the reply. The replies that are ready at the end of a *pass* over the received bytes are sent in
one write. Only a request for a dirty bitmap is a task.

The requests in flight, their bytes (data of reads and writes) and the channel's send queue are bounded. While any of
them is at its limit, the connection stops reading.

A killed client's host sends the end of the connection behind all requests that it still has, and answers probes until
then. Only a reply would reveal that the client is gone. So a connection whose requests all wait reads on, up to higher
limits. Beyond those, it cannot tell a living client from a dead one, and ends rather than let a write be repeated.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

import anyio

from sheepdog.api import (
    Buffer,
    Channel,
    Comparison,
    GrowingVolume,
    InvalidParameters,
    ReadOnlyObject,
    SheepdogError,
    StoreError,
    StoreFull,
    VdiLocked,
    Volume,
)
from sheepdog_frontend_nbd import protocol
from sheepdog_frontend_nbd.bitmaps import dirty_states
from sheepdog_frontend_nbd.decoder import Decoder
from sheepdog_frontend_nbd.protocol import (
    CHUNK_DONE,
    CHUNK_MAGIC,
    CMD_READ,
    CMD_WRITE,
    FLAG_FAST_ZERO,
    FLAG_FUA,
    FLAG_NO_HOLE,
    FLAG_REQ_ONE,
    OFFSET_DATA_HEAD,
    SIMPLE_REPLY,
    SIMPLE_REPLY_MAGIC,
    ChunkType,
    Command,
    Errno,
    KiB,
    MiB,
    ProtocolViolation,
)

logger = logging.getLogger(__name__)

REQUESTS_MAX = 256
INFLIGHT_BYTES_MAX = 64 * MiB
STALLED_REQUESTS_MAX = 4096
STALLED_BYTES_MAX = 544 * MiB  # more than QEMU's 16 requests of the largest size
STALL_S = 0.5  # a connection at its limits is stalled if no request ends for this long
BLIND_S = 2.0  # after a stall of this length at the higher limits, the client may have a successor
CLIENT_POLL_S = 0.1
HOLE_BYTES_MIN = 32 * KiB  # shorter reads are not worth a check for a hole
EXTENTS_MAX = 16 * KiB  # descriptors in one block status reply
_EXTENT_BYTES = 64  # of memory, while its reply is put together
_OFFSET_DATA = int(ChunkType.OFFSET_DATA)
_RESULT_NO_MEM = 0x12
_RESULTS_SHUTDOWN = (0x11, 0x8D)
_REFUSALS = {  # not ENOTSUP, which a client that asks for fast zeroes expects
    Errno.EINVAL: "unknown command or flags, too much data, or not inside the export",
    Errno.EPERM: "the export is read-only",
    Errno.ENOSPC: "a change beyond the end of the export",
}

Spawn = Callable[[Callable[[], Coroutine[Any, Any, None]]], None]  # Any: the coroutine's unused yield and send types


def errno_of(error: Exception) -> Errno:
    """The NBD error number that the client gets for an error."""
    if isinstance(error, StoreFull):
        return Errno.ENOSPC
    if isinstance(error, ReadOnlyObject | VdiLocked):
        return Errno.EPERM
    if isinstance(error, InvalidParameters):
        return Errno.EINVAL
    if isinstance(error, SheepdogError):
        if error.result == _RESULT_NO_MEM:
            return Errno.ENOMEM
        if error.result in _RESULTS_SHUTDOWN:
            return Errno.ESHUTDOWN
    return Errno.EIO


class Negotiates(Protocol):
    """Answers the messages of the negotiation phase."""

    zeroes: bool
    chosen: bytes | None
    spawn: Spawn

    def client_flags(self, flags: int) -> None: ...

    def option(self, code: int, data: bytes | None) -> None: ...


class Connection:
    """The receiver of one client's bytes.

    ``ended`` is called once, when the connection is gone and no request of it is in flight any more.
    """

    def __init__(
        self,
        channel: Channel,
        ended: Callable[[Connection], None],
        *,
        greeted: bool = False,
    ) -> None:
        self.channel = channel
        self.volume: Volume | None = None
        self.negotiation: Negotiates  # sets itself
        self.decoder = Decoder(self, greeted=greeted)
        self.structured = False
        self.block_status = False  # base:allocation was negotiated
        self.bitmaps: dict[int, Comparison] = {}  # by context id; closed with the volume
        self.retired = False  # TLS took over the channel
        self._ended = ended
        self._size_bytes = 0
        self._read_only = True
        self._read_flags = FLAG_FUA
        self._out: list[Buffer] = []
        self._passing = False  # received bytes are being processed
        self._inflight = 0
        self._inflight_bytes = 0
        self._negotiating = False  # an option is waiting, or the connection waits for proof that its client is alive
        self._paused = False
        self._requests_max, self._bytes_max = REQUESTS_MAX, INFLIGHT_BYTES_MAX
        self._is_watched = False  # ``_watch_stall`` runs
        self._stalled_s = 0.0  # at a limit, since the last reply
        self._finished = False  # the client has stopped sending; closed when all its requests are answered
        self._farewell = False  # the client has sent DISC
        self._stopping = False  # the sheep is stopping, so requests that fail now get no reply
        self._closing = False  # no more requests; closed when those in flight have ended
        self._closed = False
        self._gone = False  # the channel has ended
        self._told = False
        self._loss: Exception | None = None
        self._refusals: set[str] = set()
        self._current_size: Callable[[], int] = lambda: self._size_bytes
        self._grown: Callable[[], None] | None = None
        self._seen_bytes = 0  # the size at which growth was last reported
        self._held: Callable[[], None] | None = None  # starts the request that noticed it

    # ---- the receiver

    def get_buffer(self, size_hint: int) -> memoryview:
        return self.decoder.get_buffer(size_hint)

    def buffer_updated(self, count: int) -> None:
        if self._closing:
            return  # ignores the bytes after DISC or a protocol violation
        self._passing = True
        try:
            self.decoder.received(count)
        except ProtocolViolation as violation:
            self._violated(violation)
        self._end_pass()

    def finished(self) -> None:
        """The client has stopped sending. Its requests are still executed, and answered if it still listens."""
        self._finished = True
        if self.volume is not None:
            self.volume.stop_waiting()  # a killed client looks the same as one that awaits its replies
        self._end_pass()

    def closed(self, error: Exception | None) -> None:
        if error is not None:
            logger.debug("nbd client %s: %s", self.channel.remote, error)
        self._gone = self._closing = True
        if self._inflight and self.volume is not None:
            if self._farewell:
                self.volume.stop_waiting()  # requests before DISC still run, but no longer wait for the cluster
            else:
                self.volume.abandon()  # the client may send it again through another sheep, and newer writes after it
        self._out.clear()
        self.decoder.close()
        self._tell_ended()

    def writable(self) -> None:
        self._balance()

    # ---- flow

    def _violated(self, violation: ProtocolViolation) -> None:
        logger.info("nbd client %s is disconnected: %s", self.channel.remote, violation)
        self.finish()

    def finish(self) -> None:
        """Nothing more is read; the connection is closed when requests in flight have been answered."""
        self._closing = True
        self.decoder.drop()
        if not self._inflight and not self._passing:
            self._flush()
            self._close()
        elif self._paused and not (self._gone or self._finished):
            self._paused = False
            self.channel.resume_reading()  # to see the end of the connection

    def _close(self) -> None:
        if not self._gone and not self._closed:
            self._closed = True
            self.channel.close()

    def retire(self) -> int:
        """Sends the queued replies, and gives up the channel so that TLS can take it over.

        :return: the number of bytes that were received but not decoded.
        """
        self._flush()
        self.retired = self._gone = self._closing = self._told = True
        waiting = self.decoder.waiting
        self.decoder.drop()
        return waiting

    def stop(self) -> None:
        """The front end ends: as ``finish``, and an idle client is disconnected at once."""
        self._stopping = True
        self.finish()

    def _unanswered(self, error: Exception) -> bool:
        """Whether a request failed because the sheep is stopping. If so, this ends the connection without a reply.

        A client that can reconnect (QEMU with a reconnect-delay) then repeats the request. An error would reach the
        guest, and after ESHUTDOWN QEMU does not even reconnect.
        """
        errno = errno_of(error)
        if errno != Errno.ESHUTDOWN and not (self._stopping and errno == Errno.EIO):
            return False
        self.stop()
        return True

    def _end_pass(self) -> None:
        """Sends the queued replies, and then decodes more requests as far as the limits allow."""
        decoder = self.decoder
        while True:
            self._passing = False
            self._flush()
            if self._closing:
                if not self._inflight:
                    self._close()
                return
            blocked = self._over()
            if not blocked and self._paused and not self.channel.is_there():
                blocked = self._negotiating = True
                self.negotiation.spawn(self._await_client)
            if not blocked and decoder.blocked:
                # Callbacks made room while the pass ran, or an option has been answered.
                decoder.blocked = False
                self._passing = True
                try:
                    decoder.pump()
                except ProtocolViolation as violation:
                    self._violated(violation)
                continue
            if self._finished and not blocked:
                self.finish()  # everything complete was handed on
                continue
            decoder.blocked = blocked
            if blocked != self._paused:
                self._paused = blocked
                if blocked:
                    self.channel.pause_reading()
                else:
                    self.channel.resume_reading()
            if blocked and not self._is_watched and self._exceeds(REQUESTS_MAX, INFLIGHT_BYTES_MAX):
                self._is_watched = True
                self.negotiation.spawn(self._watch_stall)
            return

    async def _watch_stall(self) -> None:
        """Raises the limits while no request ends."""
        usual = REQUESTS_MAX, INFLIGHT_BYTES_MAX
        try:
            while not self._closing and self._exceeds(*usual):
                is_stalled = self._stalled_s > STALL_S
                self._requests_max, self._bytes_max = (STALLED_REQUESTS_MAX, STALLED_BYTES_MAX) if is_stalled else usual
                self._balance()
                await anyio.sleep(CLIENT_POLL_S)
                self._stalled_s += CLIENT_POLL_S
        finally:
            self._is_watched, self._stalled_s = False, 0.0
            self._requests_max, self._bytes_max = usual

    def _is_there(self) -> bool:
        """As ``Channel.is_there``, before a change is repeated."""
        if self._stalled_s > BLIND_S and self._exceeds(STALLED_REQUESTS_MAX, STALLED_BYTES_MAX):
            if not self._closed:
                self._closed = True
                logger.warning("nbd client %s is disconnected: too many of its requests wait", self.channel.remote)
                self.channel.abort()
            return False
        return self.channel.is_there()

    def _exceeds(self, requests_max: int, bytes_max: int) -> bool:
        return self._inflight >= requests_max or self._inflight_bytes >= bytes_max

    async def _await_client(self) -> None:
        """Delays unread requests until their client proves alive. It may have repeated them through another sheep."""
        try:
            while not self._closing and not self.channel.is_there():
                await anyio.sleep(CLIENT_POLL_S)
        finally:
            self.resume()

    def _over(self) -> bool:
        return (
            self._negotiating
            or self._inflight >= self._requests_max
            or self._inflight_bytes >= self._bytes_max
            or self.channel.congested
        )

    def _balance(self) -> None:
        """Resumes decoding or closing after an event outside a pass."""
        if not self._passing and (self.decoder.blocked or self._closing):
            self._end_pass()

    def _flush(self) -> None:
        out = self._out
        if out:
            self._out, self._stalled_s = [], 0.0
            if not self._gone:
                self.channel.write(out)

    def send(self, data: Buffer) -> None:
        """Sends ``data`` after the replies that are already queued."""
        self._out.append(data)
        if not self._passing:
            self._flush()

    # ---- negotiation

    def client_flags(self, flags: int) -> None:
        self.negotiation.client_flags(flags)

    def option(self, code: int, data: bytes | None) -> None:
        self.negotiation.option(code, data)

    def hold(self) -> None:
        """Nothing more is read until ``resume``."""
        self._negotiating = True
        self.decoder.blocked = True

    def awaits_answer(self) -> bool:
        """Whether the client may still be there, although nothing is read."""
        self.channel.is_there()  # the channel then notices a connection that has ended
        return not (self._closing or self._finished)

    @property
    def is_drained(self) -> bool:
        """Whether the client is connected, and all its bytes so far are decoded."""
        return not (self._closing or self._finished or self.decoder.waiting)

    def resume(self) -> None:
        """Resumes reading after ``hold``."""
        self._negotiating = False
        self._balance()
        self._tell_ended()

    def serve(self, volume: Volume, *, read_only: bool, structured: bool, block_status: bool) -> None:
        """From now on the client sends requests for ``volume``, which this connection closes when it ends."""
        self.volume = volume
        volume.watch(self._is_there)
        volume.identify_client(self.channel.remote, self.channel.local)
        self.structured = structured
        self.block_status = block_status
        self._size_bytes = volume.info.size_bytes
        if isinstance(volume, GrowingVolume):
            self._current_size = volume.current_size_bytes
        self._read_only = read_only
        self._read_flags = FLAG_FUA | protocol.FLAG_DF if structured else FLAG_FUA
        self.decoder.transmission = True

    def watch_growth(self, grown: Callable[[], None]) -> None:
        """The first request after the volume has grown is held back, nothing more is read, and ``grown`` is called.

        ``resume_held`` or ``drop_held`` must follow.
        """
        self._grown = grown
        self._seen_bytes = self._size_bytes

    def resume_held(self) -> None:
        """Starts the request that was held back. The connection continues with the old size."""
        held, self._held = self._held, None
        self._negotiating = False
        if held is not None and not self._closing:
            held()
        self.resume()

    def report_growth_again(self) -> None:
        """The next request is held back again, because the client still has the old size."""
        self._seen_bytes = self._size_bytes

    def drop_held(self) -> bool:
        """As ``finish``: the client sends what is unanswered again. Returns False if it was leaving anyway."""
        self._held = None
        staying = not self._closing and not self._finished
        self.finish()
        self.resume()
        return staying

    def _tell_ended(self) -> None:
        if self._gone and not self._inflight and not self._negotiating and not self._told:
            self._told = True
            self._ended(self)

    # ---- requests

    def request(
        self, flags: int, command: int, cookie: int, offset: int, length: int, payload: bytes | bytearray | None
    ) -> None:
        if self._grown is not None and self._current_size() > self._seen_bytes and command != Command.DISC:
            self._seen_bytes = self._current_size()
            self._held = partial(self.request, flags, command, cookie, offset, length, payload)
            self.hold()
            self._grown()
            return
        if offset + length > self._size_bytes:
            self._size_bytes = self._current_size()  # a kernel device grows without reconnecting
        if command == CMD_READ:
            if (
                0 < length <= protocol.REQUEST_BYTES_MAX
                and offset + length <= self._size_bytes
                and not flags & ~self._read_flags
            ):
                volume = self.volume
                assert volume is not None, "requests follow the choice of an export"
                if self.structured and length >= HOLE_BYTES_MIN and self._is_hole(volume, offset, length):
                    self._out.append(protocol.hole_chunk(cookie, offset, length))
                    return
                self._begin(length)
                volume.read(offset, length, partial(self._read_done, cookie, offset, length))
            else:
                self._odd_read(flags, cookie, offset, length)
        elif command == CMD_WRITE:
            if (
                not self._read_only
                and offset + length <= self._size_bytes
                and not flags & ~FLAG_FUA
                and payload is not None
            ):
                volume = self.volume
                assert volume is not None, "requests follow the choice of an export"
                self._begin(length)
                volume.write(offset, payload, partial(self._changed, cookie, length, flags & FLAG_FUA))
            elif flags & ~FLAG_FUA or payload is None:
                self._refuse(cookie, Errno.EINVAL)
            else:
                self._refuse(cookie, Errno.EPERM if self._read_only else Errno.ENOSPC)
        else:
            self._other(flags, command, cookie, offset, length)

    def _read_done(
        self,
        cookie: int,
        offset: int,
        length: int,
        error: Exception | None,
        data: Any,  # Any: a buffer
    ) -> None:
        if error is None and len(data) == length:
            out = self._out
            if self.structured:
                out.append(OFFSET_DATA_HEAD.pack(CHUNK_MAGIC, CHUNK_DONE, _OFFSET_DATA, cookie, 8 + length, offset))
            else:
                out.append(SIMPLE_REPLY.pack(SIMPLE_REPLY_MAGIC, 0, cookie))
            out.append(data)
        elif error is None or not self._unanswered(error):
            self._read_error(cookie, errno_of(error) if error else Errno.EIO, str(error or "short read"))
        self._inflight -= 1
        self._inflight_bytes -= length
        if not self._passing:
            self._completed()

    def _changed(self, cookie: int, length: int, fua: int, error: Exception | None, _: Any) -> None:  # Any: nothing
        """Completes a command whose reply has no data, after a flush if the command has FUA."""
        if fua and error is None:
            volume = self.volume
            assert volume is not None, "requests follow the choice of an export"
            volume.flush(partial(self._flushed, cookie, length, True))
            return
        if error is None or not self._unanswered(error):
            self._out.append(SIMPLE_REPLY.pack(SIMPLE_REPLY_MAGIC, 0 if error is None else errno_of(error), cookie))
        self._inflight -= 1
        self._inflight_bytes -= length
        if not self._passing:
            self._completed()

    def _flushed(self, cookie: int, length: int, fua: bool, error: Exception | None, _: Any) -> None:  # Any: nothing
        """The node reports lost writes only once. If a write with FUA gets that error, the next flush must fail too."""
        if not fua:
            error, self._loss = error or self._loss, None
        elif isinstance(error, SheepdogError) and error.result == StoreError.result:
            self._loss = error
        self._changed(cookie, length, 0, error, None)

    def _completed(self) -> None:
        """A request ended outside of a pass."""
        if self._gone:
            self._out.clear()
            self._tell_ended()
        elif self.decoder.blocked or self._closing:
            self._end_pass()
        else:
            self._flush()

    def _begin(self, length: int = 0) -> None:
        self._inflight += 1
        self._inflight_bytes += length
        if self._inflight >= self._requests_max or self._inflight_bytes >= self._bytes_max:
            self.decoder.blocked = True

    def _odd_read(self, flags: int, cookie: int, offset: int, length: int) -> None:
        if flags & ~self._read_flags:
            self._refuse_read(cookie, Errno.EINVAL, "unknown flags")
        elif offset + length > self._size_bytes:
            self._refuse_read(cookie, Errno.EINVAL, "beyond the end of the export")
        elif length > protocol.REQUEST_BYTES_MAX:
            # EOVERFLOW means "too large for one chunk", so it is only for a client that has set DF.
            errno = Errno.EOVERFLOW if flags & protocol.FLAG_DF else Errno.EINVAL
            self._refuse_read(cookie, errno, f"at most {protocol.REQUEST_BYTES_MAX} bytes at once")
        else:
            self._out.append(protocol.none_chunk(cookie) if self.structured else protocol.simple_reply(cookie))

    def _read_error(self, cookie: int, errno: int, message: str) -> None:
        # Reads and block status have structured errors only, once structured replies were agreed on.
        if self.structured:
            self._out.append(protocol.error_chunk(cookie, errno, message))
        else:
            self._out.append(protocol.simple_reply(cookie, errno))

    def _refuse_read(self, cookie: int, errno: Errno, why: str) -> None:
        self._log_refusal(why)
        self._read_error(cookie, errno, why)

    def _refuse(self, cookie: int, errno: Errno) -> None:
        if errno in _REFUSALS:
            self._log_refusal(_REFUSALS[errno])
        self._out.append(protocol.simple_reply(cookie, errno))

    def _log_refusal(self, why: str) -> None:
        """Once for each reason. Errors of requests that have reached the volume are logged there."""
        if why not in self._refusals:
            self._refusals.add(why)
            logger.warning("nbd client %s: a request is refused: %s", self.channel.remote, why)

    def _other(self, flags: int, command: int, cookie: int, offset: int, length: int) -> None:
        volume = self.volume
        assert volume is not None, "requests follow the choice of an export"
        allowed = protocol.FLAGS_OF.get(command)
        if command == Command.BLOCK_STATUS:
            self._block_status(volume, flags, cookie, offset, length)
        elif command == Command.DISC:
            self._farewell = True
            self.finish()
        elif allowed is None or flags & ~allowed:
            self._refuse(cookie, Errno.EINVAL)
        elif command == Command.FLUSH:
            self._begin()
            volume.flush(partial(self._flushed, cookie, 0, False))
        elif command == Command.CACHE:
            self._cache(volume, cookie, offset, length)
        elif self._read_only:
            self._refuse(cookie, Errno.EPERM)
        elif offset + length > self._size_bytes:
            self._refuse(cookie, Errno.ENOSPC if command == Command.WRITE_ZEROES else Errno.EINVAL)
        elif command == Command.TRIM:
            self._begin()
            volume.discard(offset, length, partial(self._changed, cookie, 0, flags & FLAG_FUA))
        elif flags & FLAG_FAST_ZERO and not self._is_fast(volume, flags, offset, length):
            self._refuse(cookie, Errno.ENOTSUP)
        else:
            self._begin()
            done = partial(self._changed, cookie, 0, flags & FLAG_FUA)
            volume.write_zeroes(offset, length, not flags & FLAG_NO_HOLE, done)

    def _is_hole(self, volume: Volume, offset: int, length: int) -> bool:
        extents = volume.extents(offset, length)
        return len(extents) == 1 and not extents[0][1]

    def _is_fast(self, volume: Volume, flags: int, offset: int, length: int) -> bool:
        """Whether zeroing is quicker than writing zeros: only map entries change, no data is written."""
        if flags & FLAG_NO_HOLE:
            return False
        object_bytes = volume.info.object_bytes
        end = offset + length
        head = min(-offset % object_bytes, length)
        tail = end % object_bytes if end != self._size_bytes and head < length else 0
        return (not head or self._is_hole(volume, offset, head)) and (
            not tail or self._is_hole(volume, end - tail, tail)
        )

    def _cache(self, volume: Volume, cookie: int, offset: int, length: int) -> None:
        """Reads the range, or the start of a long one, to load it into the page caches of the replica nodes."""
        if offset + length > self._size_bytes:
            self._refuse(cookie, Errno.EINVAL)
        else:
            length = min(length, protocol.REQUEST_BYTES_MAX)
            self._begin(length)
            volume.read(offset, length, partial(self._changed, cookie, length, 0))

    def _block_status(self, volume: Volume, flags: int, cookie: int, offset: int, length: int) -> None:
        allowed = protocol.FLAGS_OF[Command.BLOCK_STATUS]
        negotiated = self.block_status or self.bitmaps
        if not negotiated or flags & ~allowed or not length or offset + length > self._size_bytes:
            self._refuse_read(
                cookie, Errno.EINVAL, "no metadata context was negotiated, or the range is not inside the export"
            )
            return
        count_max = 1 if flags & FLAG_REQ_ONE else EXTENTS_MAX
        contexts = {}
        if self.block_status:
            contexts[protocol.BASE_ALLOCATION_ID] = [
                (count, 0 if allocated else protocol.STATE_HOLE | protocol.STATE_ZERO)
                for count, allocated in volume.extents(offset, length)[:count_max]
            ]
        if self.bitmaps:
            self._begin(len(self.bitmaps) * count_max * _EXTENT_BYTES)
            self.negotiation.spawn(partial(self._dirty_status, cookie, offset, length, count_max, contexts))
        else:
            self._status_reply(cookie, contexts)

    async def _dirty_status(
        self, cookie: int, offset: int, length: int, count_max: int, contexts: dict[int, list[tuple[int, int]]]
    ) -> None:
        bitmaps = self.bitmaps
        try:
            for number, bitmap in bitmaps.items():
                if not self._gone:
                    contexts[number] = await dirty_states(bitmap, offset, length, count_max)
            self._status_reply(cookie, contexts)
        except SheepdogError as error:
            if not self._unanswered(error):
                self._refuse_read(cookie, errno_of(error), f"the dirty bitmap cannot be read: {error}")
        except Exception:
            logger.exception("nbd client %s: a dirty bitmap cannot be read", self.channel.remote)
            self._read_error(cookie, Errno.EIO, "the dirty bitmap cannot be read")
        finally:
            self._inflight -= 1
            self._inflight_bytes -= len(bitmaps) * count_max * _EXTENT_BYTES
            self._completed()

    def _status_reply(self, cookie: int, contexts: dict[int, list[tuple[int, int]]]) -> None:
        for count, (number, states) in enumerate(contexts.items(), 1):
            self._out.append(protocol.block_status_chunk(cookie, number, states, last=count == len(contexts)))
