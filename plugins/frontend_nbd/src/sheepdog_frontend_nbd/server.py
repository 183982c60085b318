"""The NBD front end, which listens, tracks its clients, and closes them all when it stops."""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import anyio
import anyio.abc
from anyio.abc import TaskStatus

from sheepdog import api
from sheepdog.api import (
    Channel,
    FrontEnd,
    FrontEndContext,
    Handshakes,
    Identity,
    Receiver,
    Role,
    SheepdogError,
    Volume,
    Volumes,
)
from sheepdog_frontend_nbd import protocol
from sheepdog_frontend_nbd.connection import Connection
from sheepdog_frontend_nbd.exports import OwnVolumes, encode
from sheepdog_frontend_nbd.listening import Listening
from sheepdog_frontend_nbd.negotiation import Negotiation
from sheepdog_frontend_nbd.options import Options
from sheepdog_frontend_nbd.reconnects import Reconnects
from sheepdog_frontend_nbd.spreading import Choice, can_open, key_of

logger = logging.getLogger(__name__)

NEGOTIATION_S = 30.0  # then a client that has not chosen an export is disconnected
NEGOTIATING_KEPT = 8  # with more negotiating clients than this, a full server drops one to admit a new client
STOP_S = 1.0  # for requests in flight when the front end stops; the sheep has already drained those that it could


class NbdFrontEnd(FrontEnd):
    """Serves volumes as NBD exports."""

    def __init__(self, options: Options) -> None:
        self._options = options

    @property
    def permits(self) -> str:
        options = self._options
        if options.authenticates:
            return ""
        which = f"the volume {options.volume}" if options.volume else "every volume"
        return f"read {which}" if options.read_only else f"read and change {which}"

    async def serve(self, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]) -> None:
        refused: SheepdogError | None = None  # raised outside of the group, which would wrap it
        if self._options.tls is not None:
            context.services.access.certificate_files[self._options.tls.files] = None
        async with anyio.create_task_group() as group:
            server = _Server(self._options, context, group)
            listening = Listening(self._options, context.services, server.accept)
            takeovers = anyio.CancelScope()
            try:
                await group.start(server.take_over, takeovers)
                task_status.started(await listening.open())
                await listening.follow()
            except SheepdogError as error:
                refused = error
            finally:
                takeovers.cancel()
                with anyio.CancelScope(shield=True):
                    await server.stop()  # first: from now on requests may fail because the sheep ends
                    await listening.aclose()
        if refused is not None:
            raise refused


