"""A node's link to the supervisor of its host, which spreads client connections over the nodes of that host.

The link is a pair of ``SOCK_SEQPACKET`` sockets. A message is a CBOR list that begins with its kind. Both ends are
forks of one process, so the format needs no version. A connection travels as a descriptor, and always has one owner.

============== ============================ ==================================================================
kind           further fields               meaning
============== ============================ ==================================================================
``listen``     address                      the node wants connections from this address
``listening``  address, addresses, error    the supervisor's answer
``close``      address                      the node wants them no more
``connection`` service, key, local, state   with a descriptor; a new one has its address as the service
``report``     serving, keys                the node lives, and has connections with these keys
``secret``     name, secret                 all nodes get it, also after a restart; an empty one is forgotten
============== ============================ ==================================================================
"""

from __future__ import annotations

import array
import asyncio
import hashlib
import logging
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import anyio
import cbor2

from sheepdog.contracts.frontend import Resume, Siblings
from sheepdog.contracts.transport import Accept, Address, Channel, Listener, Receiver
from sheepdog.errors import TransportError
from sheepdog.toolkit.net.tcp import TcpChannel, TcpTransport

logger = logging.getLogger(__name__)

LISTEN, LISTENING, CLOSE, CONNECTION, REPORT, SECRET = "listen", "listening", "close", "connection", "report", "secret"
MESSAGE_BYTES_MAX = 64 << 10
REPORT_S = 1.0
KEYS_MAX = 4096  # in one report
EARLY_MAX = 256  # connections that wait for their front end to start
CLOSE_S = 1.0

Message = Sequence[Any]  # Any: the fields of its kind


def send(link: socket.socket, message: Message, descriptor: int | None = None) -> None:
    """Sends the message with a copy of the descriptor, without waiting.

    :raises OSError: nothing was sent; ``BlockingIOError`` if the other side has yet to read earlier messages.
    """
    rights = [] if descriptor is None else [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [descriptor]))]
    link.sendmsg([cbor2.dumps(message)], rights, socket.MSG_NOSIGNAL)


def receive(link: socket.socket) -> tuple[Message, socket.socket | None]:
    """The next message, and the connection that came with it. The message is empty if the other side has ended.

    :raises BlockingIOError: there is none now.
    """
    try:
        data, descriptors, _, _ = socket.recv_fds(link, MESSAGE_BYTES_MAX, 1)
    except ConnectionError:
        return (), None
    connection = socket.socket(fileno=descriptors[0]) if descriptors else None
    if connection is not None:
        connection.set_inheritable(False)
    return cbor2.loads(data) if data else (), connection


