"""``socket.socket`` on the simulated network. Addresses are IPv4 literals, and nothing connects to a Unix socket."""

import errno
import io
import select
import socket
import struct

from . import files
from .kernel import kernel
from .network import FIN, LOOPBACK, PROBES, Endpoint, network
from .storage import Inode, error

SHARED_PORT = (socket.SOL_SOCKET, socket.SO_REUSEPORT)
TCP_ESTABLISHED, TCP_CLOSE, TCP_CLOSE_WAIT = 1, 7, 8
_TCP_INFO = struct.Struct("=B43xI4xII")  # the state, and milliseconds since data left, data came, and a packet came


class Socket:
    def __init__(self, family=socket.AF_INET, type=socket.SOCK_STREAM, proto=0, *, endpoint=None):  # noqa: A002
        self.family, self.type, self.proto = family, socket.SOCK_STREAM, proto
        self._timeout_s = 0.0 if type & socket.SOCK_NONBLOCK else None
        self._process = kernel.current.process
        self.endpoint = endpoint or Endpoint(self._process.host)
        self._number = self._process.add(self)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        if self._number >= 0:
            self._process.remove(self._number)
            self._number = -1
            self.endpoint.close()

    def fileno(self):
        return self._number

    def setblocking(self, blocking):
        self._timeout_s = None if blocking else 0.0

    def settimeout(self, timeout_s):
        self._timeout_s = timeout_s

    def gettimeout(self):
        return self._timeout_s

    def getsockname(self):
        return self.endpoint.local

    def getpeername(self):
        return self.endpoint.remote

    def setsockopt(self, level, option, value):
        self.endpoint.options[level, option] = value
        if (level, option) == PROBES[0]:
            kernel.after(network.delay_s(), self.endpoint.probe)

    def getsockopt(self, level, option, length=0):
        endpoint = self.endpoint
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            code, endpoint.error = endpoint.error, 0
            return code
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO):
            silent_ms = int(1000 * (kernel.now - endpoint.heard_s))
            idle_ms = int(1000 * (kernel.now - endpoint.used_s))
            state = TCP_CLOSE if endpoint.broken else TCP_CLOSE_WAIT if endpoint.finished else TCP_ESTABLISHED
            return _TCP_INFO.pack(state, idle_ms, max(idle_ms, silent_ms), silent_ms)
        return bytes(length) if length else endpoint.options.get((level, option), 0)

    def _wait_for(self, events):
        endpoint = self.endpoint
        if self._number < 0:
            raise error(errno.EBADF)
        if self._timeout_s == 0:
            if not ready(endpoint, events):
                raise BlockingIOError(errno.EAGAIN, "try again")
        elif not endpoint.waiters.wait_for(lambda: ready(endpoint, events), self._timeout_s):
            raise TimeoutError("timed out")

    def _raise_error(self):
        if code := self.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise error(code)

    # ---- connecting

    def bind(self, address):
        endpoint = self.endpoint
        if self.family == socket.AF_UNIX:
            files.create(address, Inode)
        elif address[0] not in (endpoint.host.address, LOOPBACK, "0.0.0.0"):
            raise error(errno.EADDRNOTAVAIL)
        elif network.listeners.get((endpoint.host, address[1])) and not endpoint.options.get(SHARED_PORT):
            raise error(errno.EADDRINUSE)
        endpoint.local = address

    def listen(self, backlog=0):
        endpoint = self.endpoint
        if endpoint.backlog is None:
            endpoint.backlog = []
            if self.family != socket.AF_UNIX:
                network.listeners.setdefault((endpoint.host, endpoint.local[1]), []).append(endpoint)

    def accept(self):
        self._wait_for(select.POLLIN)
        endpoint = self.endpoint.backlog.pop(0)
        return Socket(self.family, proto=self.proto, endpoint=endpoint), endpoint.remote

    def connect(self, address):
        if self.family == socket.AF_UNIX:
            raise error(errno.ECONNREFUSED)
        self.endpoint.dial(*address)
        if self._timeout_s == 0:
            raise error(errno.EINPROGRESS)
        self._wait_for(select.POLLOUT)
        self._raise_error()

    # ---- transfers

    def send(self, data, flags=0):
        endpoint = self.endpoint
        if self._timeout_s == 0 and self.family != socket.AF_UNIX:  # the guests block, and survive their host
            endpoint.host.step()
        if endpoint.broken or endpoint.peer is None or self._number < 0:
            self._wait_for(select.POLLOUT)
            self._raise_error()
            raise error(errno.EPIPE)
        data = bytes(data)
        if self.family == socket.AF_UNIX:
            endpoint.peer.received += data
            endpoint.peer.notify()
        elif data:
            endpoint.transmit(data)
        return len(data)

    def sendmsg(self, buffers):
        return self.send(b"".join(buffers))

    sendall = send

    def shutdown(self, how):
        if self.endpoint.peer is not None and not self.endpoint.broken:
            self.endpoint.transmit(FIN)

    def recv(self, length, flags=0):
        received = self.endpoint.received
        if not received:
            self._wait_for(select.POLLIN)
            if not received:
                self._raise_error()
        data = bytes(received[:length])
        del received[:length]
        return data

    def makefile(self, mode):
        assert mode == "rb", f"the mode {mode} is not simulated"
        return io.BufferedReader(_Reader(self))

    def recv_into(self, buffer, length=0, flags=0):
        data = self.recv(length or len(buffer))
        buffer[: len(data)] = data
        return len(data)


class _Reader(io.RawIOBase):
    """It does not keep its socket open."""

    def __init__(self, sock):
        self.readinto = sock.recv_into

    def readable(self):
        return True


def ready(endpoint, wanted):
    """The events of ``poll``."""
    if endpoint.broken:
        return wanted & (select.POLLIN | select.POLLOUT) | select.POLLERR | select.POLLHUP
    readable = select.POLLIN if endpoint.received or endpoint.finished or endpoint.backlog else 0
    return wanted & (readable if endpoint.peer is None else readable | select.POLLOUT)


def socketpair(family=socket.AF_UNIX, kind=socket.SOCK_STREAM):
    one, other = Socket(family, kind), Socket(family, kind)
    one.endpoint.peer, other.endpoint.peer = other.endpoint, one.endpoint
    one.endpoint.local = one.endpoint.remote = other.endpoint.local = other.endpoint.remote = ("", 0)
    return one, other


def getaddrinfo(host, port, *_, **__):
    return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host or "0.0.0.0", port or 0))]


def gethostname():
    return kernel.current.process.host.name
