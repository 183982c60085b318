"""Connections over TCP and Unix sockets on asyncio, preferably uvloop: the built-in transport, and the base of others.

Two things decide what a small request costs here. The bytes of a connection are received into the buffer that its
receiver supplies (``asyncio.BufferedProtocol``), so nothing is copied or allocated on the way in. And on the way out a
system call costs several times what everything else does, so writes are corked: whatever core writes, to whichever
connection, while it handles one receive is queued and leaves in one call for each connection when that receive is done.
What is written outside of a receive (completions of worker threads, timers) leaves at the end of the loop's iteration
in the same way. Measured on uvloop with messages of 48 bytes and 4 KiB: 3.3 µs for a ``writelines`` each, 0.7 µs in
batches of 32; up to 64 KiB one joined ``write`` and ``writelines`` cost the same, above that ``writelines`` copies
nothing.

Under trio, which has no protocols, the same transport works through the stream adapter of ``toolkit.net.streams``.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import stat
import struct
import sys
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

import anyio
import anyio.abc

from sheepdog.contracts.transport import Accept, Address, Buffer, Channel, Listener, Receiver, Transport
from sheepdog.errors import TransportError
from sheepdog.toolkit.descriptors import is_reserved
from sheepdog.toolkit.net.file_ranges import FileRange
from sheepdog.toolkit.net.senders import Senders
from sheepdog.toolkit.net.socket_paths import FD_DIRECTORY, within_reach
from sheepdog.toolkit.net.splicing import Backlog, Pipe, Spliced, cut
from sheepdog.toolkit.net.streams import (
    StreamListening,
    StreamTransport,
    is_there,
    join_address,
    split_address,
    tune_socket,
)

logger = logging.getLogger(__name__)

REPORT_S = 60
KiB = 1024
HIGH_WATER_BYTES = 1024 * KiB  # queued beyond this, a channel is congested
LOW_WATER_BYTES = 256 * KiB  # drained below this, it is writable again
FLUSH_BYTES = 32 * KiB  # this much is sent before the receive ends, so that the peer can start working on it
JOIN_BYTES = 64 * KiB  # up to this much is joined: a copy is cheaper than a long list of buffers
BACKLOG = 1024


class _Cork:
    """Collects the channels that were written to, and flushes them together."""

    __slots__ = ("_loop", "_scheduled", "dirty", "in_receive", "pipe", "senders")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.pipe = Pipe()
        self.senders = Senders(loop)
        self.dirty: list[TcpChannel] = []
        self.in_receive = False
        """While this is set, the code that set it is responsible for the flush."""
        self._scheduled = False

    def flush_soon(self) -> None:
        """Schedules a flush for the end of this iteration of the loop."""
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._flush_scheduled)

    def _flush_scheduled(self) -> None:
        self._scheduled = False
        self.flush()

    def flush(self) -> None:
        self.in_receive = False
        dirty = self.dirty
        if dirty:
            self.dirty = []
            for channel in dirty:
                channel.flush()


class TcpChannel(Channel):
    """One connection over an asyncio transport."""

    __slots__ = (
        "_aborted",
        "_backlog",
        "_congested",
        "_cork",
        "_ended",
        "_gathers",
        "_local",
        "_peer_uid",
        "_queue",
        "_queued_bytes",
        "_reading",
        "_receiving",
        "_remote",
        "_transport",
    )

    def __init__(self, transport: asyncio.Transport, cork: _Cork, local: Address, remote: Address) -> None:
        self._transport = transport
        self._cork = cork
        self._local = local
        self._remote = remote
        self._peer_uid = _peer_uid(transport) if local.startswith("unix:") else None
        self._queue: list[Buffer] = []
        self._queued_bytes = 0
        self._backlog: Backlog | None = None
        self._congested = False
        self._reading = True
        self._receiving = True  # until the other side has sent everything
        self._ended = False  # close or abort was called, or the connection is lost
        self._aborted = False
        # uvloop hands a list of buffers to writev; asyncio in Python 3.11 joins them, copying large bodies for nothing.
        self._gathers = type(transport).__module__.startswith("uvloop")

    def write(self, buffers: Sequence[Buffer]) -> None:
        if self._ended:
            return
        queue = self._queue
        if not queue:
            cork = self._cork
            cork.dirty.append(self)
            if not cork.in_receive:
                cork.flush_soon()
        queue += buffers
        queued_bytes = self._queued_bytes
        for buffer in buffers:
            queued_bytes += len(buffer)
        self._queued_bytes = queued_bytes
        if queued_bytes >= FLUSH_BYTES:
            self.flush()

    def flush(self) -> None:
        """Passes all queued data to the operating system, or to the buffer that waits for the socket."""
        queue = self._queue
        if not queue:
            return
        queued_bytes = self._queued_bytes
        self._queue = []
        self._queued_bytes = 0
        if self._backlog:
            self._backlog.append(queue)
        elif len(queue) == 1:
            self._transport.write(queue[0])
        elif queued_bytes <= JOIN_BYTES:
            self._transport.write(b"".join(queue))
        else:
            self._write_many(queue)

    def write_now(self, data: Buffer) -> None:
        """As ``write``, but without corking, for a caller that knows that no more data follows soon."""
        if self._queue or self._backlog or self._ended:
            self.write((data,))
        else:
            self._transport.write(data)

    def splice(self, before: Sequence[Buffer], body: Buffer) -> Spliced | None:
        """Writes ``before`` and ``body``, if possible without copying the body. Only for core: see ``splicing``."""
        parts = None if self._ended or self._cork.pipe.refused else cut(body)
        if parts is None:
            self.write([*before, body])
            return None
        head, spliced, tail = parts
        self._write_before([*before, head], (spliced, [tail]) if tail else (spliced,))
        return spliced

    def send_file(self, before: Sequence[Buffer], body: FileRange) -> None:
        """Writes ``before`` and the file range. Only for core: see ``file_ranges``."""
        if not self._ended:
            self._write_before(before, (body,))

    @property
    def senders(self) -> Senders:
        """The threads of this channel's transport."""
        return self._cork.senders

    def lend_socket(self) -> int | None:
        """A new descriptor of the socket if no data waits for it. Only for core, which writes nothing else meanwhile.

        The caller closes it. Writes to it never block, and after an error the next ordinary write fails too.
        """
        self.flush()
        transport = self._transport
        if self._ended or self._backlog or transport.is_closing() or transport.get_write_buffer_size():
            return None
        try:
            return os.dup(transport.get_extra_info("socket").fileno())
        except OSError:
            return None

    def _write_before(self, before: Sequence[Buffer], rest: Sequence[list[Buffer] | Spliced | FileRange]) -> None:
        self.write(before)
        self.flush()
        if self._backlog is None:
            self._backlog = Backlog(self._transport, self._cork.pipe)
        self._backlog += rest
        self._backlog.advance(self._write_many)

    def _write_many(self, queue: list[Buffer]) -> None:
        if self._gathers:
            self._transport.writelines(queue)
            return
        small: list[Buffer] = []
        for buffer in queue:
            if len(buffer) < JOIN_BYTES:
                small.append(buffer)
                continue
            if small:
                self._transport.write(b"".join(small))
                small = []
            self._transport.write(buffer)
        if small:
            self._transport.write(b"".join(small))

    @property
    def congested(self) -> bool:
        return self._congested

    def pause_reading(self) -> None:
        if self._reading and self._receiving and not self._ended:
            self._reading = False
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self.paused and self._receiving and not self._ended:
            self._reading = True
            self._transport.resume_reading()

    @property
    def paused(self) -> bool:
        return not self._reading

    def keep_paused(self) -> None:
        """Pauses a paused channel again, because the event loop may have started reading by itself."""
        if self.paused and not self._ended:
            self._transport.resume_reading()  # asyncio of Python 3.11.2 reads while it believes it is paused
            self._transport.pause_reading()

    def close(self) -> None:
        if not self._ended:
            self.flush()
            for buffers in self._backlog.emptied() if self._backlog else ():
                self._write_many(buffers)
            self._ended = True
            self._transport.close()

    def abort(self) -> None:
        if not self._aborted:
            self._aborted = True
            self._ended = True
            self._drop()
            self._transport.abort()

    def is_there(self) -> bool:
        sock = self._transport.get_extra_info("socket")
        return sock is None or is_there(sock, self.abort)

    @property
    def peer_uid(self) -> int | None:
        """The user at the other end of a Unix socket. It is recorded when the connection is made."""
        return self._peer_uid

    @property
    def remote(self) -> Address:
        return self._remote

    @property
    def local(self) -> Address:
        return self._local

    # The protocol below calls these methods to report the events of the connection.

    def finished(self, receiver: Receiver | None) -> bool:
        """Handles the end of input. Returns whether the receiver may still answer, and will close the channel."""
        finished = getattr(receiver, "finished", None)
        if finished is None or self._ended:
            return False
        self._receiving = False  # resuming would only report the same end of input again
        finished()
        return True

    def set_congested(self, congested: bool) -> None:
        self._congested = congested
        if self._backlog and not congested:
            self._backlog.advance(self._write_many)

    def lost(self) -> None:
        self._ended = True
        self._aborted = True
        self._congested = False
        self._drop()

    def _drop(self) -> None:
        self._backlog = None
        self._queue = []
        self._queued_bytes = 0