class _Server:
    """The clients of one listening front end."""

    def __init__(self, options: Options, context: FrontEndContext, group: anyio.abc.TaskGroup) -> None:
        self._options = options
        self._policy = context.services.access
        self._handshakes = Handshakes(options.connections_max + 1, NEGOTIATION_S)
        self._context = context
        self._changed_blocks = context.changed_blocks
        self._reconnects = Reconnects()
        self._commands = context.commands
        self._siblings = context.services.siblings
        self._service = f"nbd {options.address}"
        self.batch = context.batch
        self._group = group
        # Dictionaries keep the order of arrival, so everything is closed in the same order each time.
        self._clients: dict[_Client, None] = {}
        self._all_gone: anyio.Event | None = None

    def accept(self, channel: Channel, choice: Choice | None = None) -> Receiver:
        """:param choice: another node of this host has negotiated so far."""
        full = len(self._clients) >= self._options.connections_max
        if full and len(self._handshakes) > NEGOTIATING_KEPT:
            self._handshakes.make_room()
        elif full:
            logger.warning("nbd client %s is refused: %d are connected", channel.remote, len(self._clients))
            channel.abort()
            return _NullReceiver()
        if self._all_gone is not None:
            channel.abort()
            return _NullReceiver()
        client = _Client(self, channel)
        self._handshakes.begin(channel)
        self._clients[client] = None
        offered = self._options.tls is not None
        client.receiver = client.connection = self._connection(client, channel, offered=offered, choice=choice)
        if choice is None:
            channel.write([protocol.greeting()])
        return client

    async def take_over(self, scope: anyio.CancelScope, *, task_status: TaskStatus[None]) -> None:
        """Accepts the connections that other nodes of this host pass on (``spreading``)."""

        async def agrees(note: bytes) -> bool:
            has_room = self._all_gone is None and len(self._clients) < self._options.connections_max
            return has_room and await can_open(self._context.volumes, Choice.unpack(note).name)

        def accept(note: bytes, channel: Channel) -> Receiver:
            return self.accept(channel, Choice.unpack(note))

        if self._siblings is None:
            task_status.started()
            return
        with scope:
            await self._siblings.receive(self._service, agrees, accept, task_status=task_status)

    async def _moves(self, connection: Connection, choice: Choice) -> bool:
        assert self._siblings is not None, "only then does a negotiation ask"
        key = key_of(choice.name)
        served = (client.connection.negotiation.chosen for client in self._clients)
        if any(name is not None and key_of(name) == key for name in served):
            return False
        channel, note = connection.channel, choice.pack()
        if moved := await self._siblings.hand_over(self._service, key, note, channel, lambda: connection.is_drained):
            connection.finish()
        return moved

    def _connection(
        self, client: _Client, channel: Channel, *, offered: bool, zeroes: bool = True, choice: Choice | None = None
    ) -> Connection:
        """A connection that negotiates.

        :param offered: it may be upgraded to TLS; False where that has happened, or cannot.
        """
        upgraded = not offered and self._options.tls is not None
        connection = Connection(channel, lambda _: self.gone(client), greeted=upgraded or choice is not None)
        negotiation = Negotiation(
            connection,
            self._volumes_for(client, connection),
            self.spawn,
            read_only=self._options.read_only,
            start_tls=(lambda: self._start_tls(client, connection)) if offered else None,
            tls_missing=offered and self._options.tls_required,
            tls_active=upgraded,
            zeroes=zeroes,
            opened=lambda: self._handshakes.end(client.channel),
            changed_blocks=self._changed_blocks,
            reconnects=self._reconnects,
            resize=self._resize,
            moves=None if self._siblings is None or upgraded else partial(self._moves, connection),
        )
        if choice is not None:
            negotiation.take_over(choice)
        return connection

    async def _resize(self, name: str, size_bytes: int) -> None:
        from sheepdog.client.management import Management  # few nodes ever need it

        await Management(self._commands).resize_volume(name, size_bytes)

    def _volumes_for(self, client: _Client, connection: Connection) -> Volumes:
        def is_wanted() -> bool:
            self._handshakes.end(client.channel)  # an open waits for the cluster, and not for the client
            return connection.awaits_answer()

        context, only, identity = self._context, self._options.volume, connection.channel.identity
        volumes = context.volumes if context.guest_volumes is None else context.guest_volumes(is_wanted)
        if only:
            volumes = OwnVolumes(volumes, Identity(Role.CLIENT, volumes=frozenset({encode(only)})))
        return volumes if identity is None else OwnVolumes(volumes, identity)

    def _start_tls(self, client: _Client, plain: Connection) -> None:
        zeroes = plain.negotiation.zeroes
        if plain.retire():
            # A man in the middle could have injected these bytes, to pass them off as part of the TLS session.
            logger.info("nbd client %s is disconnected: bytes between STARTTLS and its answer", client.channel.remote)
            client.channel.abort()
            client.receiver = _NullReceiver(lambda: self.gone(client))
            return

        def protected(channel: Channel) -> Receiver:
            client.connection = self._connection(client, channel, offered=False, zeroes=zeroes)
            return client.connection

        def failed(error: Exception) -> None:
            logger.info("nbd client %s: %s", client.channel.remote, error)
            self.gone(client)

        assert self._options.tls is not None, "STARTTLS is offered only with a certificate"
        client.receiver = api.TlsChannel(
            client.channel, self._options.tls.context(), protected, server_side=True, failed=failed, policy=self._policy
        )

    def spawn(self, action: Callable[[], Coroutine[Any, Any, None]]) -> None:  # Any: unused yield and send types
        self._group.start_soon(action)

    def gone(self, client: _Client) -> None:
        """The client's connection has ended and none of its requests is in flight."""
        self._handshakes.end(client.channel)
        if client not in self._clients:
            return
        volume = client.take_volume()
        if volume is not None:
            self._group.start_soon(self._close, client, volume)
        else:
            self._forget(client)

    async def _close(self, client: _Client, volume: Volume) -> None:
        try:
            with anyio.CancelScope(shield=True):
                try:
                    for bitmap in client.connection.bitmaps.values():
                        await bitmap.aclose()
                finally:
                    await volume.aclose()
        except SheepdogError as error:
            logger.warning("cannot close %s: %s", volume.info.name, error)
        finally:
            self._forget(client)

    def _forget(self, client: _Client) -> None:
        self._clients.pop(client, None)
        if self._all_gone is not None and not self._clients:
            self._all_gone.set()

    async def stop(self) -> None:
        """Disconnects every client and closes its volume. Requests in flight get a short time to complete."""
        self._all_gone = anyio.Event()
        if not self._clients:
            return
        for client in tuple(self._clients):
            client.stop()
        with anyio.move_on_after(STOP_S):
            await self._all_gone.wait()
        for client in tuple(self._clients):
            client.channel.abort()
        with anyio.move_on_after(STOP_S):
            await self._all_gone.wait()
        for client in tuple(self._clients):  # requests that never end
            volume = client.take_volume()
            if volume is not None:
                await self._close(client, volume)
        self._clients.clear()


class _Client:
    """One client. It passes each receive as one batch to its ``receiver``, which changes when TLS begins."""

    __slots__ = ("_server", "channel", "connection", "receiver")

    connection: Connection
    receiver: Connection | api.TlsChannel | _NullReceiver

    def __init__(self, server: _Server, channel: Channel) -> None:
        self._server = server
        self.channel = channel

    def take_volume(self) -> Volume | None:
        """Detaches and returns the client's open volume, which the caller must close."""
        volume, self.connection.volume = self.connection.volume, None
        return volume

    def stop(self) -> None:
        if self.connection.retired:
            self.channel.abort()  # in the middle of a TLS handshake
        else:
            self.connection.stop()

    def get_buffer(self, size_hint: int) -> memoryview:
        return self.receiver.get_buffer(size_hint)

    def buffer_updated(self, count: int) -> None:
        with self._server.batch:
            self.receiver.buffer_updated(count)

    def finished(self) -> None:
        self.receiver.finished()

    def closed(self, error: Exception | None) -> None:
        self.receiver.closed(error)

    def writable(self) -> None:
        self.receiver.writable()


class _NullReceiver:
    """The receiver of a connection that is being refused or disconnected."""

    def __init__(self, ended: Callable[[], None] = lambda: None) -> None:
        self._ended = ended
        self._view = memoryview(bytearray(1024))

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._view

    def buffer_updated(self, count: int) -> None:
        """Ignores the received bytes."""

    def finished(self) -> None:
        """The connection is being closed."""

    def closed(self, error: Exception | None) -> None:
        self._ended()

    def writable(self) -> None:
        """Nothing is written."""