class SupervisorLink(Siblings):
    """The node's end. It works only under asyncio, and only while ``run`` does."""

    def __init__(self, link: socket.socket, transport: TcpTransport) -> None:
        link.setblocking(False)
        self._link = link
        self._transport = transport
        self._sending = anyio.Lock()
        self._changed = anyio.Event()
        self._services: dict[str, Resume] = {}
        self._early: list[tuple[Message, socket.socket]] | None = []
        self._answers: dict[Address, asyncio.Future[Message]] = {}
        self._keys: dict[TcpChannel, bytes] = {}

    async def run(self, serving: Callable[[], bool], secret: Callable[[bytes, bytes], None]) -> None:
        """Until cancelled.

        :param serving: whether the node can serve a new client.
        :param secret: gets what any node has passed to ``share``.
        """
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._link, readable.set)
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._report, serving)
                while True:
                    try:
                        message, connection = receive(self._link)
                    except BlockingIOError:
                        readable.clear()
                        await readable.wait()
                        continue
                    if not message:
                        break  # the supervisor's end also ends this process
                    if message[0] == SECRET:
                        secret(*message[1:])
                    elif message[0] == LISTENING and (answer := self._answers.pop(message[1], None)) is not None:
                        answer.set_result(message)
                    elif connection is not None:
                        await self._arrive(message, connection)
                for answer in self._answers.values():
                    answer.set_result((LISTENING, "", (), "the supervisor has ended"))
                self._answers.clear()
                tasks.cancel_scope.cancel()
        finally:
            loop.remove_reader(self._link)
            with suppress(OSError):
                self._link.shutdown(socket.SHUT_RDWR)  # no further connection is sent to a node that ends

    async def started(self) -> None:
        """All front ends have started, and have the connections that came for them before."""
        early, self._early = self._early or [], None
        for message, connection in early:
            await self._arrive(message, connection)

    def changed(self) -> None:
        """The supervisor soon knows whether the node serves."""
        self._changed.set()

    async def share(self, name: bytes, secret: bytes) -> None:
        """The other nodes get the secret before any connection that arrives later. An empty one takes it back."""
        await self._tell(SECRET, name, secret)

    async def listen(self, address: Address, accept: Accept) -> Listener:
        if address.startswith("unix:"):
            address = f"unix:{os.path.abspath(address.removeprefix('unix:'))}"
        if address in self._services:
            raise TransportError(f"cannot listen on {address}: another front end is listening there")
        self._services[address] = lambda channel, _: accept(channel)
        answer = self._answers[address] = asyncio.get_running_loop().create_future()
        try:
            if not await self._tell(LISTEN, address):
                raise TransportError(f"cannot listen on {address}: the supervisor has ended")
            _, _, addresses, error = await asyncio.shield(answer)
            if error:
                raise TransportError(error)
        except BaseException:
            await self.close(address)
            raise
        return _SharedListener(self, address, tuple(addresses))

    async def close(self, address: Address) -> None:
        """This node takes no more connections from the address."""
        if self._services.pop(address, None) is not None:
            with anyio.move_on_after(CLOSE_S, shield=True):
                await self._tell(CLOSE, address)

    def take_over(self, service: str, resume: Resume) -> None:
        self._services[service] = resume

    def hand_over(self, channel: Channel, service: str, key: bytes, state: bytes) -> bool:
        if not isinstance(channel, TcpChannel) or len(state) > MESSAGE_BYTES_MAX // 2:
            return False
        descriptor = channel.idle_descriptor()
        if descriptor is None:
            return False
        try:
            short = hashlib.blake2b(key, digest_size=8).digest()
            send(self._link, (CONNECTION, service, short, channel.local, state), descriptor)
        except OSError as error:
            logger.warning("client %s stays with this sheep: %s", channel.remote, error.strerror)
            return False
        channel.pause_reading()
        channel.close()  # only this copy of the descriptor
        return True

    async def _arrive(self, message: Message, connection: socket.socket) -> None:
        _, service, key, local, state = message
        resume = self._services.get(service)
        if resume is None:
            if self._early is not None and len(self._early) < EARLY_MAX:
                self._early.append((message, connection))
            else:
                connection.close()
            return

        def accept(channel: Channel) -> Receiver:
            if key and isinstance(channel, TcpChannel):
                self._keys[channel] = key
            return resume(channel, state)

        await self._transport.adopt(connection, local, accept)

    async def _report(self, serving: Callable[[], bool]) -> None:
        while True:
            self._changed = anyio.Event()
            self._keys = {channel: key for channel, key in self._keys.items() if not channel.ended}
            await self._tell(REPORT, serving(), list(dict.fromkeys(self._keys.values()))[:KEYS_MAX])
            with anyio.move_on_after(REPORT_S):
                await self._changed.wait()

    async def _tell(self, *message: object) -> bool:
        """False if the supervisor has ended."""
        async with self._sending:
            try:
                await asyncio.get_running_loop().sock_sendall(self._link, cbor2.dumps(message))
            except OSError:
                return False
        return True


class _SharedListener(Listener):
    def __init__(self, link: SupervisorLink, address: Address, addresses: tuple[Address, ...]) -> None:
        self._link: SupervisorLink | None = link
        self._address = address
        self._addresses = addresses

    @property
    def addresses(self) -> tuple[Address, ...]:
        return self._addresses

    async def aclose(self) -> None:
        link, self._link = self._link, None
        if link is not None:
            await link.close(self._address)