@lru_cache(maxsize=16)
def _report_refusal(address: Address, period: int) -> None:
    """Logs once for each address and period."""
    logger.warning("refusing connections to %s, because file descriptors are running out; raise the limit", address)


class _Protocol(asyncio.BufferedProtocol):
    """Joins an asyncio transport to a channel and its receiver."""

    def __init__(
        self, channels: dict[TcpChannel, None], cork: _Cork, accept: Accept, address: Address, *, outgoing: bool = False
    ) -> None:
        """:param outgoing: this side connected to a server, whose silence keeps requests waiting."""
        self._channels = channels
        self._cork = cork
        self._accept = accept
        self._address = address
        self._outgoing = outgoing
        self._receiver: Receiver | None = None
        self._lost = False
        self._scratch = memoryview(bytearray(1))
        self.channel: TcpChannel | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # uvloop's is no subclass
        transport.set_write_buffer_limits(high=HIGH_WATER_BYTES, low=LOW_WATER_BYTES)
        sock = transport.get_extra_info("socket")
        if sock is not None and not self._outgoing and is_reserved(sock.fileno()):
            _report_refusal(self._address, int(asyncio.get_running_loop().time()) // REPORT_S)
            transport.abort()
            return
        local = _sockaddr_text(transport.get_extra_info("sockname"), self._address)
        remote = _sockaddr_text(transport.get_extra_info("peername"), local)
        if sock is not None and sock.family != socket.AF_UNIX:
            tune_socket(sock, outgoing=self._outgoing)
        channel = self.channel = TcpChannel(transport, self._cork, local, remote)
        self._channels[channel] = None
        try:
            receiver = self._accept(channel)
        except Exception:
            logger.exception("connection from %s was not accepted", remote)
            channel.abort()
            return
        self._receiver = receiver
        # The event loop asks for the protocol's methods when the protocol is set; let it find the receiver's own.
        self.get_buffer = receiver.get_buffer  # type: ignore[method-assign, assignment]  # saves a call per receive
        transport.set_protocol(self)
        if channel.paused:  # uvloop begins to read when this method returns, though it was told not to
            asyncio.get_running_loop().call_soon(channel.keep_paused)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._scratch  # only for a connection that was not accepted

    def buffer_updated(self, nbytes: int) -> None:
        if self._receiver is None:
            return
        cork = self._cork
        cork.in_receive = True
        try:
            self._receiver.buffer_updated(nbytes)
        except Exception:
            logger.exception("the receiver of %s failed", self.channel.remote if self.channel else "a connection")
            if self.channel is not None:
                self.channel.abort()
        finally:
            cork.flush()

    def eof_received(self) -> bool:
        if self.channel is None:
            return False
        self._cork.in_receive = True
        try:
            return self.channel.finished(self._receiver)  # False: what is queued is sent, then the connection is closed
        except Exception:
            logger.exception("the receiver of %s failed", self.channel.remote)
            return False
        finally:
            self._cork.flush()

    def pause_writing(self) -> None:
        if self.channel is not None:
            self.channel.set_congested(True)

    def resume_writing(self) -> None:
        if self.channel is not None and self._receiver is not None:
            self.channel.set_congested(False)
            self._receiver.writable()

    def connection_lost(self, exc: Exception | None) -> None:
        channel, receiver = self.channel, self._receiver
        if channel is None or self._lost:
            return
        self._lost = True
        channel.lost()
        self._channels.pop(channel, None)
        self._receiver = None
        if receiver is not None:
            receiver.closed(None if exc is None else _connection_broke(channel, exc))


# The listener removes its socket file itself. The loop would do so too, and log an error if the disk has failed.
_KEEP_FILE: dict[str, Any] = {"cleanup_socket": False} if sys.version_info >= (3, 13) else {}  # Any: for each option


class TcpListener(Listener):
    def __init__(self, servers: Sequence[asyncio.Server], addresses: Sequence[Address], forget: Callable[[], None]):
        self._servers = servers
        self._addresses = tuple(addresses)
        self._forget = forget

    @property
    def addresses(self) -> tuple[Address, ...]:
        return self._addresses

    async def aclose(self) -> None:
        # asyncio's own loop makes a connection's transport one turn after it has accepted it. If the server closes in
        # between, the socket stays open until garbage is collected.
        accepting = [sock for one in self._servers if type(one) is asyncio.Server for sock in one.sockets]
        try:
            for sock in accepting:
                asyncio.get_running_loop().remove_reader(sock)
            if accepting:
                await asyncio.sleep(0)
        finally:
            # Not wait_closed: that waits for the connections, which outlive the listener.
            for server in self._servers:
                server.close()
            self._servers = ()
            self._forget()
        await asyncio.sleep(0)  # the loop closes the sockets in its next turn


class TcpTransport(Transport):
    """The plain transport, for ``host:port``, ``[v6]:port``, ``:port`` (every interface) and ``unix:/path``."""

    def __init__(self, *, share_ports: bool = False) -> None:
        """:param share_ports: see ``sharing_ports``."""
        self._share_ports = share_ports
        self._cork: _Cork | None = None
        self._streams: StreamTransport | None = None
        # Dictionaries keep the order of opening, so that everything is closed in the same order each time.
        self._channels: dict[TcpChannel, None] = {}
        self._listeners: dict[TcpListener, None] = {}

    def sharing_ports(self) -> Transport:
        return TcpTransport(share_ports=True)

    async def connect(self, address: Address, make_receiver: Accept) -> Channel:
        streams = self._under_trio()
        if streams is not None:
            return await streams.connect(address, make_receiver)
        loop, cork = self._loop_and_cork()
        protocol = _Protocol(self._channels, cork, make_receiver, address, outgoing=True)
        host, port, path = split_address(address)
        try:
            if path is not None:
                with within_reach(path) as short:
                    await loop.create_unix_connection(lambda: protocol, short)
            else:
                await loop.create_connection(lambda: protocol, host or "localhost", port)
        except OSError as error:
            raise TransportError(f"no connection to {address}: {error}") from error
        except BaseException:
            if protocol.channel is not None:
                # Cancelled just as the connection was made. uvloop then drops it without calling the protocol.
                protocol.channel.abort()
                loop.call_soon(protocol.connection_lost, None)
            raise
        assert protocol.channel is not None, address
        return protocol.channel

    async def listen(self, address: Address, accept: Accept) -> Listener:
        streams = self._under_trio()
        if streams is not None:
            return await streams.listen(address, accept)
        loop, cork = self._loop_and_cork()
        host, port, path = split_address(address)
        sockets = [bind_unix(path)] if path is not None else await _bind_tcp(loop, host, port, self._share_ports)
        addresses = [_sockaddr_text(sock.getsockname(), address) for sock in sockets]
        servers: list[asyncio.Server] = []
        try:
            for sock, text in zip(sockets, addresses, strict=True):
                create = loop.create_server if path is None else loop.create_unix_server
                factory = partial(_Protocol, self._channels, cork, accept, text)
                servers.append(await create(factory, sock=sock, backlog=BACKLOG, **(_KEEP_FILE if path else {})))
        except BaseException:
            for server in servers:
                server.close()
            for sock in sockets[len(servers) :]:
                sock.close()
            raise
        unlink = _unlinker(path) if path is not None else None

        def forget() -> None:
            self._listeners.pop(listener, None)
            if unlink is not None:
                unlink()

        listener = TcpListener(servers, addresses, forget)
        self._listeners[listener] = None
        return listener

    async def adopt(self, sock: socket.socket, address: Address, accept: Accept) -> None:
        """Takes over a connection that another process has accepted at ``address``. Only for core, under asyncio."""
        loop, cork = self._loop_and_cork()
        await loop.connect_accepted_socket(partial(_Protocol, self._channels, cork, accept, address), sock)

    async def aclose(self) -> None:
        for listener in tuple(self._listeners):
            await listener.aclose()
        for channel in tuple(self._channels):
            channel.abort()
        if self._channels:
            await asyncio.sleep(0)  # the loop notifies the receivers in its next iteration
        if self._cork is not None:
            self._cork.pipe.close()
            await self._cork.senders.aclose()
        if self._streams is not None:
            await self._streams.aclose()

    def _loop_and_cork(self) -> tuple[asyncio.AbstractEventLoop, _Cork]:
        loop = asyncio.get_running_loop()
        if self._cork is None:
            self._cork = _Cork(loop)
        return loop, self._cork

    def _under_trio(self) -> StreamTransport | None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            if self._streams is None:
                self._streams = StreamTransport(_connect_stream, partial(_listen_streams, share=self._share_ports))
            return self._streams
        return None


def _peer_uid(transport: asyncio.Transport) -> int | None:
    credentials = struct.Struct("iII")  # pid, uid, gid
    sock = transport.get_extra_info("socket")
    if sock is None or not hasattr(socket, "SO_PEERCRED"):
        return None
    return int(credentials.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size))[1])


