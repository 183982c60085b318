"""Passes a client's connection to another node of the same host (``sheep --processes``), as a file descriptor.

Each node listens on an abstract Unix socket for each service, and talks only to processes of its own user. The sender
makes an offer, and passes the descriptor only if the other node agrees in time. So exactly one of them serves the
connection, and a node that is down, hangs or cannot serve leaves it with the sender.
"""

from __future__ import annotations

import hashlib
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable
from functools import partial

import anyio
from anyio.abc import TaskStatus

from sheepdog.contracts.siblings import Siblings
from sheepdog.contracts.transport import Channel, Receiver
from sheepdog.toolkit.net.streams import ACCEPT_RETRY_S
from sheepdog.toolkit.net.tcp import TcpChannel, TcpTransport

logger = logging.getLogger(__name__)

OFFER_S = 3.0
OFFER_BYTES_MAX = 128 << 10
AGREED = b"y"
_CREDENTIALS = struct.Struct("iII")  # pid, uid, gid


class HostSiblings(Siblings):
    """One of ``count`` nodes, which all have the same ``family`` name."""

    def __init__(self, family: str, number: int, count: int, transport: TcpTransport) -> None:
        """:param transport: takes over the connections that arrive."""
        self._family = family
        self._number = number
        self._count = count
        self._transport = transport

    @property
    def is_first(self) -> bool:
        return self._number == 0

    def home_of(self, key: bytes) -> int:
        """The number of the node that serves the key."""
        return int.from_bytes(hashlib.sha256(key).digest()[:8], "little") % self._count

    def _address(self, service: str, number: int) -> str:
        return f"\0sheepdog-{self._family}-{number}-{hashlib.sha256(os.fsencode(service)).hexdigest()[:16]}"

    async def hand_over(
        self, service: str, key: bytes, note: bytes, channel: Channel, is_ready: Callable[[], bool]
    ) -> bool:
        home = self.home_of(key)
        if home == self._number or type(channel) is not TcpChannel:
            return False
        try:
            with _socket() as sock, anyio.fail_after(OFFER_S):
                sock.connect(self._address(service, home))  # never waits
                _check_user(sock)
                sock.send(os.fsencode(channel.local) + b"\0" + note)
                await anyio.wait_readable(sock)
                if sock.recv(1) != AGREED or not is_ready() or (fd := channel.lend_socket()) is None:
                    return False
                try:
                    socket.send_fds(sock, [AGREED], [fd])
                finally:
                    os.close(fd)
        except OSError as error:  # also the timeout
            logger.info("node %d of this host does not take a client, which stays here: %r", home + 1, error)
            return False
        channel.abort()  # this closes only our descriptor
        return True

    async def receive(
        self,
        service: str,
        agrees: Callable[[bytes], Awaitable[bool]],
        accept: Callable[[bytes, Channel], Receiver],
        *,
        task_status: TaskStatus[None],
    ) -> None:
        async def take(sock: socket.socket) -> None:
            try:
                with sock:
                    sock.setblocking(False)
                    with anyio.fail_after(OFFER_S):
                        await anyio.wait_readable(sock)
                        local, found, note = sock.recv(OFFER_BYTES_MAX).partition(b"\0")
                        if not found or not await agrees(note):
                            return
                    sock.send(AGREED)
                    await anyio.wait_readable(sock)  # without a limit, because the sender may rely on the answer
                    fds = socket.recv_fds(sock, 1, 1)[1]
                for fd in fds:
                    os.set_inheritable(fd, False)
                    await self._transport.adopt(socket.socket(fileno=fd), os.fsdecode(local), partial(accept, note))
            except OSError as error:
                logger.info("a client from another node of this host is not taken: %r", error)
            except Exception:
                logger.exception("a client from another node of this host is not taken")

        with _socket() as listener:
            try:
                listener.bind(self._address(service, self._number))
                listener.listen()
            except OSError as error:
                logger.warning("the other nodes of this host cannot pass clients to this one: %s", error)
                task_status.started()
                return
            task_status.started()
            async with anyio.create_task_group() as tasks:
                while True:
                    if (sock := await _accept(listener)) is not None:
                        tasks.start_soon(take, sock)


def _socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)


async def _accept(listener: socket.socket) -> socket.socket | None:
    await anyio.wait_readable(listener)
    try:
        sock, _ = listener.accept()
    except OSError:  # usually for lack of file descriptors
        await anyio.sleep(ACCEPT_RETRY_S)
        return None
    try:
        _check_user(sock)
    except OSError:
        sock.close()
        return None
    return sock


def _check_user(sock: socket.socket) -> None:
    """An abstract socket has no permissions, so any user could connect to it, or take its name."""
    _, uid, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    if uid != os.geteuid():
        raise PermissionError(f"the process at the other end belongs to the user {uid}")