def _connection_broke(channel: Channel, error: Exception) -> TransportError:
    lost = TransportError(f"the connection to {channel.remote} broke: {error}")
    lost.__cause__ = error
    return lost


def _sockaddr_text(name: object, otherwise: Address) -> Address:
    """The address of a socket as operators write it; ``otherwise`` for the nameless end of a Unix socket."""
    if isinstance(name, tuple) and len(name) >= 2:
        return join_address(str(name[0]), int(name[1]))
    if isinstance(name, bytes):
        name = os.fsdecode(name)
    if isinstance(name, str) and name and not name.startswith(FD_DIRECTORY):
        return f"unix:{name}"
    return otherwise


async def _bind_tcp(loop: asyncio.AbstractEventLoop, host: str, port: int, share: bool) -> list[socket.socket]:
    """Bound sockets for every address of ``host``, all on the same port when port 0 was asked for."""
    sockets: list[socket.socket] = []
    try:
        found = await loop.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, kind, proto, _, name in dict.fromkeys(found):  # AF_INET and AF_INET6
            try:
                sock = socket.socket(family, kind, proto)
            except OSError:
                continue  # the kernel lacks IPv6 although the resolver knows it
            sockets.append(sock)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if share:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.setblocking(False)
            wanted = sockets[0].getsockname()[1] if port == 0 and len(sockets) > 1 else port
            try:
                sock.bind((name[0], wanted, *name[2:]))
            except OSError as error:
                if error.errno != errno.EADDRNOTAVAIL or len(found) == 1:
                    raise
                sockets.pop().close()  # "localhost" may resolve to an address that this host does not have
                continue
            sock.listen(BACKLOG)
    except OSError as error:
        for sock in sockets:
            sock.close()
        raise TransportError(f"cannot listen on {join_address(host, port)}: {error}") from error
    if not sockets:
        raise TransportError(f"cannot listen on {join_address(host, port)}: no usable address")
    return sockets


def bind_unix(path: str) -> socket.socket:
    """Returns a listening socket at ``path``. It replaces a socket file that has no listener any more.

    :raises TransportError: another process listens there, or the path cannot be used.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if unix_socket_identity(path) is not None:
            _unlink_stale(path)
        with within_reach(path) as short:
            sock.bind(short)
        sock.listen(BACKLOG)
        sock.setblocking(False)
    except OSError as error:
        sock.close()
        raise TransportError(f"cannot listen on unix:{path}: {error}") from error
    except BaseException:
        sock.close()
        raise
    return sock


def _unlink_stale(path: str) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)  # a listener with a full backlog must not hold us up: it is alive
        try:
            with within_reach(path) as short:
                probe.connect(short)
        except ConnectionRefusedError:
            os.unlink(path)
            return
        except BlockingIOError:
            pass
    raise TransportError(f"cannot listen on unix:{path}: another process is listening there")


def unix_socket_identity(path: str) -> tuple[int, int] | None:
    """Device and inode number of the socket file at ``path``, ``None`` if there is none."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return (found.st_dev, found.st_ino) if stat.S_ISSOCK(found.st_mode) else None


def _unlinker(path: str) -> Callable[[], None]:
    """Returns a function that removes the socket file now at ``path``, but not one that has replaced it."""
    owned = unix_socket_identity(path)

    def unlink() -> None:
        if owned is not None and unix_socket_identity(path) == owned:
            try:
                os.unlink(path)
            except OSError as error:  # a failed disk must not prevent a clean shutdown
                logger.warning("cannot remove the socket %s: %s", path, error.strerror)

    return unlink


async def _connect_stream(address: Address) -> tuple[anyio.abc.ByteStream, Address, Address]:
    host, port, path = split_address(address)
    try:
        stream: anyio.abc.SocketStream
        if path is not None:
            with within_reach(path) as short:
                stream = await anyio.connect_unix(short)
        else:
            stream = await anyio.connect_tcp(host or "localhost", port)
    except OSError as error:
        raise TransportError(f"no connection to {address}: {error}") from error
    sock = stream.extra(anyio.abc.SocketAttribute.raw_socket)
    return stream, _sockaddr_text(sock.getsockname(), address), _sockaddr_text(sock.getpeername(), address)


async def _listen_streams(address: Address, *, share: bool = False) -> list[StreamListening]:
    host, port, path = split_address(address)
    try:
        if path is not None:
            # This bind only checks whether another process listens there; anyio does its own.
            bind_unix(path).close()
            with within_reach(path) as short:
                listener: anyio.abc.Listener[anyio.abc.SocketStream] = await anyio.create_unix_listener(short)
            return [StreamListening(listener, address, _unlinker(path))]
        found = await anyio.create_tcp_listener(
            local_host=host or None, local_port=port, backlog=BACKLOG, reuse_port=share
        )
    except OSError as error:
        raise TransportError(f"cannot listen on {address}: {error}") from error
    listening = []
    for listener in found.listeners:
        name = listener.extra(anyio.abc.SocketAttribute.raw_socket).getsockname()
        listening.append(StreamListening(listener, _sockaddr_text(name, address)))
    return listening
